//! What a plan pays for moving KV from one zone to another, and when it may. The gateway measures the links and applies the cap.
//!
//! ```text
//! xfer(p,d) = bytes / rate(zone p, zone d) + the link's backlog when p starts the prompt
//! fixed     = handover_us + ROUND_TRIPS * rtt(zone p, zone d)
//! ```

use std::sync::Arc;

use millrace_types::limits::term;

use super::Speed;

/// One for the reservation, and one for the last page and its receipt.
const ROUND_TRIPS: u64 = 2;

/// One direction between two zones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZoneLink {
    /// Its rate.
    pub bytes_per_s: u64,
    /// Its round trip.
    pub rtt_us: u64,
    /// KV that earlier placements have yet to move over it.
    pub queued_bytes: u64,
    /// It is over the operator's cap, or has just failed: no plan uses it.
    pub is_closed: bool,
}

/// Where a node is.
#[derive(Clone, Debug)]
pub struct Zone {
    index: usize,
    /// From here to each zone, by index.
    links: Option<Arc<[ZoneLink]>>,
    distance_us: u64,
}

impl Zone {
    /// In a cluster of one zone.
    pub(super) const ONLY: Self = Self { index: 0, links: None, distance_us: 0 };

    /// The zone of this index, with its links to all zones, for a node that is a round trip of `distance_us` from the gateway.
    #[must_use]
    pub const fn new(index: usize, links: Arc<[ZoneLink]>, distance_us: u64) -> Self {
        Self { index, links: Some(links), distance_us }
    }

    /// The link from here to `other`; `None` within a zone.
    #[must_use]
    pub fn link_to(&self, other: &Self) -> Option<&ZoneLink> {
        self.links.as_ref().filter(|_| self.index != other.index)?.get(other.index)
    }

    pub(super) const fn index(&self) -> usize {
        self.index
    }

    pub(super) fn distance_us(&self) -> u64 {
        term(self.distance_us)
    }

    pub(super) fn reaches(&self, other: &Self) -> bool {
        self.link_to(other).is_none_or(|link| !link.is_closed)
    }

    pub(super) fn has_closed_link(&self) -> bool {
        self.links.iter().flat_map(|links| links.iter()).any(|link| link.is_closed)
    }

    /// The speed of a node here when it sends to `other`.
    pub(super) fn speed_to(&self, other: &Self, speed: Speed) -> Speed {
        self.link_to(other).map_or(speed, |link| Speed {
            send_bytes_per_s: link.bytes_per_s,
            handover_us: term(speed.handover_us.saturating_add(link.rtt_us.saturating_mul(ROUND_TRIPS))),
            ..speed
        })
    }

    /// How long KV for `other` waits for the link, if it is ready after `ready_us`.
    pub(super) fn backlog_us(&self, other: &Self, ready_us: u64) -> u64 {
        let drain_us = |link: &ZoneLink| term(link.queued_bytes.saturating_mul(1_000_000) / link.bytes_per_s.max(1));
        self.link_to(other).map_or(0, drain_us).saturating_sub(ready_us)
    }
}
