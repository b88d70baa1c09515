//! One direction between two zones: its rate and delay from the nodes' reports, its backlog, and its use of the operator's cap.

use std::time::{Duration, Instant};

use crate::route::CostModel;
use crate::route::zones::ZoneLink;
use millrace_types::message::PathSample;

/// Bytes that say something about a rate.
const MEASURED_BYTES_MIN: f64 = 256e3;
/// Older samples count half after so many further bytes or seconds of sending, whichever is first.
const HALF_LIFE_BYTES: f64 = 256e6;
const HALF_LIFE_S: f64 = 2.0;
/// All reports of such a period together are a lower bound on the rate. Each alone shows only one connection's share.
const PERIOD: Duration = Duration::from_secs(2);
/// A link that seems slow is avoided and never measured again. So after this time without a sample, its rate doubles as often.
const STALE: Duration = Duration::from_secs(120);
const DOUBLINGS_MAX: u64 = 8;
/// Traffic may run ahead of the cap by this long, and by one request.
const BURST: Duration = Duration::from_secs(1);
/// The longest that a link stays closed for what it has carried.
const DEBT_MAX: Duration = Duration::from_secs(86_400);
/// How long a link is avoided after a failure.
const FAILED: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Open,
    Capped,
    Failed,
}

impl State {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Capped => "capped",
            Self::Failed => "failed",
        }
    }
}

#[derive(Debug)]
pub(super) struct Link {
    pub used: Instant,
    pub rtt_us: Option<u64>,
    pub sent_bytes: u64,
    /// Decaying sums of the samples.
    bytes: f64,
    busy_s: f64,
    sampled: Instant,
    /// When the current period began, and its bytes.
    period: (Instant, u64),
    last_period_bytes_per_s: u64,
    /// What this gateway had placed and the link had not carried, at that time.
    queued: (Instant, u64),
    /// When the cap will have paid for this gateway's placements, and for the reports. Placements count at once, and reports
    /// include those of other gateways.
    placed_until: Instant,
    reported_until: Instant,
    failed_until: Instant,
}

impl Link {
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            used: now,
            rtt_us: None,
            sent_bytes: 0,
            bytes: 0.0,
            busy_s: 0.0,
            sampled: now,
            period: (now, 0),
            last_period_bytes_per_s: 0,
            queued: (now, 0),
            placed_until: now,
            reported_until: now,
            failed_until: now,
        }
    }

    pub(super) fn report(&mut self, now: Instant, sample: &PathSample, cap: Option<u64>) {
        self.queued = (now, self.queued_bytes(now));
        let (bytes, busy_s) = (sample.bytes as f64, sample.busy_us as f64 / 1e6);
        let is_stale = now.saturating_duration_since(self.sampled) >= STALE;
        let kept = if is_stale { 0.0 } else { 0.5f64.powf((bytes / HALF_LIFE_BYTES).max(busy_s / HALF_LIFE_S)) };
        (self.bytes, self.busy_s, self.sampled) = (self.bytes * kept + bytes, self.busy_s * kept + busy_s, now);
        self.rtt_us = Some(self.rtt_us.map_or(sample.rtt_us, |old| old.midpoint(sample.rtt_us)));
        self.sent_bytes = self.sent_bytes.saturating_add(sample.bytes);
        let elapsed = now.saturating_duration_since(self.period.0);
        if elapsed >= PERIOD {
            (self.last_period_bytes_per_s, self.period) = ((self.period.1 as f64 / elapsed.as_secs_f64()) as u64, (now, 0));
        }
        self.period.1 = self.period.1.saturating_add(sample.bytes);
        self.reported_until = paid(now, self.reported_until, sample.bytes, cap);
    }

    pub(super) fn place(&mut self, now: Instant, bytes: u64, cap: Option<u64>) {
        self.queued = (now, self.queued_bytes(now).saturating_add(bytes));
        self.placed_until = paid(now, self.placed_until, bytes, cap);
    }

    pub(super) fn fail(&mut self, now: Instant) {
        (self.failed_until, self.queued) = (now + FAILED, (now, 0));
    }

    pub(super) fn state(&self, now: Instant, cap: Option<u64>) -> State {
        if now < self.failed_until {
            State::Failed
        } else if cap == Some(0) || self.placed_until.max(self.reported_until) > now + BURST {
            State::Capped
        } else {
            State::Open
        }
    }

    pub(super) fn measured_bytes_per_s(&self) -> Option<u64> {
        let is_measured = self.bytes >= MEASURED_BYTES_MIN || self.busy_s >= HALF_LIFE_S / 4.0;
        (is_measured && self.busy_s > 0.0).then(|| ((self.bytes / self.busy_s) as u64).max(self.last_period_bytes_per_s).max(1))
    }

    pub(super) fn recent_bytes_per_s(&self, now: Instant) -> Option<u64> {
        self.measured_bytes_per_s().filter(|_| now.saturating_duration_since(self.sampled) < STALE)
    }

    /// `guess_us` stands for a round trip that was never measured.
    pub(super) fn predict(&self, now: Instant, guess_us: u64, cap: Option<u64>) -> ZoneLink {
        ZoneLink {
            bytes_per_s: self.bytes_per_s(now),
            rtt_us: self.rtt_us.unwrap_or(guess_us),
            queued_bytes: self.queued_bytes(now),
            is_closed: self.state(now, cap) != State::Open,
        }
    }

    fn bytes_per_s(&self, now: Instant) -> u64 {
        let doublings = (now.saturating_duration_since(self.sampled).as_secs() / STALE.as_secs()).min(DOUBLINGS_MAX);
        self.measured_bytes_per_s().unwrap_or(CostModel::default().send_bytes_per_s).saturating_mul(1 << doublings)
    }

    fn queued_bytes(&self, now: Instant) -> u64 {
        let carried = self.bytes_per_s(now) as f64 * now.saturating_duration_since(self.queued.0).as_secs_f64();
        self.queued.1.saturating_sub(carried as u64)
    }
}

