//! The gateway's queue: where new requests wait while a model's nodes are full. See `docs/design/fairness.md`.
//!
//! `window` decides when the nodes are full, or under an SLO the router does. `fair` decides who is next, and [`crate::sessions`] which sessions fit in memory. This file gives
//! them what the gateway knows, and tells the driver whose turn has come.

mod fair;
#[cfg(test)]
mod session_tests;
#[cfg(test)]
mod tests;
mod window;

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use millrace_core::cluster::Cluster;
use millrace_core::identity::TenantKey;
use millrace_core::ids::{BlockHash, NodeId, RequestId};
use millrace_core::message::{CacheUse, Frame, Role, TokenOut};
use millrace_core::route::NoPlace;
use parking_lot::Mutex;

use crate::gateway::Gateway;
use crate::place::objective;
use crate::request::{RequestState, Room};
pub use crate::sessions::SessionStats;
use crate::settings::{SESSION_ADMISSION, SESSION_WAIT_MAX};
use fair::{Arrival, FairQueue, Limit, Verdict};
pub(crate) use fair::{Grant, Offer, Reports};
pub use fair::{QueueStats, TenantStats};
pub(crate) use window::Capacity;

/// How long a request without a TTFT SLO may wait at the gateway. It then gets 429, but its client will have left long before.
pub const QUEUE_WAIT_MAX: Duration = Duration::from_secs(12 * 3600);

type Wake = Box<dyn Fn(RequestId) + Send + Sync>;

/// The queues of all models.
#[derive(Default)]
pub(crate) struct Queues {
    by_model: Mutex<BTreeMap<String, FairQueue>>,
    /// Without it the driver could not learn of a turn, so nothing waits.
    wake: OnceLock<Wake>,
    ignores_sessions: AtomicBool,
}

impl Queues {
    /// Changes a model's queue, and then wakes the requests that it has released.
    fn change<T>(&self, model: &str, change: impl FnOnce(&mut FairQueue) -> T) -> T {
        let mut queues = self.by_model.lock();
        if !queues.contains_key(model) {
            queues.insert(model.to_owned(), FairQueue::default());
        }
        let queue = queues.get_mut(model).expect("it was just inserted");
        let (result, released) = (change(queue), queue.take_released());
        drop(queues);
        self.wake_all(released);
        result
    }

    /// The same for the queue that has a request, if any has.
    fn change_of(&self, id: RequestId, change: impl FnOnce(&mut FairQueue)) {
        let mut queues = self.by_model.lock();
        let Some(queue) = queues.values_mut().find(|queue| queue.knows(id)) else { return };
        change(queue);
        let released = queue.take_released();
        drop(queues);
        self.wake_all(released);
    }

    fn wake_all(&self, released: Vec<RequestId>) {
        if let Some(wake) = self.wake.get() {
            released.into_iter().for_each(wake);
        }
    }

    pub(crate) fn token(&self, now: Instant, token: &TokenOut) {
        self.change_of(token.attempt.request, |queue| queue.token(now, token));
    }

    /// A request was placed where another sample computes its prompt.
    pub(crate) fn shares_prompt(&self, now: Instant, id: RequestId) {
        self.change_of(id, |queue| queue.shares_prompt(now, id));
    }

    pub(crate) fn requests_without_flex(&self, model: &str) -> usize {
        self.by_model.lock().get(model).map_or(0, FairQueue::requests_without_flex)
    }

    /// The nodes' work has changed.
    pub(crate) fn retry(&self, now: Instant) {
        let mut queues = self.by_model.lock();
        queues.values_mut().for_each(|queue| queue.retry(now));
        let released = queues.values_mut().flat_map(FairQueue::take_released).collect();
        drop(queues);
        self.wake_all(released);
    }

    pub(crate) fn close(&self, now: Instant, id: RequestId) {
        self.change_of(id, |queue| queue.close(now, id));
    }
}

impl Gateway {
    /// Lets new requests wait while the nodes are full. `wake` names a request whose turn has come: the driver then calls
    /// [`Gateway::look_after`] for it. It is called from within the gateway's methods, and must not call them itself.
    pub fn enable_queue(&self, wake: impl Fn(RequestId) + Send + Sync + 'static) {
        let _ = self.routing.queues.wake.set(Box::new(wake));
    }

    /// Whether sessions are recognised, retained and delayed. They are by default.
    pub fn keep_sessions(&self, keep: bool) {
        self.routing.queues.ignores_sessions.store(!keep, Ordering::Relaxed);
    }

