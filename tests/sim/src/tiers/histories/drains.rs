//! Scripted worlds in which sessions pause while their nodes go away. I22: a session's only copy is kept while there is room for it.

use millrace_types::ids::TokenId;

use super::{Answer, Ask, Cut, DECODE_1, DECODE_2, Model, PREFILL, Script, Setup, Side, Trouble};
use crate::event::Host;

const TURN_TOKENS: u64 = 700;
/// A turn may also compute the last answer, and the tokens after a hybrid model's last state.
const SLACK_TOKENS: u64 = 128;
const MODELS: [Model; 3] = [Model::Full, Model::Recurrent, Model::Window(64)];

/// A session with an id.
pub struct Agent {
    id: u64,
    history: Vec<TokenId>,
}

impl Agent {
    /// Takes three quick turns on a host.
    pub fn start(script: &mut Script, id: u64, host: Host, tokens: u64) -> Self {
        let mut agent = Self { id, history: script.text(tokens) };
        for _ in 0..3 {
            let ask = agent.next_turn(script).on(host);
            agent.history.extend(script.request(ask).tokens);
        }
        agent
    }

    pub fn next_turn(&mut self, script: &mut Script) -> Ask {
        self.history.extend(script.text(TURN_TOKENS));
        Ask { session_id: self.id, answer_tokens: 40, ..Ask::of(&self.history) }
    }

    /// Whether its next turn finds its history.
    pub fn hits(&mut self, script: &mut Script) -> bool {
        let ask = self.next_turn(script);
        is_hit(&script.request(ask))
    }
}

const fn is_hit(answer: &Answer) -> bool {
    answer.computed_tokens <= TURN_TOKENS + SLACK_TOKENS
}

/// Four sessions on one node, in a cluster without storage.
fn sessions_in_memory(seed: u64) -> (Script, Vec<Agent>) {
    let mut script = Script::new(&Setup { seed, model: MODELS[seed as usize % 3], disk_blocks: None, ..Setup::default() });
    let agents = (1..=4).map(|id| Agent::start(&mut script, id, DECODE_1, 8_000)).collect();
    (script, agents)
}

fn assert_kept(script: &mut Script, agents: &mut [Agent]) {
    script.wait(1.0);
    for agent in agents {
        assert!(agent.hits(script), "I22: session {} has lost its history beside free capacity", agent.id);
    }
}

/// Every node is replaced in turn during one long pause, with an operator's drain or with SIGTERM alone.
pub fn roll_during_a_pause(seed: u64) {
    let (mut script, mut agents) = sessions_in_memory(seed);
    script.wait([15.0, 700.0][seed as usize / 6 % 2]);

    for host in [DECODE_1, DECODE_2, PREFILL] {
        if seed.is_multiple_of(2) {
            assert_eq!(script.drain(host).left_tokens, 0, "I22: a drain leaves histories behind beside free capacity");
        }
        script.restart(host);
    }
    assert_kept(&mut script, &mut agents);
}

/// A node is killed when its KV is written, and drained after its restart.
pub fn drain_after_a_restart(seed: u64) {
    let mut script = Script::new(&Setup { seed, model: MODELS[seed as usize % 3], write_delay_us: 0, ..Setup::default() });
    let mut agents: Vec<Agent> = (1..=3).map(|id| Agent::start(&mut script, id, DECODE_1, 8_000)).collect();
    script.wait(40.0);
    script.endure(Trouble::Kill(DECODE_1), 1.0);
    script.wait(3.0);

    let moved_prefixes = script.drain(DECODE_1).moved_prefixes;
    assert_eq!(moved_prefixes, 3, "I22: a drain passes on each history of its disk once");
    script.stop(DECODE_1);
    assert_kept(&mut script, &mut agents);
}

/// The first successor is frozen or unreachable as a drain begins, or for a short time both are.
pub fn drain_past_a_silent_successor(seed: u64) {
    let (mut script, mut agents) = sessions_in_memory(seed);
    match seed / 3 % 3 {
        0 => script.begin(Trouble::Cut(Cut::between(Side::Node(DECODE_1), Side::Node(DECODE_2))), 30.0),
        1 => script.begin(Trouble::Freeze(DECODE_2), 2.0),
        _ => script.begin(Trouble::Cut(Cut::between(Side::Node(DECODE_1), Side::Nodes)), 5.0),
    }

    script.stop(DECODE_1);
    script.wait(3.0);
    assert_kept(&mut script, &mut agents);
}

/// All nodes are killed when their KV is written, and return 8 s apart. In every other world the coordinators go too.
pub fn lose_power(seed: u64) {
    let mut script = Script::new(&Setup { seed, model: MODELS[seed as usize % 3], write_delay_us: 0, ..Setup::default() });
    let mut agents = [PREFILL, DECODE_1, DECODE_2].map(|host| Agent::start(&mut script, 1 + host as u64, host, 20_000));
    script.wait(40.0);

    for host in [PREFILL, DECODE_1, DECODE_2] {
        script.begin(Trouble::Kill(host), 4.0 + 8.0 * host as f64);
        if seed.is_multiple_of(2) {
            script.begin(Trouble::GatewayDown(host), 3.0);
        }
    }
    script.wait(3.5);

    let asks = agents.each_mut().map(|agent| agent.next_turn(&mut script));
    for request in asks.map(|ask| script.send(ask)) {
        let answer = script.answer(request);
        assert!(is_hit(&answer), "I22: {} tokens are computed that a returning node has on its disk", answer.computed_tokens);
    }
}
