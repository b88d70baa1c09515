//! The gateway's requests. This makes the same calls as the coordinator's task of a request, in the order that `Gateway` documents.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use millrace_control::gateway::Gateway;
use millrace_control::migrate;
use millrace_control::place::NotPlaced;
use millrace_control::request::{Action, RequestState};
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestSpec, SubmitError};
use millrace_core::ids::{NodeId, RequestId};
use millrace_core::sampling::mix;
use parking_lot::Mutex;

use crate::Simulator;
use crate::events::Event;

pub(crate) struct Requests {
    running: BTreeMap<u64, Box<Running>>,
    /// Those that the gateway's queue wants looked after.
    woken: Arc<Mutex<VecDeque<RequestId>>>,
    pub outputs: VecDeque<(u64, Output)>,
}

struct Running {
    state: RequestState,
    decodes: bool,
    /// The end of the last pause for which an event was queued.
    pause_ends: Option<Instant>,
}

impl Requests {
    pub fn new(gateway: &Gateway) -> Self {
        let woken = Arc::<Mutex<VecDeque<RequestId>>>::default();
        let wakes = woken.clone();
        gateway.enable_queue(move |id| wakes.lock().push_back(id));
        Self { running: BTreeMap::new(), woken, outputs: VecDeque::new() }
    }
}

/// The low half breaks the router's ties, so it has to look random.
fn request_id(number: u64) -> RequestId {
    RequestId(u128::from(number) << 64 | u128::from(mix(number)))
}

const fn number(id: RequestId) -> u64 {
    (id.0 >> 64) as u64
}

fn place(gateway: &Gateway, now: Instant, request: &mut RequestState) -> Result<(), NotPlaced> {
    let placement = gateway.route(now, request, &[])?;
    gateway.assign(now, request, placement)
}

impl Simulator {
    /// Starts a request now, under a number that no other has had. Its outputs come from [`Self::run_until`].
    ///
    /// # Errors
    /// The gateway refuses it.
    pub fn submit(&mut self, number: u64, spec: RequestSpec) -> Result<(), SubmitError> {
        let (gateway, now, id) = (&self.coordinator.gateway, self.coordinator.clock(self.now), request_id(number));
        gateway.validate(&spec)?;
        gateway.registry.open(id)?;
        let mut state = RequestState::new(now, id, spec);
        let placed = place(gateway, now, &mut state);
        let admitted = gateway.admit(now, &mut state, placed).inspect_err(|_| gateway.close(now, id));
        if admitted.is_ok() {
            self.requests.running.insert(number, Box::new(Running { state, decodes: false, pause_ends: None }));
            self.drive(number, |_, _, _| ());
        }
        self.send_from_coordinator();
        admitted
    }

    /// The client of a request leaves.
    pub fn cancel(&mut self, number: u64) {
        self.drive(number, |_, _, request| request.cancel(FailureKind::SlowClient, "the client is gone"));
        self.send_from_coordinator();
    }

    pub(crate) fn hear_event(&mut self, from: NodeId, event: NodeEvent) {
        self.gateway().hear(self.coordinator.clock(self.now), from, &event);
        self.drive(number(event.attempt().request), |gateway, now, request| {
            request.handle(now, from, event);
            gateway.look_after(now, request);
            request.on_time(now);
        });
    }

    pub(crate) fn look_after(&mut self, number: u64) {
        self.drive(number, |gateway, now, request| {
            gateway.look_after(now, request);
            request.on_time(now);
        });
    }

    pub(crate) fn look_after_all(&mut self) {
        self.requests.running.keys().copied().collect::<Vec<_>>().into_iter().for_each(|number| self.look_after(number));
    }

    pub(crate) fn wake_requests(&mut self) {
        loop {
            let Some(id) = self.requests.woken.lock().pop_front() else { return };
            self.look_after(number(id));
        }
    }

    /// Tells a request something, and does all that it wants done.
    fn drive(&mut self, number: u64, tell: impl FnOnce(&Gateway, Instant, &mut RequestState)) {
        let (gateway, now) = (&self.coordinator.gateway, self.coordinator.clock(self.now));
        let Some(Running { state: request, decodes, pause_ends }) = self.requests.running.get_mut(&number).map(Box::as_mut) else {
            return;
        };
        tell(gateway, now, request);
        while let Some(action) = request.poll() {
            match action {
                Action::Deliver(mut output) => {
                    if let Output::Finished { stats, .. } = &mut output
                        && let Some(transfer) = &mut stats.usage.timings.handover
                    {
                        transfer.bytes = self.setup.real_bytes(transfer.bytes);
                    }
                    self.requests.outputs.push_back((number, output));
                }
                Action::Cancel(peer, attempt) => gateway.nodes.cancel(&peer.name, attempt),
                Action::Place => {
                    let placed = place(gateway, now, request);
                    migrate::retried(now, request, placed);
                }
                other => unreachable!("the simulated gateway has no handler for {other:?}"),
            }
        }
        if request.ended() {
            gateway.close(now, request.id());
            self.requests.running.remove(&number);
            return;
        }
        let decoded = std::mem::replace(decodes, request.running().is_some_and(|running| running.handed_over()));
        if *decodes && !decoded {
            gateway.registry.decoding(request.id());
        }
        if request.running().is_none() {
            gateway.registry.waits(request.id());
            let ends = request.deadline();
            if pause_ends.replace(ends) != Some(ends) && ends > now {
                self.queue.push(self.now.after((ends - now).as_micros() as u64 + 1), Event::Request(number));
            }
        }
    }
}
