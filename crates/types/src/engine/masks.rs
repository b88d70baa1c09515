//! Grammar work that runs outside the engine's step: compiling a grammar, and the token masks for a sequence's next positions.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::any::Any;
use core::panic::AssertUnwindSafe;

use crate::identity::Owner;
use crate::ids::{AttemptId, TokenId};
use crate::message::Options;

/// Fills in [`MaskJob::masks`]. It may block for seconds, and is called from several threads beside the engine's.
pub type Masker = Arc<dyn Fn(&mut MaskJob) + Send + Sync>;

/// The tokens that a grammar allows at one position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TokenMask {
    /// The grammar has ended, and the sequence ignores end tokens.
    Any,
    /// Bit `t % 32` of word `t / 32` is set if token `t` is allowed.
    Only(Arc<[u32]>),
}

/// The masks of a step that was planned without them. A row that has none here samples any token.
pub type LateMasks = Vec<(AttemptId, TokenMask)>;

/// One sequence's grammar work before one step. The scheduler hands it out, and gets it back with its results.
#[derive(Debug)]
pub struct MaskJob {
    /// Whose it is.
    pub attempt: AttemptId,
    /// Its tenant. Tenants take turns.
    pub owner: Owner,
    /// Holds the grammar. It is gone once the sequence has ended, and the job can then be dropped.
    pub options: Weak<Options>,
    /// Output tokens since the sequence's last job on this node; all of them the first time.
    pub tokens: Vec<TokenId>,
    /// The draft that may follow them. The masker may leave any end of it without masks.
    pub draft: Vec<TokenId>,
    /// It is expected to take long, so it must not queue before jobs that are not.
    pub is_slow: bool,
    /// The masker's place in the grammar, as the sequence's last job left it.
    pub state: AssertUnwindSafe<Option<Box<dyn Any + Send + Sync>>>,
    /// Result: the mask for the next token, and one after each leading token of `draft`.
    pub masks: Result<Vec<TokenMask>, MaskError>,
    /// Result: the CPU time that the masks took.
    pub cpu_us: u64,
}

/// Why a grammar cannot go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MaskError {
    /// For the client.
    pub message: String,
    /// The node lacks memory, which is no fault of the grammar.
    pub is_shortage: bool,
}

impl From<String> for MaskError {
    fn from(message: String) -> Self {
        Self { message, is_shortage: false }
    }
}

impl From<&str> for MaskError {
    fn from(message: &str) -> Self {
        String::from(message).into()
    }
}

impl MaskJob {
    /// Whether the masks of a sequence with so many output tokens may have taken `spent_us` of CPU time on one node.
    ///
    /// # Errors
    /// The message for the client.
    pub fn check_budget(spent_us: u64, output_tokens: u64) -> Result<(), String> {
        const BUDGET_MS: u64 = 2_000;
        const PER_TOKEN_MS: u64 = 50;
        if spent_us <= 1_000 * (BUDGET_MS + PER_TOKEN_MS * output_tokens) {
            return Ok(());
        }
        let spent_ms = spent_us / 1_000;
        Err(alloc::format!(
            "the grammar is too expensive: its token masks took {spent_ms} ms of CPU time for {output_tokens} tokens, and the limit \
             is {BUDGET_MS} ms plus {PER_TOKEN_MS} ms per token. Ambiguous rules are the usual cause"
        ))
    }

    /// The first job of a sequence that has no output yet.
    #[must_use]
    pub fn new(attempt: AttemptId, owner: Owner, options: &Arc<Options>) -> Self {
        Self {
            attempt,
            owner,
            options: Arc::downgrade(options),
            tokens: Vec::new(),
            draft: Vec::new(),
            is_slow: false,
            state: AssertUnwindSafe(None),
            masks: Ok(Vec::new()),
            cpu_us: 0,
        }
    }
}
