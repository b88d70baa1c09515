//! What a backend does for async scheduling: passes that end on the device while the host goes on.

use super::Row;
use crate::ModelError;
use crate::sampler::Output;

/// What the rows of a launched pass have as their tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tokens {
    Given,
    /// Each has the index of the row whose sampled token it takes, in the launched pass before.
    Sampled,
}

/// Has at most two passes whose output has not been taken.
///
/// A pass's KV goes to the host in a *mirror*, which needs the locks of its pages. The next pass writes the same pages, so one mirror
/// runs at a time. A rank of several starts one only in [`Self::start_mirror`], because rank 0 takes the locks for it.
pub(crate) trait Launcher {
    /// The next pass, which the backend [can launch](super::Backend::can_launch), returns at once and without output.
    fn launch_next(&mut self, tokens: Tokens);

    /// Launches the sampler of the newest pass, before another is launched. `rows` are its own, now with their edits. Only the rank
    /// with the LM head samples.
    fn sample(&mut self, rows: &[Row]) -> Result<(), ModelError>;

    /// Waits for the tokens of the oldest pass. Its pages in host memory stay locked until [`Self::settle`].
    fn output(&mut self) -> Result<Output, ModelError>;

    /// Waits for the mirror that runs, if one does.
    fn land_mirror(&mut self) -> Result<(), ModelError>;

    /// Starts the mirror of the newest pass, unless it has started. That must happen before the next pass.
    fn start_mirror(&mut self) -> Result<(), ModelError>;

    /// Waits until the pages of the last output are written, and starts the next pass's mirror.
    fn settle(&mut self) -> Result<(), ModelError> {
        self.land_mirror()?;
        self.start_mirror()
    }
}
