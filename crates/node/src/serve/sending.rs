//! The sending side of hand-overs: the tasks that read cells onto streams.
//!
//! A task holds a read lock on every cell that it has given to the transport until the peer's transport has acknowledged it;
//! the machine releases an attempt's blocks only when all its tasks are through, so a slot that is written is never being read. Whoever
//! waits for that must drop a lane that is lost: it lets go of what it never sent only with its last handle.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use bytesize::ByteSize;
use millrace_kernels::slab::SharedCell;
use millrace_scheduler::node::{NodeInput, SpanJob};
use millrace_scheduler::transfer::Span;
use millrace_types::identity::cell_digest;
use millrace_types::ids::{AttemptId, BlockHash, SlotRef};
use millrace_types::message::CellsHeader;
use quinn::VarInt;
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::timeout;

use super::event::Event;
use super::pages::Pages;
use super::receiving::StreamContext;
use super::weights::KvTraffic;
use millrace_net::endpoint::CloseCode;
use millrace_net::lane::Lane;
use millrace_net::link::Link;

/// Time for the peer's transport to acknowledge a span: far more than it takes. At more the lane is closed, and so its link, or a peer that
/// acknowledges everything but KV would keep the slots for ever.
const ACKNOWLEDGE_MAX: Duration = Duration::from_secs(30);

/// Starts the streams of all hand-overs, and stops those of one.
pub(super) struct Spans {
    /// There while any stream of the attempt may run; they stop when it is dropped.
    running: HashMap<AttemptId, watch::Sender<()>>,
    context: StreamContext,
    wire: Option<MockWire>,
    traffic: KvTraffic,
}

/// For mock clusters: `MILLRACE_CHECKSUM_LINK_RATE`, such as `10MB`, is the KV that this node can send in a second.
struct MockWire {
    bytes_per_s: u64,
    busy_until: Instant,
}

impl MockWire {
    fn from_env() -> Option<Self> {
        let text = std::env::var("MILLRACE_CHECKSUM_LINK_RATE").ok().filter(|text| !text.is_empty())?;
        let rate = text.parse::<ByteSize>().ok().filter(|rate| rate.as_u64() > 0);
        let rate = rate.unwrap_or_else(|| panic!("MILLRACE_CHECKSUM_LINK_RATE is {text:?}; expected a size above 0, such as 10MB"));
        Some(Self { bytes_per_s: rate.as_u64(), busy_until: Instant::now() })
    }

    /// When so many bytes have passed, behind all earlier ones.
    fn pass(&mut self, now: Instant, bytes: usize) -> Instant {
        self.busy_until = self.busy_until.max(now) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        self.busy_until
    }
}

impl Spans {
    pub(super) fn new(context: StreamContext, traffic: KvTraffic) -> Self {
        Self { running: HashMap::new(), context, wire: MockWire::from_env(), traffic }
    }

    /// Sends a span over a link; without one it fails at once.
    pub(super) fn start(&mut self, link: Option<&Link>, job: SpanJob) {
        self.running.retain(|_, running| !running.is_closed());
        let mut stop = self.running.entry(job.attempt).or_default().subscribe();
        let (lane, context) = (link.and_then(Link::lane), self.context.clone());
        let awaited = link.filter(|_| lane.is_none()).cloned();
        let thread = lane.as_ref().map_or_else(Handle::current, |lane| lane.thread.clone());
        let passed = self.wire.as_mut().map(|wire| wire.pass(Instant::now(), job.cells.len() * context.pages.model.cell_bytes()));
        let on_its_way = self.traffic.begin();
        thread.spawn(async move {
            let _on_its_way = on_its_way;
            let (attempt, link, span, started) = (job.attempt, job.link, job.span, Instant::now());
            if let Some(passed) = passed {
                // A transfer that ends meanwhile cuts the wait short.
                let _ = tokio::time::timeout_at(passed.into(), stop.changed()).await;
            }
            let lane = match awaited {
                Some(link) => tokio::select! {
                    lane = link.wait_for_lane() => lane,
                    _ = stop.changed() => None,
                },
                None => lane,
            };
            let error = match lane {
                Some(lane) => send_span(&job, lane, stop, &context).await.err(),
                None => Some("the connection has ended".into()),
            };
            let elapsed_us = started.elapsed().as_micros() as u64;
            let _ = context.events.send(Event::Node(NodeInput::SpanDrained { attempt, link, span, elapsed_us, error })).await;
        });
    }

