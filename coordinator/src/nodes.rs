//! The node table of `millrace-control`, with the channels that tasks wait on.

use std::ops::Deref;
use std::sync::Arc;

use millrace_control::nodes::Nodes as Table;
use tokio::sync::watch;

use crate::orders::Orders;

/// The nodes that this replica hears.
pub struct Nodes {
    pub(crate) table: Arc<Table>,
    changed: watch::Sender<u64>,
    /// Orders to their caches.
    pub orders: Orders,
}

impl Default for Nodes {
    fn default() -> Self {
        let changed = watch::Sender::new(0);
        let notify = changed.clone();
        let table = Arc::new(Table::new(move || notify.send_modify(|n| *n += 1)));
        Self { table, changed, orders: Orders::default() }
    }
}

impl Nodes {
    /// Counts the links that came and went: wakes those whose nodes may be lost.
    #[must_use]
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}

impl Deref for Nodes {
    type Target = Table;

    fn deref(&self) -> &Table {
        &self.table
    }
}