    /// The queue of each model that has had a request. O(requests + tenants).
    #[must_use]
    pub fn queue_stats(&self, now: Instant) -> BTreeMap<String, QueueStats> {
        self.routing.queues.by_model.lock().iter().map(|(model, queue)| (model.clone(), queue.stats(now))).collect()
    }

    /// The predicted time until the first request of `tenant` ends at this gateway, or without one, of any tenant.
    #[doc(hidden)]
    #[must_use]
    pub fn first_end(&self, now: Instant, tenant: Option<&str>) -> Option<Duration> {
        self.routing.queues.by_model.lock().values_mut().filter_map(|queue| queue.first_end(now, tenant)).min()
    }

    /// Enters a request that has just arrived, whose full blocks are `names`. Returns whether it must not be placed now.
    pub(crate) fn must_wait(&self, now: Instant, request: &mut RequestState, key: TenantKey, names: &[BlockHash]) -> bool {
        let queues = &self.routing.queues;
        if queues.wake.get().is_none() || !request.enter_queue() {
            return false;
        }
        self.update_capacity(now);
        let (arrival, slo) = self.arrival(request, key, names);
        self.served.splitter.lock().offer(arrival.tokens);
        let arrive = |queue: &mut FairQueue| {
            queue.identify(arrival.tenant, key);
            (queue.arrive(now, arrival), queue.last_try(request.id()), queue.turn(request.id()).cloned())
        };
        let (verdict, last_try, turn) = queues.change(self.served.name(), arrive);
        if let Some(turn) = turn {
            request.set_turn(&turn);
        }
        match (verdict, last_try) {
            (Verdict::Go(grant), _) => request.granted(grant),
            (Verdict::Wait, Some(last_try)) => request.wait(QUEUE_WAIT_MAX, last_try),
            // The other half of an SLO is for the nodes.
            (Verdict::Wait, None) => {
                request.wait(slo.filter(|_| !self.serves_late(request)).map_or(QUEUE_WAIT_MAX, |slo| slo / 2), None)
            }
            (Verdict::Refuse, _) => request.refuse_queue(),
        }
        if request.is_queued() {
            queues.change(self.served.name(), |queue| request.note_hold(now, queue.is_held(request.id())));
        }
        request.is_queued() || request.ended()
    }

    /// The router has no good place now for a request that was offered its turn. Its prompt takes `alone` on an idle node.
    pub(crate) fn defer(&self, now: Instant, request: &mut RequestState, alone: Duration) {
        let last_try = self.routing.queues.change(self.served.name(), |queue| queue.defer(now, request.id(), alone));
        request.take_offer();
        request.wait(QUEUE_WAIT_MAX, last_try);
    }

    /// Whether requests can wait here.
    pub(crate) fn has_queue(&self) -> bool {
        self.routing.queues.wake.get().is_some()
    }

    /// Tells the queue whether a request waits for space on a decode node.
    pub(crate) fn note_room(&self, now: Instant, request: &mut RequestState, room: Room) {
        if request.note_room(room) != room {
            self.routing.queues.change(self.served.name(), |queue| queue.note_room(now, request.id(), room));
        }
    }

    /// A request that was offered its turn has a place.
    pub(crate) fn accept_offer(&self, now: Instant, request: &mut RequestState) {
        if request.take_offer() {
            self.routing.queues.change(self.served.name(), |queue| queue.accept(now, request.id()));
        }
    }

    /// The router has refused a request, which waits in the queue no more.
    pub(crate) fn leave_queue(&self, now: Instant, request: &mut RequestState, error: NoPlace) -> NoPlace {
        match error {
            NoPlace::Overloaded { .. } => self.routing.queues.change_of(request.id(), |queue| queue.refused(now, request.id())),
            _ => self.accept_offer(now, request),
        }
        error
    }

    /// Keeps the queue's view of the nodes fresh, and lets a request go whose turn has come.
    pub(crate) fn look_at_queue(&self, now: Instant, request: &mut RequestState) {
        if self.routing.queues.wake.get().is_none() || request.ended() {
            return;
        }
        self.update_capacity(now);
        if request.is_queued()
            && let Some(reason) = self.look_at_hold(now, request)
        {
            return request.refuse_session(&reason);
        }
        if request.is_queued() && (request.spec().is_admitted() || request.is_promised()) {
            request.wait(QUEUE_WAIT_MAX, None);
        }
        if self.awaits_adapter(request) {
            self.routing.queues.change(self.served.name(), |queue| queue.parked(now, request.id()));
        }
        let is_out_of_time = request.is_out_of_time(now);
        let grant = |queue: &mut FairQueue| {
            if is_out_of_time { queue.offer_out_of_turn(now, request.id()) } else { queue.grant(request.id()) }
        };
        if request.is_queued()
            && let Some(grant) = self.routing.queues.change(self.served.name(), grant)
        {
            request.dequeued(now, grant);
        }
    }

