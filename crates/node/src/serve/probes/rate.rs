//! Measures the rate of a data connection with one stream, and tells a slow link from a host that lacks CPU time.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use quinn::RecvStream;
use tokio::time::{Instant, timeout, timeout_at};

use crate::serve::cpu_wait::CpuWait;
use millrace_net::lane::Lane;

const STREAM_BYTES: usize = 2 << 20;
/// The target stops reading after this time.
pub(super) const STREAM_TIME: Duration = Duration::from_millis(2_500);
/// The target notes the time after each part of this size.
const PART_BYTES: u64 = 64 << 10;
/// A thread is starved if it waits for a core for more than one part in so many of its time.
const STARVED_ONE_IN: u32 = 5;

/// What the target saw of the later half of the stream. The earlier half opens the congestion window and uses up a limiter's burst.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Arrival {
    /// 0 if the target was starved.
    mean_bytes_per_s: u64,
}

impl Arrival {
    /// `marks` has the time since the first byte and the bytes so far, after each part and at the end.
    fn of(marks: &[(Duration, u64)]) -> Self {
        let rate = |from: &(Duration, u64), to: &(Duration, u64)| {
            ((to.1 - from.1) as f64 / (to.0 - from.0).as_secs_f64().max(1e-6)) as u64
        };
        let later = &marks[(marks.len() - 1) / 2..];
        Self { mean_bytes_per_s: rate(&later[0], &later[later.len() - 1]).max(1) }
    }

    pub(super) fn encode(self) -> Vec<u8> {
        self.mean_bytes_per_s.to_le_bytes().to_vec()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self> {
        let Ok(mean) = bytes.try_into() else { bail!("the target's answer is no rate") };
        Ok(Self { mean_bytes_per_s: u64::from_le_bytes(mean) })
    }

    /// The rate of the link; 0 if the hosts were too busy to tell.
    pub(super) const fn link_bytes_per_s(self, was_sender_starved: bool) -> u64 {
        if was_sender_starved { 0 } else { self.mean_bytes_per_s }
    }
}

/// Whether the watched thread was starved since `began`. A system that does not tell counts as starved.
fn was_starved(cpu: Option<CpuWait>, began: Instant) -> bool {
    cpu.and_then(|mut cpu| cpu.take()).is_none_or(|waited| waited > began.elapsed() / STARVED_ONE_IN)
}

/// Sends the stream, and returns whether this thread was starved meanwhile. Must run on the thread of `lane`.
pub(super) async fn send(lane: Lane) -> Result<bool> {
    let cpu = CpuWait::of_this_thread();
    let began = Instant::now();
    let mut stream = lane.quic.open_uni().await?;
    let written = async {
        // A target that has stopped reading has its rate all the same.
        let _ = stream.write_chunk(Bytes::from(vec![0; STREAM_BYTES])).await;
        let _ = stream.finish();
        stream.stopped().await
    };
    let _ = timeout(STREAM_TIME, written).await;
    Ok(was_starved(cpu, began))
}

/// Reads the stream. Must run on the thread of its lane.
pub(super) async fn receive(mut stream: RecvStream) -> Result<Arrival> {
    let cpu = CpuWait::of_this_thread();
    let began = Instant::now();
    let mut marks = vec![(Duration::ZERO, 0)];
    let mut bytes = 0;
    // Out of order, or the bytes behind a lost packet would all seem to arrive at once.
    while let Ok(chunk) = timeout_at(began + STREAM_TIME, stream.read_chunk(usize::MAX, false)).await {
        let Some(chunk) = chunk.context("reading a probe")?.filter(|_| bytes < STREAM_BYTES as u64) else { break };
        bytes += chunk.bytes.len() as u64;
        if bytes - marks[marks.len() - 1].1 >= PART_BYTES {
            marks.push((began.elapsed(), bytes));
        }
    }
    marks.push((began.elapsed(), bytes));
    let arrival = Arrival::of(&marks);
    Ok(if was_starved(cpu, began) { Arrival { mean_bytes_per_s: 0 } } else { arrival })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stream whose parts take these times.
    fn arrival(parts_us: impl IntoIterator<Item = u64>) -> Arrival {
        let mut marks = vec![(Duration::ZERO, 0)];
        for us in parts_us {
            let (time, bytes) = marks[marks.len() - 1];
            marks.push((time + Duration::from_micros(us), bytes + PART_BYTES));
        }
        Arrival::decode(&Arrival::of(&marks).encode()).unwrap()
    }

    #[test]
    fn a_slow_link_is_measured_behind_its_burst_unless_a_host_is_starved() {
        let limited = arrival([[10; 8], [125_000; 8], [125_000; 8]].concat());
        assert_eq!([false, true].map(|is_starved| limited.link_bytes_per_s(is_starved)), [8 * PART_BYTES, 0]);
    }

    #[test]
    fn the_pauses_of_a_starved_host_are_no_rate_of_the_link() {
        assert_eq!(arrival([2_000, 400_000].repeat(6)).link_bytes_per_s(true), 0);
    }
}
