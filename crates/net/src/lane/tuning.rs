//! Fits a data connection to its path while it runs: windows to the bandwidth-delay product, and the packet size to the loss.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use millrace_types::limits::CREDIT_MAX;
use parking_lot::Mutex;
use quinn::{ConnectionStats, VarInt};

use super::sizing::{Observation, Sizer};
use crate::congestion::LossCounts;
use crate::transport::{KV_SEND_WINDOW, RECEIVE_WINDOW};

pub(super) const INTERVAL: Duration = Duration::from_millis(125);
/// Round trips that the send window covers. A lost packet holds its stream for about three, and the rest lets the rate grow.
const ROUND_TRIPS: f64 = 4.0;
/// The largest send window. Its bytes are lent from the KV pool, so it costs no memory.
const SEND_WINDOW_MAX: u64 = CREDIT_MAX;
/// What the receive windows of a process may grow by together. Credit cannot be taken back, so a share returns when its connection ends.
const RECEIVE_GROWTH_MAX: u64 = 1 << 30;

/// The part of [`RECEIVE_GROWTH_MAX`] that is in use.
#[derive(Debug, Default)]
pub(super) struct Budget(AtomicU64);

impl Budget {
    /// Takes up to `bytes`.
    fn take(&self, bytes: u64) -> u64 {
        let granted = |used: u64| bytes.min(RECEIVE_GROWTH_MAX - used);
        self.0.try_update(Relaxed, Relaxed, |used| Some(used + granted(used))).map_or(0, granted)
    }
}

/// The state for one connection. Windows only grow.
pub(super) struct Tuner {
    sizer: Option<Arc<Mutex<Sizer>>>,
    budget: Arc<Budget>,
    pub(super) send_window: u64,
    pub(super) receive_window: u64,
    last: (Instant, ConnectionStats, LossCounts),
}

impl Tuner {
    pub(super) fn new(now: Instant, sizer: Option<Arc<Mutex<Sizer>>>, budget: Arc<Budget>) -> Self {
        let last = (now, ConnectionStats::default(), LossCounts::default());
        Self { sizer, budget, send_window: KV_SEND_WINDOW, receive_window: RECEIVE_WINDOW.into(), last }
    }

    /// Takes the connection's totals. True if a window has grown.
    pub(super) fn update(&mut self, now: Instant, stats: ConnectionStats, counts: LossCounts, min_rtt: Duration) -> bool {
        let (then, before, counted) = std::mem::replace(&mut self.last, (now, stats, counts));
        if let Some(sizer) = &self.sizer {
            sizer.lock().observe(Observation {
                counts: LossCounts { datagrams: counts.datagrams - counted.datagrams, losses: counts.losses - counted.losses },
                lost_packets: stats.path.lost_packets - before.path.lost_packets,
                packet_bytes: stats.path.current_mtu.into(),
                window_bytes: stats.path.cwnd,
                black_hole: stats.path.black_holes_detected > before.path.black_holes_detected,
            });
        }
        let round_trips = now.saturating_duration_since(then).max(min_rtt).div_duration_f64(min_rtt);
        let wanted = |bytes: u64| ((ROUND_TRIPS * bytes as f64 / round_trips) as u64).min(SEND_WINDOW_MAX);
        let send_growth = wanted(stats.udp_tx.bytes - before.udp_tx.bytes).saturating_sub(self.send_window);
        // Twice the sender's, since credit comes in steps and a round trip late.
        let receive_growth = (2 * wanted(stats.udp_rx.bytes - before.udp_rx.bytes)).saturating_sub(self.receive_window);
        let receive_growth = self.budget.take(receive_growth);
        self.send_window += send_growth;
        self.receive_window += receive_growth;
        send_growth + receive_growth > 0
    }

    /// Runs until the connection ends, and raises `window_bytes` to its send window.
    pub(super) async fn run(mut self, quic: quinn::Connection, window_bytes: Arc<AtomicU64>) {
        while tokio::time::timeout(INTERVAL, quic.closed()).await.is_err() {
            if self.update(Instant::now(), quic.stats(), LossCounts::of(quic.congestion_state()), quic.min_rtt()) {
                quic.set_send_window(self.send_window);
                quic.set_receive_window(VarInt::from_u32(self.receive_window as u32));
                window_bytes.fetch_max(self.send_window, Relaxed);
            }
        }
    }
}

impl Drop for Tuner {
    fn drop(&mut self) {
        self.budget.0.fetch_sub(self.receive_window - u64::from(RECEIVE_WINDOW), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection that has sent and received `bytes` in a second.
    fn after(bytes: u64, rtt: Duration, budget: &Arc<Budget>) -> Tuner {
        let (now, mut stats) = (Instant::now(), ConnectionStats::default());
        let mut tuner = Tuner::new(now, None, Arc::clone(budget));
        (stats.udp_tx.bytes, stats.udp_rx.bytes) = (bytes, bytes);
        tuner.update(now + Duration::from_secs(1), stats, LossCounts::default(), rtt);
        tuner
    }

    #[test]
    fn windows_follow_the_bandwidth_delay_product_within_a_bound_for_the_process() {
        let (budget, long) = (Arc::default(), Duration::from_micros(31_250));
        let windows = |tuner: Tuner| [tuner.send_window, tuner.receive_window].map(|bytes| bytes >> 20);
        assert_eq!(windows(after(4 << 30, Duration::from_micros(200), &budget)), [8, 16]);
        assert_eq!(windows(after(4 << 30, Duration::ZERO, &budget)), [8, 16]);
        assert_eq!(windows(after(256 << 20, long, &budget)), [32, 64]);
        let many: Vec<_> = (0..20).map(|_| after(4 << 30, long, &budget)).collect();
        assert_eq!(many.iter().map(|tuner| tuner.receive_window - u64::from(RECEIVE_WINDOW)).sum::<u64>(), RECEIVE_GROWTH_MAX);
        drop(many);
        assert_eq!(windows(after(4 << 30, long, &budget)), [64, 128]);
    }
}
