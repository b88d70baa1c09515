//! Probes each gateway a few times a second, feeds the results to the [`Failover`] rules, and wakes the requests that they concern.
//!
//! A process that is killed breaks its connections, and whoever waits on one of them knows at once. One that stands still, or is cut
//! off from its cluster, breaks nothing: that is what this is for.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use millrace_api::timeout::while_running;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::failover::{AVOID, Failover, Keep, MOVES_PER_PROBE, Move, Preference, State, Verdict, Waiter};
use super::probe::{PathWatch, Readiness, readiness};
use super::{Gateway, HttpClient, http_client};

/// Time between two questions to one gateway.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
/// A gateway that does not answer in this time is late, or gone.
const PROBE_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long a late probe keeps its connection. A new one would wait behind those of a burst.
const LATE_WAIT_MAX: Duration = Duration::from_secs(10);

/// What is known of all gateways.
#[derive(Debug, Default)]
pub struct Health {
    rules: Mutex<Failover>,
    /// A gateway's state has changed.
    changed: Notify,
    /// One more request may move.
    turn: Notify,
    /// When the last finished probe of each gateway began.
    probed: watch::Sender<HashMap<SocketAddr, Instant>>,
}

impl Health {
    /// Asks the gateways of the list, as it changes, until the list's owner is gone. Must be called on a tokio runtime.
    pub fn watch(gateways: watch::Receiver<Vec<Gateway>>) -> Arc<Self> {
        let health = Arc::<Self>::default();
        tokio::spawn(follow(gateways, health.clone()));
        health
    }

    pub fn rules(&self) -> MutexGuard<'_, Failover> {
        self.rules.lock()
    }

    /// How the gateway at `address` is; `None` before its first answer.
    pub fn of(&self, address: SocketAddr) -> Option<State> {
        self.rules().state(address)
    }

    pub fn preference(&self, gateway: &Gateway) -> Preference {
        self.rules().preference(Instant::now().into_std(), gateway.address, gateway.ready)
    }

    /// A connection to the gateway at `address` has timed out. Its probes use other connections, so they may pass.
    pub(crate) fn timed_out(&self, address: SocketAddr) {
        if self.rules().timed_out(Instant::now().into_std(), address) {
            tracing::warn!(gateway = %address, seconds = AVOID.as_secs(), "the gateway acknowledges no bytes; avoiding it");
        }
    }

    /// Whether the gateway at `address` is shutting down, or has done so.
    pub(crate) fn is_stopping(&self, address: SocketAddr) -> bool {
        matches!(self.of(address), Some(State::Stopping | State::Closed))
    }

    /// Whether the last probe of the gateway at `address` failed.
    pub fn is_lost(&self, address: SocketAddr) -> bool {
        self.rules().is_silent(address)
    }

    /// As [`Self::is_lost`], but only a probe that began after this call counts. Waits for one if it must.
    pub(crate) async fn is_still_lost(&self, address: SocketAddr) -> bool {
        let now = Instant::now();
        let mut probed = self.probed.subscribe();
        let is_known = probed.wait_for(|began| began.get(&address).is_none_or(|began| *began >= now) || !self.is_lost(address));
        // One probe may have just begun.
        while_running(PROBE_INTERVAL + 2 * PROBE_WAIT_MAX, async { drop(is_known.await) }).await.unwrap_or_default();
        self.is_lost(address)
    }

    /// Waits until a request is to move. Cancel-safe.
    pub(crate) async fn next_move(&self, waiter: Waiter) -> Move {
        loop {
            let changed = self.changed.notified();
            let verdict = self.rules().judge(Instant::now().into_std(), waiter);
            match verdict {
                Verdict::Go(next) => return next,
                Verdict::Stay => changed.await,
                Verdict::StayUntil(due) => _ = timeout_at(due.into(), changed).await,
                Verdict::AwaitTurn => tokio::select! {
                    () = changed => {}
                    () = self.turn.notified() => {}
                },
            }
        }
    }

    /// Waits until one of a request's two connections is to be dropped. Cancel-safe.
    pub async fn settled(&self, old: Waiter, new: Waiter) -> Keep {
        loop {
            let changed = self.changed.notified();
            if let Some(keep) = self.rules().settle(Instant::now().into_std(), old, new) {
                return keep;
            }
            changed.await;
        }
    }

    fn note(&self, address: SocketAddr, began: Instant, state: State, error: Option<&str>) {
        if self.rules().probed(Instant::now().into_std(), address, state) {
            tracing::info!(gateway = %address, ready = state.is_well(), stale = state == State::Stale, error, "gateway probed");
            self.changed.notify_waiters();
        }
        if state.is_well() {
            for _ in 0..MOVES_PER_PROBE {
                self.turn.notify_one();
            }
        }
        self.probed.send_modify(|probed| _ = probed.insert(address, began));
    }
}

