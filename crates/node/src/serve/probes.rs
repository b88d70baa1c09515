//! Probes of the path to another node, for `millctl doctor`. A coordinator orders them, and names the target.
//!
//! A probe has a link of its own, which is dialed as one for KV is and never reaches the node's state machine. Small windows of
//! echoed bytes count the lost packets. A stream on the data connection then measures its [`rate`], in the packets that KV would use.

mod rate;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail};
use millrace_types::message::{Frame, Hello, LinkPurpose, PROBE_MS_MAX, PathProbe, ProbeOrder, ProbeReport, ProbeTarget};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use self::rate::{Arrival, STREAM_TIME};
use millrace_net::dial::{DialError, Dialer};
use millrace_net::endpoint::Endpoint;
use millrace_net::link::{Link, LinkError, LinkReceiver};

/// Probes that a node runs at once, and that it answers at once. A further one has no result.
const PROBES_MAX: usize = 16;
const PROBE_TIMEOUT: Duration = Duration::from_millis(PROBE_MS_MAX);
/// An echo is too small to overflow a queue, so what it loses is lost on the path. All rounds are about 700 packets at MTU 1500.
const ECHO_BYTES: usize = 16 << 10;
const ECHO_ROUNDS: usize = 60;
/// No further echo begins after this time.
const ECHO_TIME: Duration = Duration::from_millis(700);
/// The time for the stream and for the target's answer to it.
const DATA_TIME: Duration = STREAM_TIME.saturating_add(Duration::from_secs(1));
/// The first echo of a target that has too many probes to answer.
const BUSY: &[u8] = b"busy";
/// The reason with which a target that has stalled ends a probe.
const STALLED: &str = "the probe's target has stalled";
/// A node that stalls for this long cannot tell its own delays from the path's. It is half of what the tightest timeout of a probe
/// leaves. Shorter delays do not add up, or a busy host would never have a result.
const STALL_TIME: Duration = Duration::from_millis(500);
/// The length of the timers that notice a stall.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Runs and answers probes. Clones share the limits.
#[derive(Clone)]
pub(super) struct Probes {
    endpoint: Endpoint,
    running: Arc<Semaphore>,
    answering: Arc<Semaphore>,
}

impl Probes {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, running: Arc::new(Semaphore::new(PROBES_MAX)), answering: Arc::new(Semaphore::new(PROBES_MAX)) }
    }

    /// Carries out an order. `hello` is the node's usual greeting.
    pub(super) async fn run(&self, order: ProbeOrder, hello: &Hello) -> ProbeReport {
        let path = match order.target {
            Some(target) => {
                let hello = hello.for_purpose(LinkPurpose::Probe);
                tokio::select! {
                    biased;
                    () = stalled() => None,
                    path = self.probe(target, &hello) => path,
                }
            }
            None => None,
        };
        let since_1970 = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let wall_ms = since_1970(SystemTime::now()).as_millis() as u64;
        let certificate_until_s = self.endpoint.certificate_expiry_s();
        ProbeReport { id: order.id, wall_ms, certificate_until_s, path }
    }

    async fn probe(&self, target: ProbeTarget, hello: &Hello) -> Option<PathProbe> {
        let _permit = self.running.try_acquire().ok()?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        let dialer = match target.address.parse() {
            Ok(address) => Dialer::new(address, target.role, Some(target.name)),
            Err(error) => return Some(PathProbe::ControlFailed(format!("{}: {error}", target.address))),
        };
        let mut receiver = match timeout_at(deadline, dialer.dial(&self.endpoint, hello)).await {
            Ok(Ok((_, receiver))) => receiver,
            Ok(Err(DialError::Link(LinkError::Lanes { addr, reason, .. }))) => {
                return Some(PathProbe::DataFailed(format!("{addr}: {reason}")));
            }
            Ok(Err(error)) => return Some(PathProbe::ControlFailed(error.to_string())),
            Err(_) => return Some(PathProbe::ControlFailed(format!("{}: no answer in time", dialer.address))),
        };
        // The target speaks first, to say whether it is busy with other probes.
        if timeout_at(deadline, next_echo(&mut receiver)).await.ok()?.ok()? == BUSY {
            return None;
        }
        let link = receiver.link().clone();
        let path = measure(receiver, deadline).await;
        link.is_closed().is_none_or(|closed| !closed.reason.contains(STALLED)).then_some(path)
    }

    /// Answers the probe of another node until that closes the link.
    pub(super) async fn answer(&self, link: Link, mut receiver: LinkReceiver) {
        let permit = self.answering.try_acquire();
        let first = if permit.is_ok() { Vec::new() } else { BUSY.to_vec() };
        // A link that takes no more frames ends by itself.
        let _ = link.send_frame(&Frame::ProbeEcho(first));
        let echo = async {
            while let Some(frame @ Frame::ProbeEcho(_)) = receiver.receive().await {
                let _ = link.send_frame(&frame);
            }
        };
        let answer = async {
            tokio::select! {
                () = echo, if permit.is_ok() => {}
                _ = answer_stream(&link), if permit.is_ok() => {}
                _ = link.closed() => {}
                () = stalled() => link.close(STALLED),
            }
        };
        let _ = timeout(PROBE_TIMEOUT, answer).await;
    }
}

