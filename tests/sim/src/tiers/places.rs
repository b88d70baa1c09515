//! Worlds in which a model with sliding windows or recurrent states serves conversations from full pools. They check I22 for such
//! models: a request that resumes at a breakpoint or a mark that was announced hits within one block of it.
//!
//! Requests come one after the other, and no fault strikes, so nothing excuses a miss. Turns move between nodes and are
//! disaggregated. A request is told of a holder only if that has more blocks than its own node, because a router knows no more. With
//! storage, pools are flushed and nodes restart.

use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::NodeInput;
use millrace_scheduler::tier::Limits;
use millrace_types::ids::{BlockHash, TokenId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Assignment, Breakpoint, BreakpointKind, Frame, Hits, LogitsOptions, Options, Retain};

use super::net::End;
use super::replicas::Coordinators;
use super::{Event, HOSTS, World};
use crate::callers::Caller;
use crate::event::Host;
use crate::memory::{RESERVED_TOKENS, STATE};
use crate::plan::Plan;
use crate::random::Random;
use crate::storage::Storage;
use crate::world::Repeat;

const BLOCK_TOKENS: usize = 4;
/// With all their pages. A pool holds all conversations of a run, or about twice as many blocks without windows.
const POOL_BLOCKS: u32 = 600;
const CONVERSATIONS: usize = 2;
const REQUESTS_PER_CONVERSATION: usize = 14;
/// No request takes this long, and no mark expires in a run.
const HOUR_S: u32 = 3600;
const PREFILL_HOST: Host = 0;

/// What a run reached. The invariant says nothing unless runs get there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reached {
    /// Requests that resumed at the last question.
    pub questions: u64,
    /// Requests that resumed before the last message.
    pub edits: u64,
    /// Requests that resumed after the system prompt.
    pub chats: u64,
    /// Requests that resumed at the mark of an earlier turn.
    pub marks: u64,
    /// Requests whose prompt was computed on another node than their answer.
    pub disaggregated: u64,
    /// Restarts of all nodes.
    pub restarts: u64,
    /// Prompt tokens that were loaded.
    pub hits: Hits,
}

/// A prompt, and the lengths of its parts.
#[derive(Clone, Default)]
struct Chat {
    tokens: Vec<TokenId>,
    system: usize,
    question: usize,
    previous_turn: usize,
}

/// What the first token of a request reported.
struct Served {
    cached_tokens: usize,
    is_retained: bool,
}

struct Places {
    world: World,
    has_storage: bool,
    client: u64,
    /// The node that decoded the last turn.
    home: Host,
    /// The turns that were marked at their end, with their nodes.
    marked: Vec<(Chat, Host)>,
    reached: Reached,
}

/// Runs the world of a seed.
///
/// # Panics
/// When an invariant breaks.
#[must_use]
pub fn run(seed: u64) -> Reached {
    let _repeat = Repeat(format!("--places --seed {seed}"));
    let mut places = Places::new(seed);
    for host in 0..HOSTS.len() {
        places.world.start(host);
    }
    places.pass(3_000_000);
    places.flush_pools();
    let system = places.text((20, 60));
    for conversation in 0..CONVERSATIONS {
        places.converse(&system, conversation > 0);
    }
    Reached { hits: places.world.reached.hits, ..places.reached }
}

fn plan(seed: u64, random: &mut Random) -> Plan {
    let mut plan = Plan::draw(random);
    let block_tokens = BLOCK_TOKENS as u16;
    plan.model.layout =
        KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens, dtype: KvDtype::F32 };
    plan.window = Some(if seed.is_multiple_of(2) { STATE } else { random.pick(&[4, 7, 12]) });
    plan.slots = POOL_BLOCKS;
    plan.batch = BatchConfig {
        block_tokens,
        slots: POOL_BLOCKS,
        step_tokens_max: random.pick(&[30, 256]),
        prompt_step_us: 0,
        rows_max: 8,
        context_max: u32::MAX,
        headroom_blocks: 1,
        waiting_max: 64,
        fingerprint: plan.model.fingerprint(),
    };
    plan.vocab = 1_000;
    plan.layer_us = (40_000, 42_000);
    plan.delay_us = (50, 500);
    plan.task_us = (0, 100);
    plan.turn_us = (0, 150);
    plan
}

