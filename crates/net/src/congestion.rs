//! Congestion control of data connections: quinn's Cubic, which on a long path hears only of the losses that mean congestion.
//!
//! A loss means congestion if a queue has built up, if a router marked a packet, or if losses are frequent. TCP Veno tells losses
//! apart in the same way. quinn's BBR is not used because its rate estimate never falls and it does not pace by it.
//! On a short path Cubic recovers within milliseconds and queues are too short to see, so it hears of every loss.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Controller, ControllerFactory, Cubic, CubicConfig};
use quinn_proto::RttEstimator;

use crate::transport::FIRST_WINDOW;

/// The shortest round trip of a long path.
pub(crate) const LONG_RTT: Duration = Duration::from_millis(4);
/// The first window of a long path, whose rate may be far below a local network's.
const LONG_FIRST_WINDOW: u64 = 64 << 10;
/// A full datagram at MTU 1500. On a long path Cubic counts in these, as TCP does; in whole packets it would grow faster.
const SEGMENT_BYTES: u16 = 1472;
/// The least window of a long path. With fewer packets in flight, only a timeout finds a loss.
const PACKETS_MIN: u64 = 6;
/// A share of lost bytes that means congestion even without a queue, as at a policer. Packet sizes keep random loss below it.
const LOSS_MAX: f64 = 0.05;
/// That share is taken over about so many packets.
const LOSS_PACKETS: f64 = 512.0;
/// Loss that goes on at a window of so few packets would be less with smaller ones.
const SMALL_WINDOW_PACKETS: u64 = 16;
/// A queue within the round trip divided by this of its maximum counts as full.
const FULL_MARGIN_DIVISOR: u32 = 10;
/// Round trips from a loss at a full queue to backing off. A large packet is lost sooner than other flows' small ones. If this flow
/// backed off at once, the queue would drain before they lost any, and only this flow would yield.
const BACK_OFF_RTTS: u32 = 2;
/// A full queue within so many round trips of backing off means that the window is still too large, so there is no wait.
const SETTLE_RTTS: u32 = 8;

/// Makes a [`LossTolerant`] for each connection.
pub(crate) struct Factory;

impl ControllerFactory for Factory {
    fn build(self: Arc<Self>, now: Instant, mtu: u16) -> Box<dyn Controller> {
        Box::new(LossTolerant {
            cubic: cubic(now, FIRST_WINDOW, mtu),
            mtu,
            is_long: false,
            must_restart: false,
            restarted: None,
            has_backed_off: false,
            back_off_at: None,
            last_back_off: now,
            min_rtt: Duration::ZERO,
            recent: RecentMin { since: now, least: [Duration::MAX; 2] },
            queue: Duration::ZERO,
            standing_queue: Duration::ZERO,
            queue_max: Duration::ZERO,
            loss: 0.0,
            counts: LossCounts::default(),
        })
    }
}

/// What the packet size is chosen by.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LossCounts {
    /// Acknowledged datagrams, as at MTU 1500.
    pub datagrams: u64,
    /// Loss events that backing off does not end.
    pub losses: u64,
}

impl LossCounts {
    /// The totals of a connection's controller; zeros for one that [`Factory`] has not made.
    pub(crate) fn of(controller: Box<dyn Controller>) -> Self {
        controller.into_any().downcast::<LossTolerant>().map(|own| own.counts).unwrap_or_default()
    }
}

#[derive(Clone)]
struct LossTolerant {
    cubic: Cubic,
    mtu: u16,
    is_long: bool,
    /// The packet size has fallen. Losses of the larger packets say nothing about congestion, so Cubic starts again.
    must_restart: bool,
    restarted: Option<Instant>,
    /// Slow start is over.
    has_backed_off: bool,
    back_off_at: Option<Instant>,
    last_back_off: Instant,
    min_rtt: Duration,
    recent: RecentMin,
    /// The delay beyond `min_rtt` that has lasted for a round trip.
    standing_queue: Duration,
    /// The smoothed delay beyond `min_rtt`: now, and the most so far.
    queue: Duration,
    queue_max: Duration,
    /// The recent share of lost packets.
    loss: f64,
    counts: LossCounts,
}

/// The least delay of the last one or two round trips. A burst or a host's pause does not raise it, as it does the smoothed one.
#[derive(Clone)]
struct RecentMin {
    since: Instant,
    /// Of the period before `since`, and of this one.
    least: [Duration; 2],
}

