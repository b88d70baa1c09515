//! Sub-agents and forks in full pools. A hybrid model must compute as few tokens for them as a dense one.

use millrace_types::identity::{Chain, TenantKey, block_names};
use millrace_types::message::{Breakpoint, BreakpointKind, SessionTurn};

use super::*;
use crate::batch_common::Rig as DenseRig;

const MODELS: [[Option<usize>; 4]; 2] = [[STATE, STATE, STATE, None], HYBRID];
const POOL_BLOCKS: u32 = 400;
const ANSWER_TOKENS: u32 = 11;
const PARENT: u64 = 1;

/// The node's part in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Aggregated,
    Prefill,
    Decode,
}

/// A conversation, as its gateway describes it.
#[derive(Clone, Default)]
struct Chat {
    tokens: Vec<TokenId>,
    /// The breakpoints that every turn lists. A prompt of token ids has none.
    breakpoints: Vec<Breakpoint>,
    last_message: usize,
    session: SessionTurn,
    tenant: u8,
}

impl Chat {
    fn with_id(&self, client_id: u64) -> Self {
        let mut chat = self.clone();
        chat.session.client_id = client_id;
        chat
    }

    fn assignment(&self, number: u128) -> Assignment {
        let mut assignment = Assignment::new(steady(number, self.tokens.clone(), ANSWER_TOKENS));
        assignment.ticket.tenant_key = TenantKey([self.tenant; 32]);
        assignment.session = Some(self.session.clone());
        if !self.breakpoints.is_empty() {
            let breakpoints = &mut assignment.options.breakpoints;
            breakpoints.clone_from(&self.breakpoints);
            breakpoints.push(Breakpoint::new(BreakpointKind::PreviousTurn, self.last_message as u32));
            breakpoints.push(Breakpoint::new(BreakpointKind::Opening, self.tokens.len() as u32));
        }
        assignment
    }
}

/// A hybrid node, and a dense node that gets the same chats.
struct Nodes {
    hybrid: Rig,
    dense: DenseRig,
    role: Role,
    texts: u64,
}

impl Nodes {
    fn new(by_layer: &[Option<usize>], role: Role, rows_max: u32) -> Self {
        let hybrid = Rig::new(BatchConfig { rows_max, step_tokens_max: 64, ..config(POOL_BLOCKS) }, by_layer);
        let mut nodes =
            Self { hybrid, dense: DenseRig::new(BatchConfig { step_tokens_max: 256, ..config(POOL_BLOCKS) }), role, texts: 0 };
        nodes.send_unrelated(24);
        assert!(nodes.hybrid.batch.pool_stats().free <= 4, "{:?}", nodes.hybrid.batch.pool_stats());
        nodes
    }

    fn text(&mut self, tokens: usize) -> Vec<TokenId> {
        self.texts += 1;
        prompt(self.texts, tokens)
    }

    /// Evicts the windows that are not valuable, and then the oldest histories.
    fn send_unrelated(&mut self, prompts: usize) {
        for _ in 0..prompts {
            let tokens = self.text(250);
            self.hybrid.ask(&tokens, 1);
        }
    }

    /// Sends chats together. Returns the prompt tokens that the hybrid node computed.
    fn send_to_hybrid(&mut self, chats: &[Chat]) -> usize {
        let rig = &mut self.hybrid;
        rig.computed_tokens = 0;
        for chat in chats {
            let mut assignment = chat.assignment(rig.tokens.len() as u128);
            rig.tokens.insert(assignment.ticket.attempt, chat.tokens.clone());
            if self.role == Role::Prefill {
                assignment.ticket = split(assignment.ticket);
            }
            if self.role == Role::Decode {
                let mut open = OpenTransfer::new(assignment);
                open.window_from = rig.windows.first_kept(chat.tokens.len() - 1) as u32;
                rig.batch.feed(rig.now, SchedulerInput::Reserve(open));
            } else {
                rig.batch.feed(rig.now, SchedulerInput::Add(assignment));
            }
            rig.drain();
        }
        rig.run();
        assert_eq!(rig.failures, []);
        let decoded = if self.role == Role::Prefill { 0 } else { ANSWER_TOKENS as usize - 1 };
        rig.computed_tokens - chats.len() * decoded
    }

    /// Sends chats together. Returns the prompt tokens that the dense node computed.
    fn send_to_dense(&mut self, chats: &[Chat]) -> usize {
        for (number, chat) in chats.iter().enumerate() {
            let mut ticket = chat.assignment(number as u128).ticket;
            ticket.sampling.max_new = 1;
            self.dense.give(add(ticket));
        }
        std::iter::from_fn(|| self.dense.step()).flat_map(|(step, _)| step.rows).map(|row| row.tokens.len()).sum()
    }

