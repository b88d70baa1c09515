//! Released requests that wait because their decode node has no space.
//!
//! While no node has space for one, the window is at its smallest, so later requests keep their fair order in the queue. Small ones still pass a large
//! one. Once that is overdue, its tenant's later requests wait until it has found space; other tenants' never do.

use std::time::{Duration, Instant};

use millrace_core::batch::OVERDUE_US;
use millrace_core::ids::RequestId;

use super::offers::ROUND_INTERVAL;
use super::{AccountId, FairQueue, Stage};
use crate::request::Room;

/// Waiting requests that are woken when the nodes' work changes. The others try again at their own checks.
const WOKEN_MAX: usize = 4;

impl FairQueue {
    /// Notes what a request's last try has found.
    pub fn note_room(&mut self, now: Instant, id: RequestId, room: Room) {
        let Some(entry) = self.entries.get(&id).filter(|entry| matches!(entry.stage, Stage::Released(_))) else { return };
        if room == Room::Found {
            self.end_wait_for_room(id);
            self.wake_without_room(now);
            return self.dispatch(now);
        }

        self.without_room.entry(entry.number).or_insert((id, now));
        if room == Room::PoolFull {
            self.flex_window.block(now, id);
            if !entry.tenant.is_flex {
                self.window.block(now, id);
            }
        }
    }

    /// Whether a tenant's requests must leave the free blocks to one of its own that has long waited for them.
    pub(super) fn saves_room(&self, now: Instant, tenant: &AccountId) -> bool {
        let is_overdue = |since: &Instant| now.saturating_duration_since(*since) >= Duration::from_micros(OVERDUE_US);
        self.without_room.values().any(|(id, since)| is_overdue(since) && self.entries[id].tenant == *tenant)
    }

    pub(super) fn end_wait_for_room(&mut self, id: RequestId) {
        self.window.unblock(id);
        self.flex_window.unblock(id);
        self.without_room.remove(&self.entries[&id].number);
    }

    /// The nodes' work has changed, so the oldest may fit now.
    pub(super) fn retry_without_room(&mut self, now: Instant) {
        if self.room_tried.is_none_or(|then| now >= then + ROUND_INTERVAL) {
            self.wake_without_room(now);
        }
    }

    fn wake_without_room(&mut self, now: Instant) {
        self.room_tried = Some(now);
        self.released.extend(self.without_room.values().take(WOKEN_MAX).map(|(id, _)| id));
    }
}
