//! Orders to nodes that wait for their answers.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// Orders in flight. A further one gets no answer.
pub(super) const ORDERS_MAX: usize = 4096;

/// The orders of one kind that are in flight.
pub(super) struct Awaited<T>(Mutex<Table<T>>);

struct Table<T> {
    last_id: u64,
    /// By node and id, so that no node can answer for another.
    waiting: HashMap<(String, u64), oneshot::Sender<T>>,
}

/// Forgets an order when its query ends, however it does.
struct Entry<'a, T> {
    awaited: &'a Awaited<T>,
    key: (String, u64),
}

impl<T> Drop for Entry<'_, T> {
    fn drop(&mut self) {
        self.awaited.0.lock().waiting.remove(&self.key);
    }
}

impl<T> Default for Awaited<T> {
    fn default() -> Self {
        Self(Mutex::new(Table { last_id: 0, waiting: HashMap::new() }))
    }
}

impl<T> Awaited<T> {
    /// The answer of `node`, if it comes within `wait`. `send` gets the order's id, and returns whether it has sent the order.
    pub(super) async fn ask(&self, node: &str, wait: Duration, send: impl FnOnce(u64) -> bool) -> Option<T> {
        let (sender, answer) = oneshot::channel();
        let entry = {
            let mut table = self.0.lock();
            if table.waiting.len() >= ORDERS_MAX {
                return None;
            }
            table.last_id += 1;
            let key = (node.to_owned(), table.last_id);
            table.waiting.insert(key.clone(), sender);
            Entry { awaited: self, key }
        };

        if !send(entry.key.1) {
            return None;
        }
        timeout(wait, answer).await.ok()?.ok()
    }

    /// Takes an answer from the link of `node`. One that nobody waits for is dropped.
    pub(super) fn answered(&self, node: &str, id: u64, answer: T) {
        if let Some(waiting) = self.0.lock().waiting.remove(&(node.to_owned(), id)) {
            let _ = waiting.send(answer);
        }
    }
}
