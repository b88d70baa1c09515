//! Ranks as threads. Each is a host of its own, so none starts a process.

mod states;

use std::ops::{ControlFlow, Range};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use clap::Parser;
use millrace_checkpoint::spec::Parallel;
use millrace_types::engine::{EngineError, StepInput};
use parking_lot::Mutex;

use super::{Hosts, Topology};
use crate::DeviceChoice;
use crate::args::ComputeArgs;
use crate::bench::greedy_row;
use crate::open::{ModelOptions, Opened};
use millrace_checkpoint::spec::GpuStep;
use millrace_options::PoolSize;
use millrace_types::layout::Dtype;

/// Physical blocks of each sequence.
const BLOCKS: usize = 3;
const HYBRID: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-qwen3-5");
const LLAMA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-llama-mha");
const WINDOWED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-gemma3");

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    engine: millrace_options::EngineFlags,
}

/// Rank 0, and the other ranks' threads, which return why they ended.
fn start(model: &'static str, ranks: usize, flags: &str) -> (Opened, Vec<JoinHandle<String>>) {
    start_with(model, ranks, flags, None)
}

/// `device_blocks` gives devices a pool that is smaller than the host's, which `flags` may size.
fn start_with(model: &'static str, ranks: usize, flags: &str, device_blocks: Option<usize>) -> (Opened, Vec<JoinHandle<String>>) {
    let slots = device_blocks.unwrap_or(4 * BLOCKS);
    let model = ModelOptions { path: Path::new(model), name: None, dtype: Dtype::F32, block_tokens: 16, slots };
    let host = |index, streams: Vec<UnixStream>| {
        let streams = Mutex::new(streams);
        let hosts = Hosts::new(index, ranks, move || Ok((streams.lock().pop().unwrap(), [127u8, 0, 0, 1].into())));
        let flags = Flags::parse_from(format!("node --rank-timeout 600 {flags}").split(' '));
        ComputeArgs::from(flags.engine).on_hosts(hosts)
    };
    let (near, far): (Vec<_>, Vec<_>) = (1..ranks).map(|_| UnixStream::pair().unwrap()).unzip();
    let followers = (1..).zip(far).map(|(index, stream)| {
        let (compute, model) = (host(index, vec![stream]), model.clone());
        thread::spawn(move || compute.follow(&model, 1, &|| {}, Arc::new(|_: EngineError| {})))
    });
    let followers = followers.collect();
    let opened = match device_blocks {
        Some(_) => host(0, near).open_sized(&model, 1, PoolSize::Blocks, GpuStep::new(8, 2)).unwrap(),
        None => host(0, near).open_unsized(&model, 1).unwrap(),
    };
    (opened, followers)
}

/// One row for each sequence, with these positions.
fn step(positions: &[Range<usize>]) -> StepInput {
    let row = |(sequence, positions): (usize, &Range<usize>)| {
        let tokens: Vec<u32> = positions.clone().map(|at| (at * 37 + sequence * 11) as u32 % 200).collect();
        greedy_row(&tokens, positions.start, sequence * BLOCKS..(sequence + 1) * BLOCKS)
    };
    StepInput::new(positions.iter().enumerate().map(row).collect())
}

/// Each row's token and the bits of its log probability.
fn run(opened: &mut Opened, positions: &[Range<usize>]) -> Vec<(u32, u32)> {
    let output = opened.engine.execute(step(positions), &mut |_| ControlFlow::Continue(())).unwrap();
    output.rows.into_iter().map(|row| row.token.unwrap()).map(|token| (token.id, token.logprob.to_bits())).collect()
}