    /// Gives up the streams of an attempt that are not sent yet.
    pub(super) fn stop(&mut self, attempt: AttemptId) {
        self.running.remove(&attempt);
    }
}

/// Puts a span on a stream and waits until nothing reads its cells any more: all acknowledged, or given up.
async fn send_span(job: &SpanJob, lane: Lane, mut stop: watch::Receiver<()>, context: &StreamContext) -> Result<(), String> {
    let (lender, lent) = oneshot::channel();
    let (digests, payload) = lend_cells(&context.pages, &job.cells, lent);
    let digest_sum = digests.iter().fold(0u64, |sum, digest| sum.wrapping_add(*digest));
    let SpanJob { attempt, span, generation, priority, .. } = *job;
    let Span { layer, layers, block, blocks } = span;
    let header = CellsHeader { attempt, generation, layer, layers, block, blocks, digests };
    let sent = tokio::select! {
        sent = lane.send_cells(&header, payload, priority) => sent.map_err(|e| e.to_string()),
        _ = stop.changed() => Err("the KV transfer has ended".to_owned()),
    };
    if sent.is_ok() {
        let _ = context.events.send(Event::Node(NodeInput::SpanSent { attempt, span, digest_sum })).await;
    }
    returned(lender, lane.quic, ACKNOWLEDGE_MAX).await;
    sent
}

/// Waits until nothing reads the cells of a span any more. The lane has to see to that within `patience`.
async fn returned(mut lender: oneshot::Sender<()>, lane: quinn::Connection, patience: Duration) {
    let over = async {
        tokio::select! {
            () = lender.closed() => {}
            _ = lane.closed() => {}
        }
    };
    if timeout(patience, over).await.is_err() {
        lane.close(VarInt::from_u32(CloseCode::SlowReader as u32), b"KV is not acknowledged");
    }
    drop(lane);
    lender.closed().await;
}

/// A cell on its way: locked against writing until the transport has dropped its last reference.
struct Lent {
    cell: SharedCell,
    /// When the last of a span's cells is returned, the channel closes.
    _span: Arc<oneshot::Receiver<()>>,
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        self.cell.as_ref()
    }
}

/// Digests every cell and lends it to the transport. No byte is copied.
fn lend_cells(pages: &Pages, cells: &[(u16, u32, SlotRef, BlockHash)], span: oneshot::Receiver<()>) -> (Vec<u64>, Vec<Bytes>) {
    let span = Arc::new(span);
    let lend = |&(layer, _, slot, name): &(u16, u32, SlotRef, BlockHash)| {
        let (slab, index) = pages.find(layer);
        let cell = slab.share(slot.slot.0 as usize, index);
        let digest = cell_digest(&name, layer, cell.as_ref());
        (digest, Bytes::from_owner(Lent { cell, _span: Arc::clone(&span) }))
    };
    cells.iter().map(lend).unzip()
}

#[cfg(test)]
mod tests {
    use millrace_types::message::Role;

    use super::*;
    use crate::serve::testing::endpoint;
    use millrace_net::endpoint::Target;
    use millrace_net::pki::Authority;

    #[test]
    fn spans_queue_for_a_mock_wire() {
        let (now, second) = (Instant::now(), Duration::from_secs(1));
        let mut wire = MockWire { bytes_per_s: 1000, busy_until: now };
        assert_eq!([wire.pass(now, 1000), wire.pass(now, 2000)], [now + second, now + 3 * second]);
        assert_eq!(wire.pass(now + 9 * second, 1000), now + 10 * second);
    }

    #[tokio::test]
    async fn a_lane_that_keeps_cells_too_long_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let [here, there] = ["c1", "c2"].map(|name| endpoint(&authority, dir.path(), Role::Coordinator, name));
        let whom = Target { addr: there.local_addr().unwrap(), role: Role::Coordinator, name: None };
        let accept = async { there.accept().await.unwrap().finish().await.unwrap() };
        let (dialed, accepted) = tokio::join!(here.connect(&whom), accept);
        let (lender, lent) = oneshot::channel();
        let waits = tokio::spawn(returned(lender, dialed.unwrap().quic, Duration::from_millis(10)));
        let end = accepted.quic.closed().await;
        assert!(end.to_string().contains("KV is not acknowledged") && !waits.is_finished(), "{end}");
        drop(lent);
        waits.await.unwrap();
    }
}