impl Places {
    /// Of three seeds, one has no storage, one has disks, and one has shared storage.
    fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let plan = plan(seed, &mut random);
        let mut storage = Storage::draw(&plan, 0..HOSTS.len(), &mut random);
        storage.fix_rates(20, 20);
        storage.pack(&plan);
        let config = &mut storage.config;
        let roomy = Limits::new(config.record_bytes << 20, None);
        config.disk = (seed % 3 == 1).then_some(roomy);
        config.shared = (seed % 3 == 2).then_some(roomy);
        config.use_runs(config.record_bytes, 0);
        config.use_shared_runs(config.record_bytes);
        config.write_delay_us = random.pick(&[0, 30_000_000]);
        config.index_share = None;
        let mut world = World::of_plan(plan, storage, Coordinators::new(1, None), random);
        world.hardware.layer_token_us = 1_000;
        world.hardware.unchecked_turns = 50;
        world.calm = true;
        Self { world, has_storage: !seed.is_multiple_of(3), client: 0, home: 1, marked: Vec::new(), reached: Reached::default() }
    }

    fn converse(&mut self, system: &[TokenId], is_known: bool) {
        let mut chat = Chat { tokens: system.to_vec(), system: system.len(), ..Chat::default() };
        self.turn(&mut chat, system.len(), true, is_known);
        self.reached.chats += u64::from(is_known);
        for _ in 0..REQUESTS_PER_CONVERSATION {
            self.disturb();
            match self.world.random.below(10) {
                // The template drops the tool loop since the last question.
                0 | 1 => {
                    let question = chat.question;
                    self.turn(&mut chat, question, true, true);
                    self.reached.questions += 1;
                }
                2 => {
                    let previous_turn = chat.previous_turn;
                    let is_question = chat.question > previous_turn;
                    self.turn(&mut chat, previous_turn, is_question, true);
                    self.reached.edits += 1;
                }
                3 | 4 => self.repeat_a_marked_turn(),
                _ => {
                    let end = chat.tokens.len();
                    self.turn(&mut chat, end, false, true);
                }
            }
        }
    }

    /// Adds a message after the first `shared` tokens of a chat, and sends that. `is_announced` if a breakpoint was there.
    fn turn(&mut self, chat: &mut Chat, shared: usize, is_question: bool, is_announced: bool) {
        chat.tokens.truncate(shared);
        chat.tokens.extend(self.text((10, 40)));
        chat.previous_turn = shared;
        if is_question {
            chat.question = chat.tokens.len();
        }
        if self.world.random.chance(300) {
            self.home = self.world.random.pick(&[1, 2]);
        }
        let is_disaggregated = self.world.random.chance(300);
        let is_marked = self.world.random.chance(300);
        let served = self.send_chat(chat, (if is_disaggregated { PREFILL_HOST } else { self.home }, self.home), is_marked);
        self.check_hit(&served, if is_announced { shared } else { 0 });
        self.reached.disaggregated += u64::from(is_disaggregated);
        if is_marked && served.is_retained {
            self.marked.push((chat.clone(), self.home));
        }
    }

    fn repeat_a_marked_turn(&mut self) {
        if self.marked.is_empty() {
            return;
        }
        let (chat, host) = self.marked[self.world.random.below(self.marked.len() as u64) as usize].clone();
        let served = self.send_chat(&chat, (host, host), false);
        self.check_hit(&served, chat.tokens.len());
        self.reached.marks += 1;
    }

    fn check_hit(&self, served: &Served, announced: usize) {
        let cached = served.cached_tokens;
        let is_near = cached / BLOCK_TOKENS + 1 >= announced / BLOCK_TOKENS;
        assert!(is_near, "I22: request {} resumes after {announced} announced tokens, and hits {cached}", self.client);
    }

    /// Evicts the windows that are not valuable. With storage it may evict everything, or restart the nodes.
    fn disturb(&mut self) {
        match self.world.random.below(12) {
            0 if self.has_storage => self.flush_pools(),
            1 if self.has_storage => {
                for host in 0..HOSTS.len() {
                    self.world.tell(host, NodeInput::Stop);
                }
                self.pass(10_000_000);
                self.reached.restarts += 1;
            }
            _ => self.fill_pools(10),
        }
    }

    fn flush_pools(&mut self) {
        for _ in 0..5 {
            self.fill_pools(u64::from(POOL_BLOCKS) / 2);
        }
    }

    /// Sends each node an unrelated prompt of so many blocks.
    fn fill_pools(&mut self, blocks: u64) {
        for host in 0..HOSTS.len() {
            let tokens = self.text((blocks * BLOCK_TOKENS as u64, blocks * BLOCK_TOKENS as u64 + 3));
            self.send(tokens, (host, host), Options::default());
        }
    }

    /// The template opens the answer with tokens that no later turn has.
    fn send_chat(&mut self, chat: &Chat, route: (Host, Host), is_marked: bool) -> Served {
        let end = chat.tokens.len();
        let mut places = [
            (BreakpointKind::System, chat.system),
            (BreakpointKind::Question, chat.question),
            (BreakpointKind::PreviousTurn, chat.previous_turn),
            (BreakpointKind::Opening, end),
        ];
        places.sort_by_key(|(_, tokens)| *tokens);
        let mut options = Options {
            breakpoints: places.into_iter().map(|(kind, tokens)| Breakpoint::new(kind, tokens as u32)).collect(),
            ..Default::default()
        };
        options.retain.extend(is_marked.then(|| Retain::new(end as u32, HOUR_S)));
        self.send([&chat.tokens[..], &[RESERVED_TOKENS; 9]].concat(), route, options)
    }

    /// Runs a request on a prefill host and a decode host, until it is answered and the KV index has heard of it.
    fn send(&mut self, tokens: Vec<TokenId>, (prefill, decode): (Host, Host), options: Options) -> Served {
        self.client += 1;
        while Caller::of_client(self.client).tenant != 0 || !Caller::of_client(self.client).salt.is_empty() {
            self.client += 1;
        }
        let answer_tokens = self.world.random.between((1, 9)) as u32;
        let mut ticket = self.world.ticket(self.client, tokens, answer_tokens, &LogitsOptions::default());
        ticket.budget_us = u64::from(HOUR_S) * 1_000_000;
        ticket.decode = self.world.source(decode).filter(|_| decode != prefill).map(|source| source.peer);
        let holder = self.holder(prefill, &self.world.names(&ticket));
        let mut assignment = Assignment::new(ticket);
        assignment.options = options;
        assignment.options.reads.holder = holder.and_then(|(host, blocks)| Some((self.world.source(host)?, blocks as u32)));
        self.world.say(prefill, Frame::Assignment(assignment));
        let served = self.await_answer();
        self.pass(300_000);
        served
    }

    fn await_answer(&mut self) -> Served {
        let until = self.world.now.after(60_000_000);
        let mut first = None;
        let mut is_finished = false;
        loop {
            assert!(self.world.now < until, "I3: request {} is not answered", self.client);
            if let Some((_, Event::Frame(_, End::Gateway(_), frame))) = self.world.queue.first_key_value()
                && let Frame::ScoredToken(scored) = &**frame
            {
                is_finished |= scored.token.finish.is_some();
                if let Some(stats) = &scored.token.prefill {
                    first =
                        Some(Served { cached_tokens: stats.cached_tokens as usize, is_retained: scored.retained_tokens.is_none() });
                }
            }
            self.world.step();
            if let Some(served) = first.take_if(|_| is_finished) {
                return served;
            }
        }
    }

    /// The other node that has most of a chain, if that is more than `host` has.
    fn holder(&self, host: Host, chain: &[BlockHash]) -> Option<(Host, usize)> {
        let held = |host: Host| {
            let blocks = self.world.hosts[host].node.as_ref().map(|node| node.machine.held_blocks()).unwrap_or_default();
            chain.partition_point(|block| blocks.contains(block))
        };
        let own = held(host);
        (0..HOSTS.len()).map(|other| (other, held(other))).filter(|(_, blocks)| *blocks > own).max_by_key(|(_, blocks)| *blocks)
    }

    fn pass(&mut self, us: u64) {
        let until = self.world.now.after(us);
        while self.world.now < until {
            self.world.step();
        }
    }

    fn text(&mut self, lengths: (u64, u64)) -> Vec<TokenId> {
        let ids = (u64::from(RESERVED_TOKENS) + 1, u64::from(self.world.plan.vocab) - 1);
        (0..self.world.random.between(lengths)).map(|_| self.world.random.between(ids) as TokenId).collect()
    }
}
