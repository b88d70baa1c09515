//! A node with a GPU's step times sizes its prefill chunks from the inter-token SLO of its assignments.

use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup};
use millrace_types::engine::{SampledToken, StepInput, StepOutput};
use millrace_types::identity::TenantKey;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Epoch, NodeId, ReplicaId, RequestId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::pairs;
use millrace_types::message::{Assignment, Frame, Join, ModelIdentity, Role, Ticket};
use millrace_types::sampling::Sampling;
use millrace_types::speculate::Speculation;

const LINK: LinkNo = LinkNo(1);

fn node(prompt_step_us: u64, speculation: Speculation) -> Node {
    let layout =
        KvLayout { layers: 1, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let config = BatchConfig {
        block_tokens: 16,
        slots: 16_000,
        step_tokens_max: 256,
        prompt_step_us,
        rows_max: 64,
        context_max: 100_000,
        headroom_blocks: 1,
        waiting_max: 64,
        fingerprint: model.fingerprint(),
    };
    let join = Join { name: "d".into(), role: Role::Decode, address: "a".into(), instance: 1, pid: 1, model, slots: config.slots };
    let mut setup = NodeSetup::new(join, config);
    setup.speculation = speculation;
    let mut node = Node::from_setup(setup);
    node.feed(Time(0), NodeInput::UplinkUp(ReplicaId(1), LINK));
    node.feed(Time(0), NodeInput::Frame(LINK, Box::new(Frame::Joined { node: NodeId(1), epoch: Epoch(1) })));
    node
}

fn assignment(request: u32, tokens: u32, tpot_slo_us: u64) -> NodeInput {
    let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 10_000, eos: vec![], ignore_eos: false };
    let mut assignment = Assignment::new(Ticket {
        attempt: AttemptId { request: RequestId(request.into()), attempt: 0 },
        gateway: ReplicaId(1),
        decode: None,
        tokens: vec![request; tokens as usize],
        prompt_tokens: tokens,
        sampling,
        tenant_key: TenantKey([1; 32]),
        cache_salt: vec![],
        budget_us: 1 << 40,
        trace: [0; 25],
    });
    assignment.tpot_slo_us = tpot_slo_us;
    NodeInput::Frame(LINK, Box::new(Frame::Assignment(assignment)))
}

/// The weights are read once or the tokens are multiplied, whichever takes longer, and attention comes on top.
fn step_us(step: &StepInput) -> u64 {
    let tokens: u64 = step.rows.iter().map(|row| row.tokens.len() as u64).sum();
    let attention = step.rows.iter().map(|row| match row.tokens.len() {
        1 => u64::from(row.start) * 42 / 1000,
        _ => pairs(row.start.into(), row.end().into()) / 1000,
    });
    (22 * tokens).max(7_000) + attention.sum::<u64>()
}

/// The prompt tokens and the time of each step of a 60,000-token prompt that is computed beside sixteen decoding sequences.
fn chunks(tpot_slo_us: u64, prompt_step_us: u64) -> Vec<(usize, u64)> {
    let (mut node, mut now, mut chunks) = (node(prompt_step_us, Speculation::default()), Time(0), Vec::new());
    for number in 0..20_000 {
        match number {
            0..320 if number % 20 == 0 => node.feed(now, assignment(number, 2_000, tpot_slo_us)),
            2_500 => node.feed(now, assignment(number, 60_000, tpot_slo_us)),
            _ => {}
        }
        node.feed(now, NodeInput::Turn);
        let steps = std::iter::from_fn(|| node.poll_output());
        let step = steps.filter_map(|output| if let NodeOutput::Step(step) = output { Some(step) } else { None }).last();
        let step = step.expect("there is always something to compute");
        let (elapsed_us, mut output) = (step_us(&step), StepOutput::for_step(&step));
        output
            .rows
            .iter_mut()
            .zip(&step.rows)
            .for_each(|(out, row)| out.token = row.sample.as_ref().map(|_| SampledToken::new(5, 0.0)));
        if let Some(row) = step.rows.iter().find(|row| row.attempt.request == RequestId(2_500)) {
            if row.sample.is_some() {
                return chunks;
            }
            chunks.push((row.tokens.len(), elapsed_us));
        }
        now = now.after(elapsed_us);
        node.feed(now, NodeInput::Stepped { result: Ok(output), elapsed_us });
    }
    panic!("the prompt does not end");
}

