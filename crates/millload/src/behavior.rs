//! What clients do beyond sending a plan's prompts. `millload run` and the simulator share it, so that their results can be compared.

use crate::plan::Planned;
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
}

impl Behavior {
    /// For the released functions, which sent no session id and never retried.
    pub(crate) const RELEASED: Self = Self { retries: Retries::NONE, no_session_ids: true };

    /// The session that a request names to the server.
    #[must_use]
    pub const fn session_id(self, request: &Planned) -> Option<u32> {
        if self.no_session_ids { None } else { request.session }
    }
}