    /// Ends a request's wait for its session if that is due. Returns the reason if it is to be refused.
    fn look_at_hold(&self, now: Instant, request: &mut RequestState) -> Option<String> {
        self.routing.queues.change(self.served.name(), |queue| {
            // Another choice of the same request has begun.
            if request.spec().is_admitted() {
                queue.admit_session(now, request.id());
            }
            request.note_hold(now, queue.is_held(request.id()));
            if request.is_promised() {
                queue.serve_late(request.id());
            }
            queue.refuse_session(now, request.id())
        })
    }

    /// A node has reported turns of its model's sessions.
    pub(crate) fn hear_sessions(&self, now: Instant, node: NodeId, reports: Reports) {
        self.routing.reported_prompts.lock().hear(now, node, &reports.running);
        let served = self.cluster.read().node(node).and_then(|node| self.models.of_node(&node.model)).cloned();
        let Some(served) = served.filter(|_| self.routing.queues.wake.get().is_some()) else { return };
        let is_due = self.routing.queues.change(served.name(), |queue| {
            queue.hear_sessions(now, node, reports);
            queue.is_due(now)
        });
        if is_due && let Ok(bound) = self.bind(&served, None) {
            bound.update_queue(now);
        }
    }

    /// Whether the request's node reports that it waits for its adapter.
    fn awaits_adapter(&self, request: &RequestState) -> bool {
        let waiting = request.spec().options.adapter.as_ref().filter(|_| request.delivered() <= 1);
        let (Some(adapter), Some(peer), mut waits) = (waiting, request.awaited(), false) else { return false };
        let cluster = self.cluster.read();
        let node = cluster.current(peer.node, peer.epoch);
        self.nodes.each_details(node.as_slice(), |_, details| waits = details.adapter_load.waiting.contains(&adapter.name));
        waits
    }

