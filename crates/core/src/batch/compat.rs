//! The released interface of [`Batch`], over [`Batch::feed`] and its queue of outputs.
#![allow(deprecated)]

use alloc::string::String;
use alloc::vec::Vec;

use super::{Batch, SchedulerInput, SchedulerOutput};
use crate::engine::{EngineError, RowOptions, RowResult, Sampled, Step, StepOutput};
use crate::ids::{AttemptId, BlockHash, SlotRef, Time, TokenId};
use crate::message::{Assignment, AttemptFailed, BlockOp, FailKind, OpenTransfer, Options, ScoredToken, Scores, Ticket, TokenOut};
use crate::pool::PageOp;

/// What can happen to a batch.
#[derive(Debug)]
pub enum Input {
    /// Compute the prompt here; then decode here, or, if the ticket names a decode node, hold the blocks after the first token until [`Input::Cancel`].
    Add(Ticket),
    /// The prompt's KV will arrive from elsewhere: reserve every slot of it, and headroom, in one step. It waits for that room in its rank, for
    /// [`ROOM_WAIT_MAX_US`](super::ROOM_WAIT_MAX_US) at most: meanwhile its sender keeps its slots.
    Reserve(Ticket),
    /// All KV of a reserved sequence is in and verified.
    Arrived {
        /// Which attempt.
        attempt: AttemptId,
        /// The answer's next token, already delivered by the node that computed the prompt.
        first_token: TokenId,
        /// Whether the answer ended with it: keep the blocks, decode nothing.
        finished: bool,
    },
    /// The answer to the step in flight, as [`Engine::step`](crate::engine::Engine::step) gives it.
    Stepped(Result<Vec<Sampled>, EngineError>),
    /// Forget it: nobody wants it any more, or the sender is through with its blocks. Slots that the step in flight uses are freed after it.
    Cancel(AttemptId),
    /// Time has passed: see [`Batch::deadline`].
    Tick,
}

/// What a batch wants done or known.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The first step of a prompt whose answer is decoded elsewhere begins: now it needs room there. Asked for earlier, that room would
    /// stand empty while the prompt queues. Its cached blocks may be sent at once. Said once an attempt.
    Begun {
        /// Which attempt.
        attempt: AttemptId,
        /// Slot of each block of the ticket's tokens.
        table: Vec<SlotRef>,
        /// Name of each, the unfinished last one's included.
        names: Vec<BlockHash>,
        /// Leading blocks whose KV is in place.
        cached_blocks: u32,
        /// When its time is over.
        deadline: Time,
    },
    /// A sequence to be received has its slots.
    Reserved {
        /// Which attempt.
        attempt: AttemptId,
        /// Slot of each block of the ticket's tokens (the headroom is not shown).
        table: Vec<SlotRef>,
        /// Name of each, the unfinished last one's included.
        names: Vec<BlockHash>,
        /// Leading blocks whose KV is in place: not to be sent, not to be written.
        have_blocks: u32,
    },
    /// An [`Input::Add`] or [`Input::Reserve`] that is not taken; nothing is kept of it.
    Refused {
        /// Which attempt.
        attempt: AttemptId,
        /// Why.
        kind: FailKind,
        /// For the log.
        detail: String,
    },
    /// A token of an answer. The node's name in its prefill statistics is left empty.
    Token(TokenOut),
    /// A sequence ended without its last token. One whose decode node is elsewhere keeps its slots, which a sender may be reading,
    /// until [`Input::Cancel`].
    Failed(AttemptFailed),
    /// A change of what the pool caches.
    Block(BlockOp),
}

impl Batch {
    /// [`Self::feed`] for an [`Input`].
    pub fn handle(&mut self, now: Time, input: Input) {
        let input = match input {
            Input::Add(ticket) => return self.add(now, ticket, Options::default()),
            Input::Reserve(ticket) => return self.reserve(now, ticket, Options::default()),
            Input::Arrived { attempt, first_token, finished } => SchedulerInput::Arrived { attempt, first_token, finished },
            Input::Stepped(result) => SchedulerInput::Stepped(self.step_output(result)),
            Input::Cancel(attempt) => SchedulerInput::Cancel(attempt),
            Input::Tick => SchedulerInput::Tick,
        };
        self.feed(now, input);
    }

