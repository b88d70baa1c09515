//! The inputs and outputs of the scheduler.

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::engine::{AdapterJob, EngineError, ImageJob, LateMasks, MaskJob, StepInput, StepOutput};
use millrace_types::ids::{AttemptId, BlockHash, SlotRef, Time, TokenId};
use millrace_types::message::{
    AdapterDigest, Assignment, AttemptFailed, BlockOp, FailKind, ImageRequest, OpenTransfer, ScoredToken, Trial,
};

use crate::pool::PageOp;

/// What can happen to the scheduler.
#[derive(Debug)]
pub enum SchedulerInput {
    /// Compute the prompt here, then decode. If the ticket names a decode node, hold the blocks after the first token until
    /// [`Self::Cancel`] instead.
    Add(Assignment),
    /// The prompt's KV will arrive from another node: reserve all its blocks at once, with headroom. It waits for them in queue order,
    /// for [`ROOM_WAIT_MAX_US`](super::ROOM_WAIT_MAX_US) at most.
    Reserve(OpenTransfer),
    /// All KV of a reserved sequence is in and verified.
    Arrived {
        /// Which attempt.
        attempt: AttemptId,
        /// The answer's next token, already delivered by the node that computed the prompt.
        first_token: TokenId,
        /// Whether the answer ended with it: keep the blocks, decode nothing.
        finished: bool,
    },
    /// Plan a [`SchedulerOutput::Step`], unless the engine has all that it takes or nothing can be computed. May preempt.
    Schedule,
    /// The result of the oldest step in flight.
    Stepped(Result<StepOutput, EngineError>),
    /// A [`SchedulerOutput::Mask`] with its results.
    Masked(MaskJob),
    /// The answer to a [`SchedulerOutput::FetchImage`].
    ImagePiece(ImageRequest, Vec<u8>),
    /// A [`SchedulerOutput::Encode`] with its result.
    Encoded(ImageJob),
    /// The end of a [`SchedulerOutput::Adapter`].
    AdapterLoaded(AdapterDigest, Result<(), String>),
    /// Forget it: nobody wants it any more, or the sender is through with its blocks. Slots that the step in flight uses are freed after it.
    Cancel(AttemptId),
    /// The gateway has confirmed a [`Trial::Ready`].
    BeginTrial(AttemptId),
    /// The prefill node has sent the first token of a sequence that is received here.
    FirstToken(AttemptId),
    /// Time has passed: see [`Batch::deadline`](super::Batch::deadline).
    Tick,
}

/// What the scheduler wants done or known, in order.
#[derive(Debug)]
pub enum SchedulerOutput {
    /// Change which pages these blocks have. Only after [`Batch::with_windows`](super::Batch::with_windows).
    Pages(Vec<PageOp>),
    /// Compute this step, and answer with [`SchedulerInput::Stepped`].
    Step(StepInput),
    /// Do this beside the steps, and answer with [`SchedulerInput::Masked`]. Only after
    /// [`Batch::offload_masks`](super::Batch::offload_masks).
    Mask(MaskJob),
    /// Give these to the step that [awaits masks](StepInput::awaits_masks). Only after
    /// [`Batch::allow_late_masks`](super::Batch::allow_late_masks).
    StepMasks(LateMasks),
    /// Ask the attempt's gateway for this.
    FetchImage(ImageRequest),
    /// Do this beside the steps, and answer with [`SchedulerInput::Encoded`]. Only after
    /// [`Batch::encode_images`](super::Batch::encode_images).
    Encode(ImageJob),
    /// Do this beside the steps, and answer with [`SchedulerInput::AdapterLoaded`].
    Adapter(AdapterJob),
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
    /// An [`SchedulerInput::Add`] or [`SchedulerInput::Reserve`] that is not taken; nothing is kept of it.
    Refused {
        /// Which attempt.
        attempt: AttemptId,
        /// Why.
        kind: FailKind,
        /// For the log.
        detail: String,
    },
    /// A token of an answer. The node's name in its prefill statistics is left empty.
    Token(ScoredToken),
    /// A sequence ended without its last token. One whose decode node is elsewhere keeps its slots, which a sender may be reading,
    /// until [`SchedulerInput::Cancel`].
    Failed(AttemptFailed),
    /// Tell a suspect's gateway.
    Trial(AttemptId, Trial),
    /// A change of what the pool caches.
    Block(BlockOp),
}
