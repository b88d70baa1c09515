//! Ranks as threads against one rank: the same logits and the same pages, for both backends.
//!
//! Each rank has a pool of its own, as on another host, and only the bytes that its [`KvShard`] names travel.

mod adapters;
mod split_pages;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use millrace_checkpoint::spec::{KvShard, Parallel};
use millrace_simd::element::Element;
use millrace_types::ids::Slot;
use millrace_types::layout::KvDtype;
use tch::Device;

use super::*;
use crate::Compute;
use crate::backend::{Sample, element};
use millrace_types::layout::Dtype;

const SLOTS: usize = 8;
const CPU: BackendChoice = BackendChoice::CPU;
const CUDA: BackendChoice = BackendChoice::cuda(SLOTS);

/// Sums in rank order. A rank that panics drops its channels, which ends the others.
struct Threads {
    to: Vec<Sender<Tensor>>,
    from: Vec<Receiver<Tensor>>,
}

impl Threads {
    fn group(size: usize) -> Vec<Self> {
        let mut all: Vec<Self> = (0..size).map(|_| Self { to: Vec::new(), from: Vec::new() }).collect();
        for (sender, receiver) in (0..size * size).map(|pair| (pair / size, pair % size)) {
            let (to, from) = channel();
            all[sender].to.push(to);
            all[receiver].from.push(from);
        }
        all
    }
}

impl Collective for Threads {
    fn all_reduce(&self, tensor: &Tensor) -> Result<(), ModelError> {
        self.to.iter().for_each(|to| to.send(tensor.copy()).unwrap());
        let sum = self.from.iter().map(|from| from.recv().unwrap()).reduce(|sum, part| sum + part).unwrap();
        Ok(tensor.shallow_clone().f_copy_(&sum)?)
    }
}

struct Gloo(millrace_c10d::Group);

impl Collective for Gloo {
    fn all_reduce(&self, tensor: &Tensor) -> Result<(), ModelError> {
        self.0.all_reduce(tensor).unwrap();
        Ok(())
    }
}

struct Case<'a> {
    checkpoint: &'a Checkpoint,
    backend: BackendChoice,
    dtype: Dtype,
    compute: Compute,
}

struct Rank {
    stage: Box<dyn Stage>,
    shard: KvShard,
    slab: Arc<KvSlab>,
}

/// Ranks, and the pool that their pages are assembled in.
struct Node {
    ranks: Vec<Rank>,
    tensor: usize,
    pool: Arc<KvSlab>,
    layout: KvLayout,
    /// Of the first sequence.
    adapter: Option<millrace_types::message::AdapterDigest>,
}

impl<'a> Case<'a> {
    fn f32(checkpoint: &'a Checkpoint, backend: BackendChoice) -> Self {
        Self {
            checkpoint,
            backend,
            dtype: Dtype::F32,
            compute: Compute { threads: 1, switch: Switch::Never, ..Compute::default() },
        }
    }

    fn node(&self, parallel: Parallel) -> Node {
        self.node_in(parallel, (0..parallel.pipeline).flat_map(|_| Threads::group(parallel.tensor)))
    }

