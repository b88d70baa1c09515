//! The drive loop's side of a data-parallel group: reads its state, and wakes the loop when that changes.

use std::sync::Arc;

use millrace_types::engine::RankGroup;
use tokio::sync::Notify;

/// The group of a node's engine, if it has one.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) ranks: Option<Arc<dyn RankGroup>>,
    changed: Arc<Notify>,
}

impl Group {
    pub(super) fn watch(ranks: Option<Arc<dyn RankGroup>>) -> Self {
        let changed = Arc::new(Notify::new());
        if let Some(ranks) = &ranks {
            let changed = changed.clone();
            ranks.watch(Box::new(move || changed.notify_one()));
        }
        Self { ranks, changed }
    }

    /// Never returns without a group.
    pub(super) async fn changed(&self) {
        self.changed.notified().await;
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ranks.as_ref().is_some_and(|ranks| ranks.state().has_ended)
    }

    /// The ranks that this process has started are killed when it exits, so they get time to close their connections.
    pub(super) async fn close(self) {
        if let Some(ranks) = self.ranks {
            _ = tokio::task::spawn_blocking(move || ranks.close()).await;
        }
    }
}