/// When the cap has paid for `bytes` more than it has at `until`.
fn paid(now: Instant, until: Instant, bytes: u64, cap: Option<u64>) -> Instant {
    let Some(cap) = cap.filter(|cap| *cap > 0) else { return until };
    let takes = Duration::from_secs_f64((bytes as f64 / cap as f64).min(DEBT_MAX.as_secs_f64()));
    (until.max(now) + takes).min(now + DEBT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;

    fn sample(bytes: u64, busy_ms: u64) -> PathSample {
        PathSample { bytes, busy_us: busy_ms.saturating_mul(1000), rtt_us: 30_000, ..PathSample::default() }
    }

    fn ms(start: Instant, ms: u64) -> Instant {
        start + Duration::from_millis(ms)
    }

    #[test]
    fn connections_that_share_a_link_add_up_to_its_rate() {
        let start = Instant::now();
        let mut link = Link::new(start);
        assert_eq!((link.measured_bytes_per_s(), link.predict(start, 7, None).rtt_us), (None, 7));
        link.report(start, &sample(25 * MB, 250), None);
        assert_eq!((link.measured_bytes_per_s(), link.predict(start, 7, None).rtt_us), (Some(100 * MB), 30_000));
        for report in 4..100 {
            link.report(ms(start, report / 4 * 250), &sample(25 * MB / 4, 250), None);
        }
        assert_eq!(link.measured_bytes_per_s(), Some(100 * MB));
    }

    #[test]
    fn a_backlog_drains_and_an_avoided_link_is_tried_again() {
        let start = Instant::now();
        let mut link = Link::new(start);
        link.report(start, &sample(10 * MB, 1000), None);
        link.place(start, 30 * MB, None);
        assert_eq!([0, 1000, 4000].map(|at| link.predict(ms(start, at), 0, None).queued_bytes / MB), [30, 20, 0]);
        assert_eq!([0, 1, 3, 99].map(|times| link.predict(start + STALE * times, 0, None).bytes_per_s / MB), [10, 20, 80, 2560]);
        link.fail(start);
        assert_eq!([start, start + FAILED].map(|now| link.state(now, None)), [State::Failed, State::Open]);
    }

    #[test]
    fn gateways_keep_one_cap_together_and_one_alone_may_use_it_all() {
        for gateways in [1, 3] {
            let (start, cap, mut sent) = (Instant::now(), Some(10 * MB), 0);
            let mut links: Vec<_> = (0..gateways).map(|_| Link::new(start)).collect();
            for now in (0..1000).map(|tick| ms(start, tick * 100)) {
                let open = links.iter_mut().filter(|link| link.state(now, cap) == State::Open);
                let bytes = open.map(|link| link.place(now, 4 * MB, cap)).count() as u64 * 4 * MB;
                links.iter_mut().for_each(|link| link.report(now, &sample(bytes, 10), cap));
                sent += bytes;
            }
            assert!((990 * MB..=1030 * MB).contains(&sent), "{sent} bytes in 100 s");
        }
    }

    #[test]
    fn extreme_reports_and_caps_are_survived() {
        let now = Instant::now();
        let mut link = Link::new(now);
        assert_eq!(link.state(now, Some(0)), State::Capped);
        for (bytes, busy_ms) in [(u64::MAX, 0), (0, u64::MAX), (u64::MAX, 1), (0, 0)] {
            link.report(now, &sample(bytes, busy_ms), Some(1));
            link.place(now, bytes, Some(1));
            assert!(link.predict(now + STALE * 9, 0, Some(1)).bytes_per_s > 0);
        }
        assert_eq!(link.state(now + DEBT_MAX, Some(1)), State::Open);
    }
}