    fn node_in<G: Collective + 'static>(&self, parallel: Parallel, groups: impl Iterator<Item = G>) -> Node {
        self.node_of(parallel, self.checkpoint.kv_layout(self.compute.cached_as(self.dtype), 16), groups)
    }

    fn node_of<G: Collective + 'static>(&self, parallel: Parallel, layout: KvLayout, groups: impl Iterator<Item = G>) -> Node {
        let Self { checkpoint, backend, dtype, compute } = *self;
        let whole = checkpoint.spec();
        let settings = Settings { device: Device::Cpu, dtype, slots: SLOTS, block_tokens: 16, compute };
        let new_slab = || KvSlab::new(layout.cell_bytes(), layout.layers.into(), SLOTS).unwrap();
        let load = |(rank, group): (_, G)| {
            let (spec, slab) = (&whole.for_rank(rank).unwrap(), new_slab());
            let group = (parallel.tensor > 1).then(|| Box::new(group) as Box<dyn Collective>);
            let stage = load_stage(RankSetup { checkpoint, spec, layout, slab: &slab, settings, backend, group }).unwrap();
            Rank { stage, shard: KvShard::new(spec, layout), slab }
        };
        Node {
            ranks: parallel.ranks().zip(groups).map(load).collect(),
            tensor: parallel.tensor,
            pool: new_slab(),
            layout,
            adapter: None,
        }
    }

    /// Each of `layouts` prefills and decodes as one rank does, and also decodes after one rank's prefill.
    fn check(&self, layouts: &[Parallel], tolerance: f32) {
        let mut single = self.node(Parallel::SINGLE);
        let prefilled = single.prefill();
        let prompt = single.pages();
        let decoded = single.decode();
        for parallel in layouts {
            let what = format!("{} at {parallel:?}", self.checkpoint.path().display());
            let mut node = self.node(*parallel);
            assert_near(&node.prefill(), &prefilled, tolerance, &format!("prefill of {what}"));
            assert_near(&node.decode(), &decoded, tolerance, &format!("decode of {what}"));
            for page in 0..node.pool.layers() {
                let [got, want] = [&node, &single].map(|node| node.numbers(page));
                assert_near(&got, &want, tolerance, &format!("page {page} of {what}"));
            }
            node.receive(&prompt);
            assert_near(&node.decode(), &decoded, tolerance, &format!("decode after a transfer to {what}"));
        }
    }
}

impl Node {
    /// Two prompts: chunks that sample nothing, then their ends. The first crosses a block and LongRoPE's short context.
    fn prefill(&mut self) -> Vec<f32> {
        let [first, _] = self.prompt_lens();
        assert!(self.step(&[(0, 0..first - 9, false), (1, 0..3, false)]).is_empty());
        self.step(&[(0, first - 9..first, true), (1, 3..5, true)])
    }

    fn decode(&mut self) -> Vec<f32> {
        let [first, second] = self.prompt_lens();
        (0..2).flat_map(|at| self.step(&[(0, first + at..first + at + 1, true), (1, second + at..second + at + 1, true)])).collect()
    }

    fn prompt_lens(&self) -> [usize; 2] {
        [usize::from(self.layout.block_tokens).max(32) + 3, 5]
    }

    /// Computes positions of sequences, stage after stage, and gives the logits of those that sample.
    fn step(&mut self, rows: &[(usize, Range<usize>, bool)]) -> Vec<f32> {
        let tokens: Vec<u32> = (0..1024).map(|at| (at * 37 + 11) % 97).collect();
        let tables = [[5, 2, 7].map(Slot), [1, 0, 3].map(Slot)];
        let row = |(sequence, positions, samples): &(usize, Range<usize>, bool)| Row {
            sample: samples.then_some(Sample::Logits),
            adapter: self.adapter.filter(|_| *sequence == 0),
            ..Row::of(&tokens[*sequence..][positions.clone()], positions.start as u32, &tables[*sequence])
        };
        let (rows, mut hidden): (Vec<Row>, Option<Tensor>) = (rows.iter().map(row).collect(), None);
        for stage in self.ranks.chunks_mut(self.tensor) {
            let mut outputs: Vec<_> = std::thread::scope(|scope| {
                let rows = &rows;
                let threads = stage.iter_mut().map(|rank| (rank, hidden.as_ref().map(Tensor::copy)));
                let threads: Vec<_> = threads.map(|(rank, hidden)| scope.spawn(move || rank.run(rows, hidden))).collect();
                threads.into_iter().map(|thread| thread.join().unwrap()).collect()
            });
            assert!(outputs.iter().all(|output| *output == outputs[0]), "the ranks of a stage agree");
            hidden = outputs.remove(0);
        }
        self.assemble(&rows);
        self.ranks[0].stage.head(&rows, hidden).unwrap().logits
    }