/// Returns once this process has stalled for [`STALL_TIME`]. The probe then has no result.
async fn stalled() {
    loop {
        let began = Instant::now();
        tokio::time::sleep(STALL_CHECK_INTERVAL).await;
        if began.elapsed() >= STALL_CHECK_INTERVAL + STALL_TIME {
            return;
        }
    }
}

async fn measure(mut receiver: LinkReceiver, deadline: Instant) -> PathProbe {
    let link = receiver.link().clone();
    let echoed = timeout_at(deadline - DATA_TIME, send_echoes(&mut receiver)).await;
    if let Err(error) = echoed.context("large messages get no answer").flatten() {
        return PathProbe::ControlFailed(format!("{}: {error}", link.quic().remote_address()));
    }
    let path = link.quic().stats().path;
    match timeout(DATA_TIME, send_stream(&mut receiver)).await.context("it connects, but large packets do not pass").flatten() {
        Ok(bytes_per_s) => PathProbe::Passed { bytes_per_s, sent_packets: path.sent_packets, lost_packets: path.lost_packets },
        Err(error) => PathProbe::DataFailed(error.to_string()),
    }
}

async fn send_echoes(receiver: &mut LinkReceiver) -> Result<()> {
    let began = Instant::now();
    for _ in 0..ECHO_ROUNDS {
        receiver.link().send_frame(&Frame::ProbeEcho(vec![0; ECHO_BYTES]))?;
        next_echo(receiver).await?;
        if began.elapsed() > ECHO_TIME {
            break;
        }
    }
    Ok(())
}

/// The rate of the data connection; 0 if it is not known.
async fn send_stream(receiver: &mut LinkReceiver) -> Result<u64> {
    let Some(lane) = receiver.link().lane() else { bail!(receiver.link().closed().await) };
    let was_starved = lane.spawn(rate::send(lane.clone())).await??;
    Ok(Arrival::decode(&next_echo(receiver).await?)?.link_bytes_per_s(was_starved))
}

/// Returns when the link has ended, since to close it would drop the answer.
async fn answer_stream(link: &Link) -> Result<()> {
    let arriving = link.accept_cells().await.context("the link has ended")?;
    let arrival = arriving.read_by(rate::receive).await??;
    link.send_frame(&Frame::ProbeEcho(arrival.encode()))?;
    link.closed().await;
    Ok(())
}

async fn next_echo(receiver: &mut LinkReceiver) -> Result<Vec<u8>> {
    match receiver.receive().await {
        Some(Frame::ProbeEcho(bytes)) => Ok(bytes),
        Some(_) => bail!("the target does not take this link for a probe"),
        None => bail!(receiver.link().closed().await),
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::{Epoch, NodeId};
    use millrace_types::message::Role;
    use tokio::sync::mpsc;

    use super::*;
    use crate::serve::testing::endpoint;
    use millrace_net::pki::Authority;

    fn hello(name: &str) -> Hello {
        Hello {
            cluster: "demo".into(),
            name: name.into(),
            instance: 1,
            node: NodeId(1),
            epoch: Epoch(1),
            model: None,
            purpose: LinkPurpose::Main,
        }
    }

    /// A prober, its target, the order for that, and the links that the target accepts.
    struct Pair {
        prober: Probes,
        target: Probes,
        order: ProbeOrder,
        accepted: mpsc::UnboundedReceiver<(Link, LinkReceiver)>,
    }

    fn pair() -> Pair {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let prober = Probes::new(endpoint(&authority, dir.path(), Role::Prefill, "p"));
        let listener = endpoint(&authority, dir.path(), Role::Decode, "d");
        let address = listener.local_addr().unwrap().to_string();
        let order = ProbeOrder { id: 7, target: Some(ProbeTarget { name: "d".into(), role: Role::Decode, address }) };
        let target = Probes::new(listener.clone());
        let (sender, accepted) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(accepting) = listener.accept().await {
                let Ok(connection) = accepting.finish().await else { continue };
                let Ok(link) = Link::accept(connection, &hello("d")).await else { continue };
                let _ = sender.send(link);
            }
        });
        Pair { prober, target, order, accepted }
    }

    async fn probe(pair: &mut Pair) -> ProbeReport {
        let answer = async {
            let (link, receiver) = pair.accepted.recv().await.unwrap();
            assert_eq!(link.hello().purpose, LinkPurpose::Probe);
            pair.target.answer(link, receiver).await;
        };
        let hello = hello("p");
        tokio::join!(pair.prober.run(pair.order.clone(), &hello), answer).0
    }

    #[tokio::test]
    async fn an_open_path_passes_and_a_busy_target_is_no_failure() {
        let mut pair = pair();
        let report = probe(&mut pair).await;
        assert!(matches!(report.path, Some(PathProbe::Passed { sent_packets: 1.., .. })), "{report:?}");
        assert!(report.id == 7 && report.certificate_until_s.unwrap() > report.wall_ms / 1000);
        pair.target.answering.forget_permits(PROBES_MAX);
        assert_eq!(probe(&mut pair).await.path, None);
    }

    #[tokio::test]
    async fn another_process_at_the_address_is_not_probed() {
        let mut pair = pair();
        pair.order.target.as_mut().unwrap().name = "other".into();
        let path = pair.prober.run(pair.order, &hello("p")).await.path;
        assert!(matches!(&path, Some(PathProbe::ControlFailed(reason)) if reason.contains("not \"other\"")), "{path:?}");
    }
}