#[test]
fn steps_end_by_their_tokens_deadlines_at_every_depth_of_a_prompt() {
    for slo_us in [15_000, 40_000] {
        // The sequences have saved up time, so each step may take twice the SLO.
        let chunks = chunks(slo_us, 400_000);
        let settled = &chunks[8..];
        assert!(settled.iter().all(|(_, step_us)| *step_us <= slo_us * 21 / 10), "{slo_us}: {chunks:?}");
        assert!(settled.iter().all(|(tokens, step_us)| *step_us >= slo_us * 3 / 2 || *tokens > 2_000), "{slo_us}: {chunks:?}");
    }
}

#[test]
fn without_an_slo_or_with_a_fixed_budget_the_step_tokens_hold() {
    for chunks in [chunks(0, 400_000), chunks(100_000, 0)] {
        assert!(chunks[1..].iter().all(|(tokens, _)| *tokens == 240), "{chunks:?}");
    }
}

#[test]
fn an_slo_that_cannot_be_held_does_not_starve_prompts() {
    let chunks = chunks(1_000, 400_000);
    // Decoding alone takes up to 10.5 ms, prompts may add a quarter, and the fit may be off by 5 %.
    assert!(chunks.iter().all(|(tokens, step_us)| *tokens >= 16 && *step_us < 13_800), "{chunks:?}");
    assert!(chunks.len() < 1_500, "{} steps", chunks.len());
}

#[test]
fn a_heads_accepted_tokens_meet_an_slo_below_the_time_of_a_step_and_leave_time_for_a_prompt() {
    let (mut speculation, slo_us) = (Speculation::new(3, 64), 5_000);
    (speculation.head, speculation.policy.is_fixed, speculation.policy.prefers_model) = (true, true, true);
    let (mut node, mut now, mut beside) = (node(400_000, speculation), Time(0), Vec::new());
    for number in 0..2_000 {
        match number {
            0 | 20 => node.feed(now, assignment(number, 2_000, slo_us)),
            100 => node.feed(now, assignment(number, 60_000, slo_us)),
            _ => {}
        }
        node.feed(now, NodeInput::Turn);
        let steps = std::iter::from_fn(|| node.poll_output());
        let step = steps.filter_map(|output| if let NodeOutput::Step(step) = output { Some(step) } else { None }).last().unwrap();
        let (elapsed_us, mut output) = (step_us(&step), StepOutput::for_step(&step));
        for (out, row) in output.rows.iter_mut().zip(&step.rows) {
            out.token = row.sample.as_ref().map(|_| SampledToken::new(5, 0.0));
            out.draft = vec![5; row.options.as_ref().and_then(|options| options.draft.as_ref()).map_or(0, |draft| draft.tokens)];
        }
        let rows_of = |request| step.rows.iter().filter(move |row| row.attempt.request == RequestId(request));
        if rows_of(100).any(|row| row.sample.is_some()) {
            break;
        }
        beside.extend((number >= 100).then(|| (rows_of(0).count() as u64, elapsed_us)));
        now = now.after(elapsed_us);
        node.feed(now, NodeInput::Stepped { result: Ok(output), elapsed_us });
    }
    assert!(beside.len() < 1_000, "the prompt took {} steps", beside.len());
    assert!(beside.iter().all(|(tokens, step_us)| *tokens == 4 && *step_us <= 4 * slo_us), "{beside:?}");
}
