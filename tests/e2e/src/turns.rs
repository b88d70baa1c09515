//! Which tests may run side by side.
//!
//! Most clusters wait for elections, timeouts and leases, so several share the machine. A test that depends on timing runs [`alone`].
//! A turn belongs to the test's thread: while the test holds one, the clusters that it starts use the same.
//!
//! Other test executables may run at the same time. Their runner holds a shared `flock` on the file that `MILLRACE_TEST_LOCK` names,
//! and a test that runs alone holds an exclusive one.

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Instant;

use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit, watch};

/// Clusters with tiny models or the mock engine that run at once.
const SHARED_MAX: usize = 3;

static SHARED: Semaphore = Semaphore::const_new(SHARED_MAX);
/// Beside those, one test may keep the cores busy.
static BUSY: Semaphore = Semaphore::const_new(1);
/// Held by the test that runs alone.
static EXCLUSIVE: Mutex<()> = Mutex::const_new(());
/// Has one receiver for each test that shares the machine or waits to.
static SHARERS: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);

thread_local! {
    static OWN: RefCell<Weak<Held>> = const { RefCell::new(Weak::new()) };
}

/// Permission to run servers, until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Turn {
    _held: Arc<Held>,
}

#[derive(Debug)]
struct Held {
    place: Place,
    since: Instant,
    test: std::thread::Thread,
}

/// Prints how long the test held it, because the harness's own times include the wait for a turn.
impl Drop for Held {
    fn drop(&mut self) {
        let Some(test) = self.test.name() else { return };
        let how = if matches!(self.place, Place::Alone { .. }) { "alone" } else { "shared" };
        // Unlike `eprintln!`, this is not captured.
        let line = format!("turn of {test}: {:.1} s, {how}\n", self.since.elapsed().as_secs_f64());
        _ = std::io::stderr().write_all(line.as_bytes());
    }
}

#[derive(Debug)]
enum Place {
    Shared { _slot: SemaphorePermit<'static>, _counted: watch::Receiver<()> },
    Alone { _guard: MutexGuard<'static, ()>, _lock: Option<File> },
}

/// Waits for a place beside other tests.
pub async fn shared() -> Turn {
    share(&SHARED).await
}

/// Waits for a place for a test that keeps every core busy.
pub async fn busy() -> Turn {
    share(&BUSY).await
}

/// Waits until no other test runs servers, and no other process holds `MILLRACE_TEST_LOCK`.
///
/// # Panics
/// When this test already has a turn.
pub async fn alone() -> Turn {
    alone_under(std::env::var_os("MILLRACE_TEST_LOCK").filter(|path| !path.is_empty()).map(PathBuf::from)).await
}

async fn alone_under(lock: Option<PathBuf>) -> Turn {
    assert!(own().is_none(), "call `alone` before starting a cluster");
    let (_guard, _lock) = exclusive(lock).await;
    keep(Place::Alone { _guard, _lock })
}

/// Tests that share go first, also while this one waits for the file. Otherwise the machine would empty before each test that runs alone.
pub(crate) async fn exclusive(path: Option<PathBuf>) -> (MutexGuard<'static, ()>, Option<File>) {
    loop {
        SHARERS.closed().await;
        let file = match path.clone() {
            Some(path) => Some(lock(path).await),
            None => None,
        };
        let guard = EXCLUSIVE.lock().await;
        if SHARERS.is_closed() {
            return (guard, file);
        }
    }
}

async fn lock(path: PathBuf) -> File {
    let wait = move || {
        let locked = File::options().create(true).append(true).open(&path).and_then(|file| file.lock().map(|()| file));
        locked.unwrap_or_else(|error| panic!("MILLRACE_TEST_LOCK={}: {error}", path.display()))
    };
    tokio::task::spawn_blocking(wait).await.expect("the file can be locked")
}

async fn share(slots: &'static Semaphore) -> Turn {
    if let Some(turn) = own() {
        return turn;
    }
    let _counted = SHARERS.subscribe();
    drop(EXCLUSIVE.lock().await);
    keep(Place::Shared { _slot: slots.acquire().await.expect("it is never closed"), _counted })
}

fn own() -> Option<Turn> {
    OWN.with_borrow(Weak::upgrade).map(|_held| Turn { _held })
}

fn keep(place: Place) -> Turn {
    let _held = Arc::new(Held { place, since: Instant::now(), test: std::thread::current() });
    OWN.set(Arc::downgrade(&_held));
    Turn { _held }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[tokio::test]
    async fn a_test_that_waits_for_the_file_holds_up_no_other_and_then_keeps_other_processes_out() {
        let runner = tempfile::NamedTempFile::new().expect("a file");
        runner.as_file().lock_shared().expect("it is free");
        let waiting = tokio::spawn(exclusive(Some(runner.path().into())));
        for _ in 0..20 {
            tokio::task::yield_now().await;
            drop(shared().await);
        }
        assert!(!waiting.is_finished());
        runner.as_file().unlock().expect("it was locked");
        let turn = waiting.await.expect("it gets its turn");
        assert!(runner.as_file().try_lock_shared().is_err());
        drop(turn);
        assert!(runner.as_file().try_lock_shared().is_ok());
    }

    #[test]
    fn limits_hold_and_a_test_reuses_its_turn() {
        // Tests that share, that are busy, and that run alone.
        let running = [0; 3].map(AtomicUsize::new);
        let test = async |kind: usize| {
            let _turn = match kind {
                0 => shared().await,
                1 => busy().await,
                // The runner may hold the file for this very process.
                _ => alone_under(None).await,
            };
            running[kind].fetch_add(1, SeqCst);
            drop(busy().await);
            std::thread::yield_now();
            let counts = running.each_ref().map(|count| count.load(SeqCst));
            assert!(matches!(counts, [0..=SHARED_MAX, 0..=1, 0] | [0, 0, 1]), "{counts:?}");
            running[kind].fetch_sub(1, SeqCst);
        };
        std::thread::scope(|scope| {
            for kind in [0, 1, 0, 2, 0].repeat(4) {
                let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
                scope.spawn(move || (0..50).for_each(|_| runtime.block_on(test(kind))));
            }
        });
    }
}
