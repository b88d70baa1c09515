//! Notices that the node's process has stood still, so that `millctl doctor` does not blame the network for the links that it lost.

use millrace_types::ids::Time;

/// The event loop wakes several times a second. A shorter pause closes no link.
const STALL_MIN_US: u64 = 1_000_000;
/// Gateways remember a failed KV transfer for a minute.
const MEMORY_US: u64 = 65_000_000;

#[derive(Debug, Default)]
pub(super) struct Stalls {
    last_turn: Option<Time>,
    last_stall: Option<Time>,
}

impl Stalls {
    /// The event loop has a turn. Returns whether it has stalled lately.
    pub(super) fn turn(&mut self, now: Time) -> bool {
        if self.last_turn.replace(now).is_some_and(|last| now.since(last) >= STALL_MIN_US) {
            self.last_stall = Some(now);
        }
        self.last_stall.is_some_and(|last| now.since(last) < MEMORY_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_stall_is_remembered_for_a_while() {
        let mut stalls = Stalls::default();
        assert_eq!([5_000_000, 5_250_000, 7_000_000].map(|us| stalls.turn(Time(us))), [false, false, true]);
        let later = (7_000_000..).step_by(250_000).find(|us| !stalls.turn(Time(*us)));
        assert_eq!(later, Some(7_000_000 + MEMORY_US));
    }
}
