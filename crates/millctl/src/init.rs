//! Lets a container stop a command that has no signal handlers yet, as during a download.
//!
//! The kernel gives process 1 only the signals that it handles, so `docker stop` would have to kill it.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result};
use millrace_net::shutdown::Shutdown;
use signal_hook::consts::{SIGINT, SIGTERM};

/// A shell reports the end by a signal as this plus the signal's number.
const SIGNALLED: i32 = 128;

static EXITS_AT_ONCE: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Makes SIGINT and SIGTERM end process 1 at once, as they end any other.
pub(crate) fn exit_at_signals() -> Result<()> {
    if std::process::id() != 1 {
        return Ok(());
    }
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register_conditional_shutdown(signal, SIGNALLED + signal, EXITS_AT_ONCE.clone())
            .context("signal handlers")?;
    }
    Ok(())
}

/// From now on the signals begin `shutdown` instead.
pub(crate) fn shut_down_at_signals(shutdown: &Shutdown) -> Result<()> {
    shutdown.on_signals().context("signal handlers")?;
    EXITS_AT_ONCE.store(false, SeqCst);
    Ok(())
}