    /// Returns the prompt tokens that the hybrid node computed beyond those of the dense one.
    fn send(&mut self, chats: &[Chat]) -> usize {
        self.send_to_hybrid(chats).saturating_sub(self.send_to_dense(chats))
    }

    /// Adds a tool's result, sends the chat and adds the answer. Returns as [`Self::send`].
    fn turn(&mut self, chat: &mut Chat) -> usize {
        chat.last_message = chat.tokens.len();
        chat.tokens.extend(self.text(30));
        let excess = self.send(std::slice::from_ref(chat));
        for _ in 0..ANSWER_TOKENS {
            chat.tokens.push(next_token(&chat.tokens));
        }
        if self.role != Role::Prefill {
            // The dense engine samples other tokens, so it gets this answer as a prompt.
            let mut answered = chat.clone();
            answered.tokens.pop();
            self.send_to_dense(&[answered]);
        }
        self.send_unrelated(1);
        excess
    }

    fn turns(&mut self, chat: &mut Chat, turns: usize) -> usize {
        (0..turns).map(|_| self.turn(chat)).sum()
    }

    /// A chat after three tool turns.
    fn parent(&mut self, client_id: u64) -> Chat {
        let breakpoints = vec![Breakpoint::new(BreakpointKind::System, 42), Breakpoint::new(BreakpointKind::Question, 72)];
        let mut chat = Chat { tokens: self.text(42), breakpoints, ..Chat::default() }.with_id(client_id);
        assert_eq!(self.turns(&mut chat, 3), 0);
        chat
    }

    /// Whether the hybrid node can resume at the end of a chat.
    fn resumes(&mut self, chat: &Chat) -> bool {
        let probe = Chat { tokens: [chat.tokens.clone(), self.text(1)].concat(), tenant: chat.tenant, ..Chat::default() };
        self.send_to_hybrid(&[probe]) <= 2 * BLOCK
    }
}

fn each_node(roles: &[Role], test: impl Fn(Nodes)) {
    for by_layer in MODELS {
        for role in roles {
            println!("{by_layer:?}, {role:?}");
            test(Nodes::new(&by_layer, *role, 8));
        }
    }
}

/// The tools of six sub-agents are cached without a window. The hybrid node computes those once, and nothing else twice.
fn start_sub_agents(mut nodes: Nodes) {
    const TOOL_TOKENS: usize = 80;
    for (system_tokens, task_tokens) in [(121, 30), (121, 2), (6, 2), (1, 60), (1, 2), (1, 0)] {
        for has_breakpoints in [true, false] {
            let tools = nodes.text(TOOL_TOKENS);
            let earlier = Chat { tokens: [tools.clone(), nodes.text(60)].concat(), ..Chat::default() };
            nodes.send(&[earlier]);
            nodes.send_unrelated(2);
            let mut common = Chat { tokens: [tools, nodes.text(system_tokens)].concat(), ..Chat::default() };
            if has_breakpoints {
                common.breakpoints.push(Breakpoint::new(BreakpointKind::System, common.tokens.len() as u32));
            }
            let mut agents = Vec::from_iter((1..=6).map(|id| common.with_id(id)));
            for agent in &mut agents {
                agent.tokens.extend(nodes.text(task_tokens));
            }
            assert_eq!(nodes.send(&agents), TOOL_TOKENS, "{system_tokens} + {task_tokens} tokens, breakpoints: {has_breakpoints}");
        }
    }
}

#[test]
fn sub_agents_that_start_together_compute_their_prefix_once() {
    each_node(&[Role::Aggregated, Role::Prefill], start_sub_agents);
}

#[test]
fn sub_agents_that_wait_for_a_row_compute_their_prefix_once() {
    for by_layer in MODELS {
        start_sub_agents(Nodes::new(&by_layer, Role::Aggregated, 1));
    }
}

#[test]
fn a_parent_without_breakpoints_hits_after_a_fork_that_outlasts_the_rest_of_the_pool() {
    each_node(&[Role::Aggregated], |mut nodes| {
        let mut parent = Chat::default().with_id(PARENT);
        nodes.turns(&mut parent, 3);
        let mut fork = parent.with_id(2);
        for _ in 0..6 {
            assert_eq!(nodes.turn(&mut fork), 0);
            nodes.send_unrelated(8);
        }
        assert_eq!(nodes.turn(&mut parent), 0);
    });
}

