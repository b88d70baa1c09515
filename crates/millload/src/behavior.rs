//! What clients do beyond sending a plan's prompts. `millload run` and the simulator share it, so that their results can be compared.

use crate::kind::{Kind, answer_count};
use crate::plan::{Plan, Planned};
use crate::retry::Retries;

/// The flags that describe the clients.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Behavior {
    /// When they try again
    #[command(flatten)]
    pub retries: Retries,
    /// Send no session id with a session's turns, so that the server can recognise them only by their prefix
    #[arg(long)]
    no_session_ids: bool,
    /// Send no `cache_control` with the turns of the workload `coding-agents`
    #[arg(long)]
    no_cache_marks: bool,
}

/// The ids that a request sends.
#[derive(Clone, Copy, Debug)]
pub struct Ids {
    /// Its session. For a sub-agent, that is the parent's.
    pub session: u32,
    /// Its sub-agent, numbered by the place of the sub-agent's first request in the session.
    pub subagent: Option<u32>,
}

impl Behavior {
    /// The session that a request names to the server.
    #[must_use]
    pub const fn session_id(self, request: &Planned) -> Option<u32> {
        if self.no_session_ids { None } else { request.session }
    }

    /// The ids that a request of its kind sends, if any.
    #[must_use]
    pub fn ids(self, plan: &Plan, request: &Planned) -> Option<Ids> {
        let subagent = match Kind::of(plan, request) {
            Kind::Document => return None,
            Kind::Subagent => Some(request.turn.saturating_sub(answer_count(request) as u32)),
            _ => None,
        };
        Some(Ids { session: self.session_id(request)?, subagent })
    }

    /// Whether a request marks its system prompt and its last message for five minutes, as Claude Code does.
    #[must_use]
    pub fn marks(self, plan: &Plan, request: &Planned) -> bool {
        !self.no_cache_marks && matches!(Kind::of(plan, request), Kind::Main | Kind::Subagent | Kind::Compaction)
    }
}