    /// Copies what each rank owns of the rows' pages to the pool, where its replicas must have the same.
    fn assemble(&self, rows: &[Row]) {
        let block = usize::from(self.layout.block_tokens);
        for (row, positions) in rows.iter().flat_map(|row| row.by_block(block).map(move |positions| (row, positions))) {
            let (slot, first) = (row.table[positions.start / block].0 as usize, positions.start % block);
            let pages = || self.ranks.iter().flat_map(|rank| rank.shard.pages().map(move |page| (rank, page)));
            for (rank, page) in pages() {
                let (mut to, from) = (self.pool.seize(slot, page), rank.slab.read(slot, page));
                for bytes in rank.shard.writes(page, first..first + positions.len()) {
                    to[bytes.clone()].copy_from_slice(&from[bytes]);
                }
            }
            for (rank, page) in pages() {
                for run in rank.shard.runs(page).iter().filter(|run| run.entries.is_some()) {
                    let bytes = run.of_tokens(&(first..first + positions.len())).0;
                    assert!(rank.slab.read(slot, page)[bytes.clone()] == self.pool.read(slot, page)[bytes], "replicas agree");
                }
            }
        }
    }

    fn pages(&self) -> Vec<Vec<Vec<u8>>> {
        (0..SLOTS).map(|slot| (0..self.pool.layers()).map(|page| self.pool.read(slot, page).to_vec()).collect()).collect()
    }

    /// Gives each rank what it reads of these pages, and NaN in place of the rest.
    fn receive(&self, pages: &[Vec<Vec<u8>>]) {
        for (rank, (slot, pages)) in self.ranks.iter().flat_map(|rank| pages.iter().enumerate().map(move |slot| (rank, slot))) {
            for (page, from) in pages.iter().enumerate() {
                let mut to = rank.slab.write(slot, page);
                to.fill(0xff);
                rank.shard.reads(page).into_iter().for_each(|bytes| to[bytes.clone()].copy_from_slice(&from[bytes]));
            }
        }
    }

    /// One page of every slot, decoded.
    fn numbers(&self, page: usize) -> Vec<f32> {
        let (map, layers) = (self.ranks[0].shard.map(), self.ranks[self.ranks.len() - 1].shard.layers().end);
        let placed = map.caches(0..layers).iter().find(|placed| placed.pages.contains(&(page % map.page_count()))).unwrap();
        let used = placed.cache.block_bytes(self.layout.block_tokens.into(), map.dtype()) / placed.pages.len();
        let bytes: Vec<u8> = (0..SLOTS).flat_map(|slot| self.pool.read(slot, page)[..used].to_vec()).collect();
        let (element, dim) = placed.cache.entries().map_or((Element::F32, 1), |entries| (element(self.layout.dtype), entries.dim));
        let mut numbers = vec![0.0; bytes.len() / element.vector_bytes(dim) * dim];
        element.read(&bytes, dim, &mut numbers);
        numbers
    }
}

impl Rank {
    fn run(&mut self, rows: &[Row], hidden: Option<Tensor>) -> Option<Tensor> {
        crate::tensors::keep_to_threads();
        let mut reported = Vec::new();
        let hidden = self.stage.run(rows, hidden, &[], &mut |page| reported.push(usize::from(page))).unwrap();
        assert_eq!(reported, self.shard.pages().collect::<Vec<_>>());
        hidden
    }
}

/// By the norm of the difference, relative to that of `want`.
fn assert_near(got: &[f32], want: &[f32], tolerance: f32, what: &str) {
    assert_eq!(got.len(), want.len(), "{what}");
    let error = got.iter().zip(want).map(|(a, b)| (a - b).powi(2)).sum::<f32>() / want.iter().map(|x| x * x).sum::<f32>();
    assert!(error.sqrt() < tolerance, "{what} is off by {}", error.sqrt());
}

fn data() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data")
}

fn open(model: &str) -> Checkpoint {
    Checkpoint::open(&data().join(model)).unwrap()
}

/// The models in a folder of the test data.
fn fixtures(folder: &str) -> Vec<Checkpoint> {
    let paths = std::fs::read_dir(data().join(folder)).unwrap().map(|entry| entry.unwrap().path());
    let models = paths.filter(|path| path.join("config.json").exists() || path.extension().is_some_and(|end| end == "gguf"));
    models.map(|path| Checkpoint::open(&path).unwrap()).collect()
}