#[test]
fn nested_forks_and_a_late_fork_hit() {
    each_node(&[Role::Aggregated, Role::Prefill], |mut nodes| {
        let mut chats = vec![nodes.parent(PARENT)];
        let mut late = chats[0].with_id(9);
        for depth in 0..3 {
            let mut fork = chats[depth].with_id(10 + depth as u64);
            assert_eq!(nodes.turns(&mut fork, 3), 0);
            chats.push(fork);
        }
        for chat in chats.iter_mut().rev() {
            assert_eq!(nodes.turns(chat, 3), 0);
        }
        assert_eq!(nodes.turn(&mut late), 0);
    });
}

#[test]
fn a_parent_hits_on_a_node_that_has_seen_only_its_fork() {
    each_node(&[Role::Aggregated, Role::Prefill], |mut nodes| {
        let mut parent = Chat { tokens: nodes.text(160), ..Chat::default() }.with_id(PARENT);
        let chain = Chain::new(TenantKey([0; 32]), &config(1).fingerprint, &[]);
        let mut fork = parent.with_id(2);
        fork.session.root = block_names(&chain, &parent.tokens, BLOCK).last().copied();
        nodes.turns(&mut fork, 4);
        assert_eq!(nodes.turn(&mut parent), 0);
    });
}

#[test]
fn forks_without_ids_of_their_own_are_recognised_when_they_run_side_by_side() {
    each_node(&[Role::Aggregated, Role::Prefill], |mut nodes| {
        for id in [0, PARENT] {
            let mut parent = nodes.parent(id);
            let mut forks = [parent.clone(), parent.clone()];
            for turn in 0..8 {
                assert_eq!(nodes.turn(&mut forks[turn % 2]), 0);
            }
            assert_eq!(nodes.turn(&mut parent), 0);
        }
    });
}

#[test]
fn an_edit_is_no_fork_and_a_claim_expires() {
    each_node(&[Role::Aggregated], |mut nodes| {
        let edited = nodes.parent(PARENT);
        nodes.turn(&mut edited.clone());
        nodes.turns(&mut edited.clone(), 4);
        assert!(!nodes.resumes(&edited));
        for (pause_minutes, is_kept) in [(50, true), (70, false)] {
            let parent = nodes.parent(PARENT);
            let mut fork = parent.with_id(2);
            nodes.turns(&mut fork, 2);
            nodes.hybrid.now = nodes.hybrid.now.after(pause_minutes * 60_000_000);
            nodes.turns(&mut fork, 2);
            assert_eq!(nodes.resumes(&parent), is_kept);
        }
    });
}

#[test]
fn a_new_session_id_in_each_turn_keeps_only_four_earlier_turns() {
    each_node(&[Role::Aggregated], |mut nodes| {
        let mut turns = vec![nodes.parent(PARENT)];
        for turn in 0..10 {
            let mut next = turns[turn].with_id(10 + turn as u64);
            assert_eq!(nodes.turn(&mut next), 0);
            turns.push(next);
        }
        let kept = Vec::from_iter((0..turns.len()).filter(|turn| nodes.resumes(&turns[*turn])));
        assert_eq!(kept, [6, 7, 8, 9, 10]);
    });
}

#[test]
fn one_tenants_forks_do_not_push_out_the_history_of_another() {
    each_node(&[Role::Prefill], |mut nodes| {
        let victim = Chat { tokens: nodes.text(200), tenant: 1, ..Chat::default() };
        nodes.send_to_hybrid(std::slice::from_ref(&victim));
        // With all their windows, these 480 blocks are more than the pool.
        for _ in 0..60 {
            let mut chat = Chat::default();
            for id in 1..=4 {
                chat.tokens.extend(nodes.text(2 * BLOCK));
                nodes.send_to_hybrid(&[chat.with_id(id)]);
            }
        }
        assert!(nodes.resumes(&victim));
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_parent_hits_after_its_forks() {
        each_node(&[Role::Aggregated, Role::Prefill, Role::Decode], |mut nodes| {
            let role = nodes.role;
            for (parent_id, forks) in [(PARENT, 1), (PARENT, 6), (0, 1)] {
                nodes.role = role;
                let mut parent = nodes.parent(parent_id);
                for fork in 0..forks {
                    assert_eq!(nodes.turns(&mut parent.with_id(10 + fork), 4), 0, "fork {fork}");
                }
                if role == Role::Decode {
                    nodes.role = Role::Aggregated;
                }
                assert_eq!(nodes.turn(&mut parent), 0, "{forks} forks of session {parent_id}");
            }
        });
    }
}
