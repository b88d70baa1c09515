//! The clock of QUIC's timers. It stands still while the process does, so a stall is not taken for the silence of a peer.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime};
use tokio::time::{Sleep, sleep};

/// A running timer reads the clock at least this often.
const READ_INTERVAL: Duration = Duration::from_millis(250);
/// Of a longer time between two readings, only this much counts.
const GAP_MAX: Duration = Duration::from_millis(400);

/// Tokio as quinn's runtime, with that clock.
#[derive(Clone, Debug)]
pub(crate) struct StallAwareRuntime(Arc<Mutex<Clock>>);

#[derive(Debug)]
struct Clock {
    last_read: Instant,
    shown: Instant,
}

#[derive(Debug)]
struct Timer {
    runtime: StallAwareRuntime,
    deadline: Instant,
    sleep: Pin<Box<Sleep>>,
}

impl Clock {
    fn read(&mut self, now: Instant) -> Instant {
        self.shown += now.saturating_duration_since(self.last_read).min(GAP_MAX);
        self.last_read = now;
        self.shown
    }
}

impl StallAwareRuntime {
    pub(crate) fn new() -> Self {
        let now = TokioRuntime.now();
        Self(Arc::new(Mutex::new(Clock { last_read: now, shown: now })))
    }

    fn next_sleep(&self, deadline: Instant) -> Duration {
        deadline.saturating_duration_since(self.now()).min(READ_INTERVAL)
    }
}

impl Runtime for StallAwareRuntime {
    fn new_timer(&self, deadline: Instant) -> Pin<Box<dyn AsyncTimer>> {
        Box::pin(Timer { runtime: self.clone(), deadline, sleep: Box::pin(sleep(self.next_sleep(deadline))) })
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        TokioRuntime.spawn(future);
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        TokioRuntime.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.0.lock().read(TokioRuntime.now())
    }
}

impl AsyncTimer for Timer {
    fn reset(mut self: Pin<&mut Self>, deadline: Instant) {
        let wakes = tokio::time::Instant::now() + self.runtime.next_sleep(deadline);
        self.deadline = deadline;
        self.sleep.as_mut().reset(wakes);
    }

    fn poll(mut self: Pin<&mut Self>, context: &mut Context) -> Poll<()> {
        loop {
            ready!(Future::poll(self.sleep.as_mut(), context));
            let deadline = self.deadline;
            if self.runtime.now() >= deadline {
                return Poll::Ready(());
            }
            self.as_mut().reset(deadline);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoint::EndpointConfig;

    #[test]
    fn the_clock_keeps_time_and_no_stall_reaches_the_idle_timeout() {
        let start = Instant::now();
        let mut clock = Clock { last_read: start, shown: start };
        for tick in 1..=8 {
            assert_eq!(clock.read(start + READ_INTERVAL * tick), start + READ_INTERVAL * tick);
        }

        let counted = clock.read(start + Duration::from_secs(3600)) - (start + READ_INTERVAL * 8);
        let config = EndpointConfig::default();
        assert!(counted + 2 * config.keep_alive < config.idle_timeout);
    }
}