    /// The next output; to be drained after each [`Self::handle`] and [`Self::next_step`].
    pub fn poll(&mut self) -> Option<Output> {
        Some(match self.poll_queued()? {
            SchedulerOutput::Begun { attempt, table, names, cached_blocks, deadline } => {
                Output::Begun { attempt, table, names, cached_blocks, deadline }
            }
            SchedulerOutput::Reserved { attempt, table, names, have_blocks } => {
                Output::Reserved { attempt, table, names, have_blocks }
            }
            SchedulerOutput::Refused { attempt, kind, detail } => Output::Refused { attempt, kind, detail },
            SchedulerOutput::Token(ScoredToken { token, scores, .. }) => {
                self.released.scores.extend((!scores.is_empty()).then_some((token.attempt, token.index, scores)));
                Output::Token(token)
            }
            SchedulerOutput::Failed(failed) => Output::Failed(failed),
            SchedulerOutput::Block(op) => Output::Block(op),
            SchedulerOutput::Pages(_) | SchedulerOutput::Step(_) => unreachable!("these are not queued"),
            SchedulerOutput::Adapter(_) => unreachable!("the released interface has no adapters"),
            SchedulerOutput::FetchImage(_) | SchedulerOutput::Encode(_) => unreachable!("the released interface has no images"),
            SchedulerOutput::Trial(..) => unreachable!("the released interface has no suspects"),
            SchedulerOutput::Mask(_) | SchedulerOutput::StepMasks(_) => {
                unreachable!("the released interface leaves masks to the engine")
            }
        })
    }

    /// The next change of which pages a physical block has. Apply all before acting on an output or a step.
    pub fn poll_page_op(&mut self) -> Option<PageOp> {
        self.pool.poll_page_op()
    }

    /// The next step to compute; `None` while one is in flight or when there is nothing to do. Answered by [`Input::Stepped`].
    /// May preempt; so [`Self::poll`] is to be drained after it.
    pub fn next_step(&mut self, now: Time) -> Option<Step> {
        let (step, options) = self.schedule(now)?.into_released();
        self.released.options = options;
        Some(step)
    }

    /// [`Input::Add`] with options.
    pub fn add(&mut self, now: Time, ticket: Ticket, options: Options) {
        self.feed(now, SchedulerInput::Add { assignment: assignment(ticket, options), keep_windows: false });
    }

    /// [`Self::add`] for a prompt whose receiver needs every page: it keeps all its windows.
    pub fn add_whole(&mut self, now: Time, ticket: Ticket, options: Options) {
        self.feed(now, SchedulerInput::Add { assignment: assignment(ticket, options), keep_windows: true });
    }

    /// [`Input::Reserve`] with options.
    pub fn reserve(&mut self, now: Time, ticket: Ticket, options: Options) {
        self.reserve_window(now, ticket, options, 0);
    }

    /// [`Self::reserve`] for a transfer that has the pages of windowed layers from block `from` on.
    pub fn reserve_window(&mut self, now: Time, ticket: Ticket, options: Options, from: usize) {
        let mut open = OpenTransfer::new(assignment(ticket, options));
        open.window_from = from.try_into().unwrap_or(u32::MAX);
        self.feed(now, SchedulerInput::Reserve(open));
    }

    /// The options of the step in flight, in row order. Call it once for each step: it hands over each token only once.
    pub fn row_options(&mut self) -> Vec<RowOptions> {
        core::mem::take(&mut self.released.options)
    }

    /// Takes the engine's results for those options, before the step's [`Input::Stepped`].
    pub fn row_results(&mut self, results: Vec<RowResult>) {
        self.released.results.extend(results);
    }

    /// The scores that go with an [`Output::Token`] that was just polled.
    pub fn take_scores(&mut self, token: &TokenOut) -> Option<Scores> {
        let is_own = |(attempt, index, _): &mut (AttemptId, u32, Scores)| (*attempt, *index) == (token.attempt, token.index);
        self.released.scores.pop_front_if(is_own).map(|(.., scores)| scores)
    }

    /// Joins the tokens of the step in flight to what [`Self::row_results`] took.
    pub(crate) fn step_output(&mut self, result: Result<Vec<Sampled>, EngineError>) -> Result<StepOutput, EngineError> {
        self.released.options.clear();
        let results = core::mem::take(&mut self.released.results);
        let rows = self.flight.front().into_iter().flat_map(|step| &step.rows).flat_map(super::Flight::rows);
        StepOutput::from_released(rows, result?, results)
    }
}

fn assignment(ticket: Ticket, options: Options) -> Assignment {
    let mut assignment = Assignment::new(ticket);
    assignment.options = options;
    assignment
}