/// Two to four ranks, two stages, both at once, and expert parallelism, as far as the model allows.
fn layouts(checkpoint: &Checkpoint) -> Vec<Parallel> {
    let all = [(2, 1, false), (3, 1, false), (4, 1, false), (1, 2, false), (2, 2, false), (2, 1, true), (4, 2, true)];
    let (spec, all) = (checkpoint.spec(), all.map(|(tensor, pipeline, expert)| Parallel::new(tensor, pipeline, expert)));
    let allowed: Vec<Parallel> = all.into_iter().filter(|parallel| spec.check_parallel(*parallel).is_ok()).collect();
    assert!(allowed.iter().any(|parallel| parallel.tensor > 1), "{}", checkpoint.path().display());
    allowed
}

fn check_folder(folder: &str, count_min: usize, backend: BackendChoice) {
    let all = fixtures(folder);
    assert!(all.len() >= count_min, "{} models in {folder}", all.len());
    all.iter().for_each(|checkpoint| Case::f32(checkpoint, backend).check(&layouts(checkpoint), 1e-4));
}

fn check_families(backend: BackendChoice) {
    for checkpoint in crate::tiny::sample().iter().map(|path| Checkpoint::open(path).unwrap()) {
        Case::f32(&checkpoint, backend).check(&layouts(&checkpoint), 1e-4);
    }
}

#[test]
fn families_on_the_cpu() {
    check_families(CPU);
}

/// Such a stage has no page, and as the last it drops tokens without having run a mixer.
#[test]
fn a_stage_may_be_only_an_mlp() {
    for (checkpoint, backend) in
        ["tiny-nemotron-h", "tiny-nemotron-h-biases"].map(open).iter().flat_map(|it| [(it, CPU), (it, CUDA)])
    {
        let stages = checkpoint.config.layers.len();
        Case::f32(checkpoint, backend).check(&[Parallel::new(1, stages, false), Parallel::new(2, stages, true)], 1e-4);
    }
}

#[test]
fn a_rank_holds_its_share_of_the_weights_and_the_estimate_says_so() {
    for (model, expert) in [("tiny-llama-mha", false), ("tiny-mixtral", false), ("tiny-mixtral", true)] {
        let (checkpoint, parallel) = (open(model), Parallel::new(2, 1, expert));
        let (whole, case) = (checkpoint.spec(), Case::f32(&checkpoint, CUDA));
        let estimate = |spec: &ModelSpec| cpu::resident_bytes(&checkpoint, spec, case.compute, Dtype::F32);
        let [leader, follower] = [0, 1].map(|index| estimate(&whole.for_rank(parallel.rank(index)).unwrap()));
        assert!(follower < leader && (leader + follower) as f64 <= 1.02 * estimate(&whole) as f64, "{model}");
        let loaded = |parallel| case.node(parallel).ranks.iter().map(|rank| rank.stage.weight_bytes()).collect::<Vec<_>>();
        let (single, ranks) = (loaded(Parallel::SINGLE)[0], loaded(parallel));
        assert!(2 * ranks[1] < single && (ranks[0] + ranks[1]) as f64 <= 1.02 * single as f64, "{model}: {ranks:?} of {single}");
    }
}

/// The other tests sum through channels, because Gloo takes milliseconds for each sum on a busy machine.
#[test]
fn two_ranks_sum_over_gloo() {
    let checkpoint = open("tiny-gpt-oss");
    for backend in [CPU, CUDA] {
        let (case, groups) = (Case::f32(&checkpoint, backend), millrace_c10d::Group::local(2).unwrap());
        let mut node = case.node_in(Parallel::new(2, 1, false), groups.into_iter().map(Gloo));
        assert_near(&node.prefill(), &case.node(Parallel::SINGLE).prefill(), 1e-4, "prefill");
    }
}

#[test]
fn the_leader_finishes_a_step_after_it_has_begun_the_next() {
    for backend in [CPU, CUDA] {
        let checkpoint = open("tiny-qwen3");
        let case = Case::f32(&checkpoint, backend);
        let tables = [[Slot(1)], [Slot(2)]];
        let steps = [(&[5, 80, 13][..], &tables[0]), (&[44, 7], &tables[1])];
        let steps = steps.map(|(tokens, table)| [Row { sample: Some(Sample::Logits), ..Row::of(tokens, 0, table) }]);
        let [mut single, mut stages] = [1, 2].map(|pipeline| case.node(Parallel::new(1, pipeline, false)).ranks);
        let begun: Vec<_> = steps.iter().map(|rows| stages[0].run(rows, None)).collect();
        for (rows, hidden) in steps.iter().zip(begun) {
            let [last, alone] = [stages[1].run(rows, hidden), single[0].run(rows, None)];
            assert_eq!(stages[0].stage.head(rows, last).unwrap().logits, single[0].stage.head(rows, alone).unwrap().logits);
        }
    }
}