impl RecentMin {
    fn add(&mut self, now: Instant, sent: Instant) -> Duration {
        if sent >= self.since {
            (self.since, self.least) = (now, [self.least[1], Duration::MAX]);
        }
        self.least[1] = self.least[1].min(now.saturating_duration_since(sent));
        self.least[0].min(self.least[1])
    }
}

fn cubic(now: Instant, window: u64, mtu: u16) -> Cubic {
    let mut config = CubicConfig::default();
    config.initial_window(window);
    Cubic::new(Arc::new(config), now, mtu)
}

impl LossTolerant {
    /// Cubic keeps 0.7 of its window, so backing off from half a round trip leaves the link full. A buffer that has never held that
    /// much counts as full near its own maximum, once slow start has tried to fill it.
    fn full_queue(&self) -> Duration {
        let deep = self.min_rtt / 2;
        // Our own bursts overflow a shallow buffer before the smoothed delay has come within a quarter of its maximum.
        let near_max = (self.queue_max * 3 / 4).min(self.queue_max.saturating_sub(self.min_rtt / FULL_MARGIN_DIVISOR));
        if self.has_backed_off { near_max.clamp(self.min_rtt / 16, deep) } else { deep }
    }

    /// A full queue varies by some bursts, so its least delay may be an eighth of a round trip lower.
    fn has_queue(&self) -> bool {
        !self.is_long || self.queue.min(self.standing_queue + self.min_rtt / 8) >= self.full_queue()
    }

    fn restart(&mut self, now: Instant) {
        self.cubic = if self.is_long { cubic(now, LONG_FIRST_WINDOW, SEGMENT_BYTES) } else { cubic(now, FIRST_WINDOW, self.mtu) };
        (self.must_restart, self.restarted, self.has_backed_off, self.loss) = (false, Some(now), false, 0.0);
        self.back_off_at = None;
    }

    fn back_off(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        (self.has_backed_off, self.back_off_at) = (true, None);
        if sent > self.last_back_off {
            self.last_back_off = now;
        }
        self.cubic.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }
}

impl Controller for LossTolerant {
    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        // The estimator has only its initial guess at the first acknowledgement.
        let min_rtt = rtt.min().min(now.saturating_duration_since(sent));
        (self.min_rtt, self.queue) = (min_rtt, rtt.get().saturating_sub(rtt.min()));
        self.standing_queue = self.recent.add(now, sent).saturating_sub(min_rtt);
        self.queue_max = self.queue_max.max(self.queue);
        if self.must_restart || self.is_long != (min_rtt >= LONG_RTT) {
            self.is_long = min_rtt >= LONG_RTT;
            self.restart(now);
        }
        if self.back_off_at.is_some_and(|due| due <= now) {
            self.back_off(now, now, false, 0);
        }
        let segments = bytes.div_ceil(SEGMENT_BYTES.into()).max(1);
        self.counts.datagrams += segments;
        self.loss *= 1.0 - 1.0 / LOSS_PACKETS;
        let parts = if self.is_long { segments } else { 1 };
        (0..parts).for_each(|_| self.cubic.on_ack(now, sent, bytes / parts, app_limited, rtt));
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        if self.must_restart || self.restarted.is_some_and(|restarted| sent < restarted) {
            return;
        }
        let (is_marked, mtu) = (lost_bytes == 0, u64::from(self.mtu));
        self.loss = (self.loss + lost_bytes.div_ceil(mtu) as f64 / LOSS_PACKETS).min(2.0 * LOSS_MAX);
        let is_random = self.is_long && self.queue < if self.has_backed_off { self.full_queue() } else { self.min_rtt / 16 };
        self.counts.losses += u64::from(!is_marked && (is_random || self.window() <= SMALL_WINDOW_PACKETS * mtu));
        let may_wait = self.is_long && self.has_backed_off && now >= self.last_back_off + self.min_rtt * SETTLE_RTTS;
        if is_marked || is_persistent || self.loss > LOSS_MAX || (self.has_queue() && !may_wait) {
            self.back_off(now, sent, is_persistent, lost_bytes);
        } else if self.has_queue() && sent > self.last_back_off {
            self.back_off_at.get_or_insert(now + self.min_rtt * BACK_OFF_RTTS);
        }
    }

    fn on_mtu_update(&mut self, mtu: u16) {
        self.must_restart |= self.is_long && mtu < self.mtu;
        self.mtu = mtu;
        if !self.is_long {
            self.cubic.on_mtu_update(mtu);
        }
    }

    fn window(&self) -> u64 {
        self.cubic.window().max(if self.is_long { PACKETS_MIN * u64::from(self.mtu) } else { 0 })
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        FIRST_WINDOW
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
