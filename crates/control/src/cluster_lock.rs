//! The lock around a gateway's copy of the replicated state.

use millrace_cluster::cluster::Cluster;
use parking_lot::{RecursiveRwLock, RecursiveRwLockReadGuard, RecursiveRwLockWriteGuard, RwLock};

/// A lock that a reader can take again, and that still lets no stream of readers starve the Raft log's writer.
#[derive(Debug, Default)]
pub struct ClusterLock {
    cluster: RecursiveRwLock<Cluster>,
    /// A writer holds this while it waits, which stops new readers.
    gate: RwLock<()>,
}

impl ClusterLock {
    /// Waits for a waiting writer, so the caller must not hold the lock.
    pub fn read(&self) -> RecursiveRwLockReadGuard<'_, Cluster> {
        drop(self.gate.read());
        self.cluster.read()
    }

    /// For a function whose caller may hold a read lock.
    pub fn read_recursive(&self) -> RecursiveRwLockReadGuard<'_, Cluster> {
        self.cluster.read()
    }

    pub fn write(&self) -> RecursiveRwLockWriteGuard<'_, Cluster> {
        let _closed = self.gate.write();
        self.cluster.write()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn a_waiting_writer_stops_new_readers_but_not_one_that_holds_the_lock() {
        let (lock, has_written) = (ClusterLock::default(), AtomicBool::new(false));
        thread::scope(|scope| {
            let outer = lock.read();
            scope.spawn(|| {
                let _cluster = lock.write();
                has_written.store(true, Ordering::SeqCst);
            });
            while !lock.gate.is_locked_exclusive() {
                thread::yield_now();
            }

            let late_reader = scope.spawn(|| {
                let _cluster = lock.read();
                has_written.load(Ordering::SeqCst)
            });
            drop((lock.read_recursive(), outer));

            assert!(late_reader.join().unwrap());
        });
    }
}