#[test]
fn a_backup_restores_the_states_of_all_stages() {
    let checkpoint = open("tiny-qwen3-5");
    let mut node = Case::f32(&checkpoint, CPU).node(Parallel::new(2, 3, false));
    let (recurrent, Rank { stage, slab, .. }) = (checkpoint.spec().placement.recurrent_layers, node.ranks.remove(0));
    assert!(recurrent.iter().any(|layer| *layer > 0));
    let mut backup = StateBackup::default();
    stage.back_up(&[Row::of(&[1], 3, &[Slot(4)])], &mut backup);
    recurrent.iter().for_each(|layer| slab.write(4, *layer).fill(1));
    stage.restore(backup);
    assert!(recurrent.iter().all(|layer| slab.read(4, *layer).iter().all(|byte| *byte == 0)));
}

mod slow {
    use super::*;

    /// Q4_1 blocks, rotary pairs and real sizes.
    #[test]
    fn smollm2_from_gguf_on_three_ranks() {
        let default = Path::new(&std::env::var("HOME").unwrap()).join(".cache/millrace/models/smollm2-135m-instruct.gguf");
        let checkpoint = Checkpoint::open(&std::env::var("MILLRACE_MODEL").map_or(default, PathBuf::from)).unwrap();
        Case::f32(&checkpoint, CPU).check(&[Parallel::new(3, 1, false)], 1e-3);
    }

    #[test]
    fn families_on_the_cuda_backend() {
        check_families(CUDA);
    }

    #[test]
    fn published_layouts_on_both_backends() {
        check_folder("published", 5, CPU);
        check_folder("published", 5, CUDA);
    }

    #[test]
    fn quantised_weights_on_the_cuda_backend() {
        check_folder("quantized", 14, CUDA);
        check_folder("converted", 3, CUDA);
    }

    /// In bf16 the CPU attends to chunks with its own kernel. A head in the wrong place is off by about 1.
    #[test]
    fn other_dtypes_and_matmuls() {
        let plain = Compute { threads: 1, switch: Switch::Never, ..Compute::default() };
        let int8 = Compute { kv_dtype: Some(KvDtype::Int8), ..plain };
        let q8_0 = Compute { weights: millrace_options::Weights::Q8_0, ..plain };
        let libtorch = Compute { switch: Switch::Above(1), ..plain };
        let cases = [(CPU, Dtype::Bf16, plain), (CPU, Dtype::Bf16, int8), (CPU, Dtype::Bf16, q8_0), (CUDA, Dtype::Bf16, plain)];
        for checkpoint in &["tiny-llama-mha", "tiny-llama-heads-128", "tiny-qwen3-5", "tiny-gpt2"].map(open) {
            for (backend, dtype, compute) in cases {
                Case { checkpoint, backend, dtype, compute }.check(&layouts(checkpoint), 0.08);
            }
            Case { compute: libtorch, ..Case::f32(checkpoint, CPU) }.check(&layouts(checkpoint), 1e-4);
        }
    }

    /// Slices of whole blocks and through blocks, and weights that are joined from pieces.
    #[test]
    fn files_of_llama_cpp_on_both_backends() {
        for name in ["types", "types-moe", "gpt-oss", "deepseek-v3", "qwen3next"] {
            let checkpoint = open(&format!("llama-cpp/{name}.gguf"));
            for backend in [CPU, CUDA] {
                Case::f32(&checkpoint, backend).check(&[Parallel::new(2, 1, false)], 1e-4);
            }
        }
    }

    #[test]
    fn quantised_weights_on_the_cpu() {
        check_folder("quantized", 14, CPU);
        check_folder("converted", 3, CPU);
    }
}
