//! The nice values of a node's threads, which matter where they share processors (`docs/design/scheduler.md`).
//!
//! Each step makes a thread's share of a contested processor 1.25 times as small. That also holds against unrelated processes.

/// Engines go just after links, lanes and gateways, which need little and which an engine waits for.
pub(super) const ENGINE: i32 = 1;
/// Work that no request waits for.
pub(super) const BACKGROUND: i32 = 10;

/// Makes this thread, and those that it starts, go after others.
pub(super) fn lower(steps: i32) {
    // The first data-parallel rank of a host starts the others from its engine, so they have an engine's priority already.
    let inherited = if std::env::var_os(millrace_options::DataRank::VARIABLE).is_some() { ENGINE } else { 0 };
    if let Err(error) = rustix::process::nice(steps - inherited) {
        tracing::warn!(%error, "cannot lower the priority of the engine's threads");
    }
}

/// What `work` gives, done by a thread whose priority is [`lower`], as is that of the threads that it starts.
///
/// # Errors
/// The system gives no thread.
pub(super) fn lowered<T: Send>(steps: i32, work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    let work = || {
        lower(steps);
        work()
    };
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("engine".into()).spawn_scoped(scope, work)?;
        thread.join().map_or_else(|panic| std::panic::resume_unwind(panic), Ok)
    })
}

#[cfg(test)]
mod tests {
    use rustix::process::nice;

    use super::*;

    #[test]
    fn only_the_thread_and_those_it_starts_go_later() {
        let here = || nice(0).unwrap();
        let before = here();
        for (steps, added) in [(ENGINE, 1), (BACKGROUND, 10)] {
            let (own, started) = lowered(steps, || (here(), std::thread::spawn(here).join().unwrap())).unwrap();
            let expected = (before + added).min(19);
            assert_eq!((own, started, here()), (expected, expected, before));
        }
    }
}
