//! Conversations of 100,000 tokens with hybrid models, in pools that are full: each request resumes where its breakpoints said.

use millrace_types::message::{Breakpoint, BreakpointKind, Retain};

use super::*;

const MODELS: [&str; 3] = ["qwen3.5-9b", "gemma-3-12b", "gpt-oss-20b"];
const SYSTEM_TOKENS: u32 = 21_000;
const QUESTION_TOKENS: u32 = 70_000;
const TURN_TOKENS: u32 = 9_000;

struct Cluster {
    simulator: Simulator,
    block_tokens: u32,
    requests: u64,
}

/// So many tokens that no other `topic` has.
fn text(topic: u32, tokens: u32) -> Vec<u32> {
    (0..tokens).map(|at| (millrace_types::sampling::mix(u64::from(topic) << 32 | u64::from(at)) % 100_000) as u32).collect()
}

/// A chat whose last question ends after `question` tokens, and whose last message is the last `TURN_TOKENS`.
fn chat(tokens: &[u32], question: u32) -> RequestSpec {
    let mut spec = request(0, 0, 3);
    let end = tokens.len() as u32;
    spec.tokens = tokens.to_vec();
    spec.options.breakpoints = vec![
        Breakpoint::new(BreakpointKind::System, SYSTEM_TOKENS),
        Breakpoint::new(BreakpointKind::Question, question),
        Breakpoint::new(BreakpointKind::PreviousTurn, end - TURN_TOKENS),
        Breakpoint::new(BreakpointKind::Opening, end),
    ];
    spec.options.breakpoints.sort_by_key(|breakpoint| breakpoint.tokens);
    spec
}

impl Cluster {
    /// Each pool holds five such conversations, and is full from the start.
    fn new(model: &str, nodes: (u32, u32), adjust: impl Fn(&mut Setup)) -> Self {
        let mut setup = setup(nodes.0, nodes.1);
        setup.model = Model::open(model, KvDtype::Bf16, 64).unwrap();
        setup.device_blocks = Some((6 * setup.history_bytes(100_000) / setup.block_bytes()) as u32);
        setup.host_bytes = Some(0);
        setup.storage_bytes_per_s = 1e11;
        setup.write_delay_us = Some(0);
        adjust(&mut setup);
        let block_tokens = setup.model.layout.block_tokens.into();
        let mut cluster = Self { simulator: Simulator::new(setup).unwrap(), block_tokens, requests: 0 };
        cluster.churn(7);
        cluster
    }

    /// Returns the cached tokens.
    fn send(&mut self, spec: RequestSpec) -> u32 {
        self.requests += 1;
        self.simulator.submit(self.requests, spec).unwrap();
        finish(&mut self.simulator, 1).remove(0).stats.usage.cached_tokens
    }

    /// Sends so many unrelated prompts. One evicts every window that is not valuable, and seven evict everything.
    fn churn(&mut self, prompts: u32) {
        for _ in 0..prompts {
            let mut spec = request(0, 0, 2);
            spec.tokens = text(1_000 + self.requests as u32, 100_000);
            self.send(spec);
        }
    }

    /// A question and three tool calls. Returns the last prompt.
    fn tool_loop(&mut self, adjust: impl Fn(&mut RequestSpec)) -> Vec<u32> {
        let mut history = text(0, QUESTION_TOKENS);
        for turn in 0..4 {
            history.extend(text(turn, if turn == 0 { 0 } else { TURN_TOKENS }));
            let mut spec = chat(&history, QUESTION_TOKENS);
            adjust(&mut spec);
            self.send(spec);
        }
        history
    }

    /// Sends a prompt that leaves `history` after `shared` tokens, and checks that it resumes there.
    #[track_caller]
    fn resumes(&mut self, history: &[u32], shared: u32, case: &str) {
        let tokens = [&history[..shared as usize], &text(500 + self.requests as u32, TURN_TOKENS)].concat();
        let question = if shared > QUESTION_TOKENS { QUESTION_TOKENS } else { shared + TURN_TOKENS };
        assert_eq!(self.send(chat(&tokens, question)), shared / self.block_tokens * self.block_tokens, "{case}");
    }

    /// An edit of the last message, a new question, and another chat with the same system prompt.
    fn resumes_everywhere(&mut self, history: &[u32], churn: u32, case: &str) {
        for shared in [history.len() as u32 - TURN_TOKENS, QUESTION_TOKENS, SYSTEM_TOKENS] {
            self.churn(churn);
            self.resumes(history, shared, case);
        }
    }
}

#[test]
fn a_conversation_resumes_at_its_breakpoints_from_each_tier() {
    type Tier = (&'static str, u32, fn(&mut Setup));
    let tiers: [Tier; 3] =
        [("pool", 1, |_| ()), ("disk", 7, |setup| setup.disk_bytes = 1 << 42), ("shared", 7, |setup| setup.shared_bytes = 1 << 42)];
    for model in MODELS {
        // Only the model with the largest blocks goes through every tier, because it is the fastest to simulate.
        for (tier, churn, adjust) in tiers.into_iter().take(if model == MODELS[0] { 3 } else { 1 }) {
            let mut cluster = Cluster::new(model, (0, 1), adjust);
            let history = cluster.tool_loop(|_| ());
            cluster.resumes_everywhere(&history, churn, &format!("{model}, {tier}"));
        }
    }
}

#[test]
fn a_decode_node_has_the_states_of_a_prefill_node_that_is_gone() {
    for model in &MODELS[..2] {
        let mut cluster = Cluster::new(model, (1, 1), |_| ());
        let history = cluster.tool_loop(|_| ());
        cluster.simulator.inject("prefill-1", Fault::Kill);
        cluster.simulator.inject("prefill-1", Fault::Start);
        assert_eq!(cluster.simulator.run_until(cluster.simulator.now_us() + 5_000_000), None);
        cluster.resumes_everywhere(&history, 0, model);
    }
}

#[test]
fn token_ids_keep_one_earlier_turn_also_on_disk() {
    for (churn, disk_bytes) in [(1, 0), (7, 1 << 42)] {
        let mut cluster = Cluster::new(MODELS[0], (0, 1), |setup| setup.disk_bytes = disk_bytes);
        let history = cluster.tool_loop(|spec| spec.options.breakpoints.clear());
        cluster.churn(churn);
        cluster.resumes(&history, history.len() as u32 - TURN_TOKENS, "an edit");
    }
}

#[test]
fn a_mark_at_the_end_of_each_prompt_outlives_later_turns_but_a_session_does_not() {
    let stored_states = |adjust: fn(&mut RequestSpec)| {
        let mut cluster = Cluster::new(MODELS[0], (0, 1), |setup| setup.disk_bytes = 1 << 42);
        let history = cluster.tool_loop(adjust);
        let bytes = cluster.simulator.node_stats()[0].disk_window_bytes;
        (cluster, history, bytes)
    };
    let (.., plain_bytes) = stored_states(|_| ());
    let (.., session_bytes) = stored_states(|spec| spec.session = 7);
    let (mut cluster, history, marked_bytes) =
        stored_states(|spec| spec.options.retain = vec![Retain::new(spec.tokens.len() as u32, 3600)]);
    assert!(session_bytes == plain_bytes && marked_bytes > plain_bytes, "{plain_bytes}, {session_bytes}, {marked_bytes}");
    cluster.churn(7);
    cluster.resumes(&history, QUESTION_TOKENS + TURN_TOKENS, "the second turn");
}
