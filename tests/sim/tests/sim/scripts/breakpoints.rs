//! Models with sliding windows or recurrent states resume a chat at its breakpoints, wherever its history is.

use millrace_control::route::policy::Policy;
use millrace_types::message::{Breakpoint, BreakpointKind, Hits};

use super::*;

const POOL_BLOCKS: u64 = 1_500;
const SYSTEM_TOKENS: usize = 480;
const MESSAGE_TOKENS: usize = 320;
/// The template opens an answer with tokens that no later turn has.
const OPENING_TOKENS: usize = 9;

/// A system prompt, a question, and the steps of a tool loop.
struct Chat {
    tokens: Vec<u32>,
    /// The end of the last question.
    question: usize,
}

/// Where the requests of a test run.
#[derive(Clone, Copy)]
struct Route {
    policy: Policy,
    decode: usize,
}

impl Route {
    fn ask(self, tokens: &[u32]) -> Ask {
        let mut ask = Ask::of(tokens).on(self.decode);
        ask.cordoned.retain(|host| *host != PREFILL || self.policy != Policy::Split);
        ask
    }
}

impl Chat {
    /// Adds a message after the first `shared` tokens, and sends that.
    fn turn(&mut self, script: &mut Script, route: Route, shared: usize) -> Answer {
        self.tokens.truncate(shared);
        self.tokens.extend(script.text(MESSAGE_TOKENS as u64));
        let mut places = [
            (BreakpointKind::System, SYSTEM_TOKENS),
            (BreakpointKind::Question, self.question),
            (BreakpointKind::PreviousTurn, shared),
            (BreakpointKind::Opening, self.tokens.len()),
        ];
        places.sort_by_key(|(_, tokens)| *tokens);
        let breakpoints = places.map(|(kind, tokens)| Breakpoint::new(kind, tokens as u32)).into();
        let prompt = [&self.tokens[..], &script.text(OPENING_TOKENS as u64)].concat();
        script.request(Ask { breakpoints, ..route.ask(&prompt) })
    }

    fn with_tool_loop(script: &mut Script, route: Route) -> Self {
        let mut chat = Self { tokens: script.text(SYSTEM_TOKENS as u64), question: SYSTEM_TOKENS + MESSAGE_TOKENS };
        for _ in 0..4 {
            let end = chat.tokens.len();
            chat.turn(script, route, end);
        }
        chat
    }
}

/// Unrelated prompts of twice the pool's size.
fn fill_pools(script: &mut Script, route: Route) {
    for _ in 0..12 {
        let tokens = script.text(POOL_BLOCKS * BLOCK_TOKENS as u64 / 6);
        script.request(route.ask(&tokens));
    }
}

/// Resumes a chat at each kind of breakpoint, after `disturb` has chosen the route. Checks that only the new message is computed.
/// Returns what each of those turns loaded.
fn resume_everywhere(volume: Place, disturb: fn(&mut Script, Route) -> Route) -> Vec<Hits> {
    let mut loads = Vec::new();
    let resumptions = [
        ("a second chat", SYSTEM_TOKENS),
        ("a second question", SYSTEM_TOKENS + MESSAGE_TOKENS),
        ("an edited message", SYSTEM_TOKENS + 3 * MESSAGE_TOKENS),
        ("the next turn", SYSTEM_TOKENS + 4 * MESSAGE_TOKENS),
    ];
    let setups = [Model::Recurrent, Model::Window(40)].map(|model| [(model, Policy::Auto), (model, Policy::Split)]);
    for (model, policy) in setups.concat() {
        let mut script = Script::new(&Setup { model, policy, pool_blocks: POOL_BLOCKS, ..with_storage(volume) });
        let route = Route { policy, decode: DECODE_1 };
        fill_pools(&mut script, route);
        for (name, shared) in resumptions {
            let mut chat = Chat::with_tool_loop(&mut script, route);
            let next_route = disturb(&mut script, route);
            if shared <= chat.question {
                chat.question = shared + MESSAGE_TOKENS;
            }
            let answer = chat.turn(&mut script, next_route, shared);
            let label = format!("{name}, {model:?}, {policy:?}: {answer:?}");
            assert_eq!(answer.computed_tokens, (MESSAGE_TOKENS + OPENING_TOKENS) as u64, "{label}");
            loads.push(answer.hits);
        }
    }
    loads
}

fn restart_nodes(script: &mut Script, route: Route) -> Route {
    for host in [PREFILL, DECODE_1, DECODE_2] {
        script.stop(host);
    }
    for host in [PREFILL, DECODE_1, DECODE_2] {
        script.start(host);
    }
    route
}

#[test]
fn a_full_pool_has_the_state() {
    let other_prompt = |script: &mut Script, route: Route| {
        let tokens = script.text(2_000);
        script.request(route.ask(&tokens));
        route
    };
    resume_everywhere(Place::Pool(DECODE_1), other_prompt);
}

#[test]
fn a_peer_has_the_state() {
    let move_on = |script: &mut Script, _: Route| {
        script.wait(1.0);
        Route { policy: Policy::Auto, decode: DECODE_2 }
    };
    let loads = resume_everywhere(Place::Pool(DECODE_1), move_on);
    assert!(loads.iter().all(|hits| hits.peer > 0), "{loads:?}");
}

#[test]
fn a_disk_has_the_state_after_a_restart() {
    let loads = resume_everywhere(Place::Disk(DECODE_1), restart_nodes);
    assert!(loads.iter().all(|hits| hits.disk + hits.peer > 0), "{loads:?}");
}

#[test]
fn shared_storage_has_the_state_after_a_restart() {
    let loads = resume_everywhere(Place::Shared, restart_nodes);
    assert!(loads.iter().all(|hits| hits.shared + hits.forwarded > 0), "{loads:?}");
}