/// Keeps one asking task for each gateway of the list.
async fn follow(mut gateways: watch::Receiver<Vec<Gateway>>, health: Arc<Health>) {
    let mut asking: HashMap<SocketAddr, JoinSet<()>> = HashMap::new();
    loop {
        let listed: Vec<SocketAddr> = gateways.borrow_and_update().iter().map(|gateway| gateway.address).collect();
        asking.retain(|address, _| listed.contains(address));
        health.rules().listed(&listed);
        health.probed.send_modify(|probed| probed.retain(|address, _| listed.contains(address)));
        health.changed.notify_waiters();

        for address in listed {
            asking.entry(address).or_insert_with(|| {
                let mut set = JoinSet::new();
                set.spawn(ask(address, health.clone()));
                set
            });
        }
        if gateways.changed().await.is_err() {
            return;
        }
    }
}

/// Each kind of probe has a connection of its own.
async fn ask(address: SocketAddr, health: Arc<Health>) {
    let client = http_client();
    let mut path = None;
    loop {
        let began = Instant::now();
        match timely_answer(&client, address, &health).await {
            // Padded probes fail too while the gateway is silent, which says nothing about their size.
            None => path = None,
            Some(_) if path.get_or_insert_with(|| PathWatch::start(http_client(), address)).drops_large_packets() => {
                health.note(address, began, State::Unready, Some("its path drops large packets"));
            }
            Some(Readiness::Ready) => health.note(address, began, State::Ready, None),
            Some(Readiness::Stale) => health.note(address, began, State::Stale, None),
            Some(Readiness::Stopping) => health.note(address, began, State::Stopping, Some("it is stopping")),
            Some(Readiness::Unready(reason)) => health.note(address, began, State::Unready, Some(&reason)),
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Sends one probe. Without an answer in time, it notes whether the gateway is late or gone.
async fn timely_answer(client: &HttpClient, address: SocketAddr, health: &Health) -> Option<Readiness> {
    let mut answer = pin!(readiness(client, address, LATE_WAIT_MAX));
    let mut is_late = false;
    loop {
        let began = Instant::now();
        let overdue = async {
            let half = || while_running(PROBE_WAIT_MAX / 2, std::future::pending::<()>());
            let _ = half().await;
            tokio::join!(late_or_gone(address), half()).0
        };
        tokio::select! {
            biased;
            answer = &mut answer => {
                if let Err(reason) = &answer {
                    health.note(address, began, late_or_gone(address).await, Some(reason));
                }
                return answer.ok().filter(|_| !is_late);
            }
            state = overdue => {
                health.note(address, began, state, Some("does not answer in time"));
                if state != State::Late {
                    return None;
                }
                is_late = true;
            }
        }
    }
}

/// The kernel accepts a connection for a process that gets no CPU time, but not for one that has closed its port.
async fn late_or_gone(address: SocketAddr) -> State {
    match while_running(PROBE_WAIT_MAX / 2, TcpStream::connect(address)).await {
        Ok(Ok(_)) => State::Late,
        Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => State::Closed,
        _ => State::Gone,
    }
}