    /// The request as the queue sees it, and its TTFT SLO.
    fn arrival<'a>(&self, request: &'a RequestState, key: TenantKey, names: &'a [BlockHash]) -> (Arrival<'a>, Option<Duration>) {
        let (spec, running, cluster) = (request.spec(), self.registry.running(), self.cluster.read());
        let objective = objective(cluster.config(), spec.ttft_max).filter(|_| request.delivered() == 0);
        let slo = objective.filter(|slo| slo.ttft_us < u64::MAX).map(|slo| Duration::from_micros(slo.ttft_us));
        let has_rivals = cluster.policy().tenants().nth(1).is_some();
        let arrival = Arrival {
            id: request.id(),
            tenant: &spec.tenant,
            owner: key.owner(),
            weight: cluster.tenant_weight(&spec.tenant),
            names,
            tokens: spec.tokens.len() as u32 + request.delivered(),
            block_tokens: self.block_tokens() as u32,
            cached_blocks: cached_blocks(&cluster, names),
            delivered: request.delivered(),
            max_new: spec.sampling.max_new,
            priority: spec.priority,
            is_granted: !spec.is_flex && cluster.granted_priority(&spec.tenant, spec.priority) < 0,
            is_flex: spec.is_flex,
            limit: objective.map(|_| Limit {
                ttft: slo,
                serves_late: self.serves_late(request),
                is_clients: spec.ttft_max.is_some(),
            }),
            has_rivals,
            // A tenant leaves the others as many places as it has requests waiting.
            waiting_max: if has_rivals { self.running_max(&cluster).saturating_sub(running).max(1) } else { usize::MAX },
            session: (!self.routing.queues.ignores_sessions.load(Ordering::Relaxed) && spec.sample == 0).then_some(spec.session),
            parent_session: spec.parent_session,
            held_max: self.running_max(&cluster).div_ceil(2),
        };
        (arrival, slo)
    }

    /// Lets time pass for the sessions, and updates each queue that has requests and is due.
    pub(crate) fn update_queues(&self, now: Instant) {
        for served in self.models.iter() {
            let Some(is_empty) = self.routing.queues.by_model.lock().get(served.name()).map(FairQueue::is_empty) else { continue };
            let bound = self.bind(served, None).ok();
            if !bound.as_ref().is_some_and(|bound| bound.are_nodes_late(now, &self.cluster.read())) {
                self.routing.queues.change(served.name(), |queue| queue.tick(now));
            }
            if let Some(bound) = bound.filter(|_| !is_empty) {
                bound.update_capacity(now);
            }
        }
    }

    /// Whether some nodes hold a lease, and all of them are late.
    fn are_nodes_late(&self, now: Instant, cluster: &Cluster) -> bool {
        let leased = self.pool(cluster).filter(|node| node.state.usable());
        let mut known = leased.filter_map(|node| self.nodes.look(now, node)).peekable();
        known.peek().is_some() && known.all(|(_, is_usable)| !is_usable)
    }

    /// O(nodes) a few times a second, else O(1).
    fn update_capacity(&self, now: Instant) {
        if self.routing.queues.change(self.served.name(), |queue| queue.is_due(now)) {
            self.update_queue(now);
        }
    }

    /// O(nodes + tenants).
    fn update_queue(&self, now: Instant) {
        let cluster = self.cluster.read();
        let capacity = self.capacity(now, &cluster);
        let weights = cluster.policy().tenants().map(|(name, tenant)| (tenant.key.owner(), cluster.tenant_weight(name))).collect();
        let update = |queue: &mut FairQueue| queue.update(now, capacity, &weights, |names| cached_blocks(&cluster, names));
        self.routing.queues.change(self.served.name(), update);
        self.relay_queued_turns(now, &cluster);
    }

    /// Tells the other gateways, through one node, which turns wait here.
    fn relay_queued_turns(&self, now: Instant, cluster: &Cluster) {
        let turns = self.routing.queues.change(self.served.name(), |queue| queue.take_queued_turns(now));
        for turns in turns.chunks(CacheUse::TURNS_MAX) {
            let mut usable = self.pool(cluster).filter(|node| self.nodes.is_usable(now, node));
            if let Some(node) = usable.find(|node| self.nodes.cache(node).is_some_and(|cache| cache.relays_turns)) {
                self.nodes.send_frame(&node.name, node.epoch, Frame::QueuedTurns(turns.to_vec()));
            }
        }
    }

    fn capacity(&self, now: Instant, cluster: &Cluster) -> Capacity {
        let mut capacity = Capacity { gateways: cluster.replicas().count(), ..Capacity::default() };
        capacity.split = self.candidates(now, cluster, &[]).1;
        capacity.block_tokens = self.block_tokens() as u32;
        // While all nodes that hold a lease are late, their last heartbeats count.
        let leased = self.pool(cluster).filter(|node| node.state.usable());
        let mut counted: Vec<_> = leased.filter_map(|node| Some((node, self.nodes.look(now, node)?))).collect();
        let is_late = self.are_nodes_late(now, cluster);
        counted.retain(|(_, (_, is_usable))| *is_usable || is_late);
        capacity.is_stale = is_late || self.is_recovering(now);

        let mut waiting = [Vec::new(), Vec::new()];
        let mut usable = Vec::new();
        let mut read_rates = Vec::new();
        for (node, (seen, _)) in counted {
            let load = seen.load;
            usable.push(node);
            capacity.add(&load, self.block_tokens() as u64);
            waiting[usize::from(self.role_of(node) == Role::Prefill)].push(load.waiting);
            if let Some(tiers) = self.nodes.tiers(&node.name, node.epoch) {
                capacity.has_shared_storage |= tiers.shared.is_some();
                for (_, store) in tiers.stores() {
                    capacity.queued_read_blocks += store.queued_read_bytes / self.model.layout.block_bytes() as u64;
                }
                read_rates.extend(tiers.disk.iter().chain(&tiers.shared).map(|store| store.read_bytes_per_s).max());
            }
        }
        capacity.read_blocks_per_s =
            total_rate(&read_rates).map(|bytes_per_s| bytes_per_s / self.model.layout.block_bytes() as f64);
        if SESSION_ADMISSION.is_on(cluster) {
            capacity.session_wait_max = Duration::from_millis(SESSION_WAIT_MAX.get(cluster));
        }
        waiting.into_iter().for_each(|role| capacity.add_role(role));
        let caches = self.caches(&usable);
        capacity.cache_blocks = caches.capacity_blocks();
        capacity.memory_blocks = caches.memory_blocks();
        capacity
    }
}

/// The longest prefix that any node holds.
fn cached_blocks(cluster: &Cluster, names: &[BlockHash]) -> u32 {
    cluster.holders().prefixes(names).iter().map(|prefix| prefix.blocks).max().unwrap_or(0)
}

/// The sum of the nodes' rates. A node that has measured none reports 0, and counts with the mean of the others.
fn total_rate(rates: &[u64]) -> Option<f64> {
    let measured = rates.iter().filter(|rate| **rate > 0).count();
    let sum: f64 = rates.iter().map(|rate| *rate as f64).sum();
    (measured > 0).then(|| sum * rates.len() as f64 / measured as f64)
}