#[test]
fn a_cancelled_step_repeats_with_the_same_bits_and_all_ranks_end_with_the_leader() {
    for flags in ["--tensor-parallel-size 2", "--pipeline-parallel-size 2", "--tensor-parallel-size 2 --libtorch-decoder"] {
        let (mut opened, followers) = start(HYBRID, 2, flags);
        let results = [None, Some(0), Some(2)].map(|cancel_at: Option<u16>| {
            run(&mut opened, &[0..3, 0..13]);
            if let Some(layer) = cancel_at {
                let (mut cancelled, mut reported) = (step(&[3..4, 13..35]), Vec::new());
                cancelled.repeatable = true;
                let result = opened.engine.execute(cancelled, &mut |done| {
                    reported.push(done);
                    if done == layer { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                });
                assert_eq!((result.unwrap_err().0, reported), (EngineError::cancelled().0, Vec::from_iter(0..=layer)), "{flags}");
                assert!(!opened.engine.is_lost());
            }
            [run(&mut opened, &[3..4, 13..35]), run(&mut opened, &[4..5, 35..36])]
        });
        assert!(results.iter().all(|result| *result == results[0]), "{flags}: {results:?}");
        drop(opened);
        followers.into_iter().for_each(|follower| assert_eq!(follower.join().unwrap(), "rank 0 has stopped"));
    }
}

#[test]
fn the_cuda_backend_leaves_pages_to_its_caller_only_on_request() {
    let tokens = |mut opened: Opened| [run(&mut opened, &[0..5, 0..40]), run(&mut opened, &[5..6, 40..41])].concat();
    let expected = tokens(start(WINDOWED, 1, "--libtorch-decoder").0);
    for (ranks, flags) in [(1, "--libtorch-decoder"), (2, "--libtorch-decoder --pipeline-parallel-size 2")] {
        let (opened, _) = start_with(WINDOWED, ranks, flags, Some(4 * BLOCKS));
        assert!(opened.slab.is_mapped(0, 0), "{flags}");
        assert!(tokens(opened).iter().map(|token| token.0).eq(expected.iter().map(|token| token.0)), "{flags}");
    }
    let model = ModelOptions { path: Path::new(WINDOWED), name: None, dtype: Dtype::F32, block_tokens: 16, slots: 4 * BLOCKS };
    let compute = ComputeArgs::from(Flags::parse_from(["node", "--libtorch-decoder"]).engine).paged_on_gpu();
    assert!(!compute.open_sized(&model, 1, PoolSize::Blocks, GpuStep::new(8, 2)).unwrap().slab.is_mapped(0, 0));
}

#[test]
fn four_ranks_are_batch_invariant_on_request() {
    let (mut opened, _) = start(LLAMA, 4, "--tensor-parallel-size 4 --batch-invariant");
    let alone = run(&mut opened, std::slice::from_ref(&(0..20)));
    assert_eq!(run(&mut opened, &[0..20, 0..33, 0..7])[0], alone[0]);
}

#[test]
fn a_layer_is_reported_only_when_the_leaders_pool_has_all_of_it() {
    let (mut opened, _) = start(LLAMA, 4, "--tensor-parallel-size 2 --pipeline-parallel-size 2");
    let (slab, mut seen) = (opened.slab.clone(), Vec::new());
    let on_layer = &mut |layer: u16| {
        seen.push(slab.try_seize(0, layer.into()).expect("the page is unlocked").to_vec());
        ControlFlow::Continue(())
    };
    opened.engine.execute(step(&[0..16, 0..5]), on_layer).unwrap();
    assert_eq!(seen.len(), slab.layers());
    assert!(seen.concat().chunks(16).all(|numbers| numbers != [0; 16]), "a head was still missing");
}

#[test]
fn a_step_that_fails_after_its_checks_is_fatal() {
    let (mut opened, _) = start(LLAMA, 2, "--tensor-parallel-size 2");
    let mut invalid = step(&[0..3, 0..3]);
    invalid.rows[0].tokens[0] = u32::MAX;
    assert!(opened.engine.execute(invalid, &mut |_| ControlFlow::Continue(())).is_err());
    assert!(!opened.engine.is_lost(), "a step that is refused before it starts costs only its own requests");
    run(&mut opened, &[0..3, 0..3]);
    let panics = std::panic::AssertUnwindSafe(|| opened.engine.execute(step(&[0..3, 0..3]), &mut |_| panic!("on purpose")));
    assert!(std::panic::catch_unwind(panics).is_err() && opened.engine.is_lost());
}

fn topology(tensor: usize, pipeline: usize, host: usize, count: usize) -> Topology {
    let hosts = Hosts { index: host, count, ..Hosts::default() };
    Topology { parallel: Parallel::new(tensor, pipeline, false), hosts, data_rank: None, timeout: Duration::ZERO }
}

#[test]
fn each_host_has_consecutive_ranks_and_counts_its_own_devices() {
    let second = topology(4, 2, 1, 2);
    assert_eq!((second.check(), second.local_ranks()), (Ok(()), 4..8));
    assert_eq!([4, 7].map(|rank| second.device(DeviceChoice::Cuda(2), rank)), [2, 5].map(DeviceChoice::Cuda));
    assert!(topology(2, 2, 0, 3).check().unwrap_err().contains("--nnodes 3"));
    assert!(topology(1, 1, 0, 2).check().is_err());
}
