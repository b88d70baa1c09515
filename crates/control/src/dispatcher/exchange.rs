//! What a dispatcher hears from its nodes, and tells them. Through the nodes it learns of the other gateways.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Node;
use millrace_types::ids::NodeId;
use millrace_types::message::{CacheUse, Charge, Frame, NodeReport, Passed, QueueReport, QueuedTurn, Reservation, TenantWork};

use super::price::Prices;
use super::{Context, Dispatcher, UPDATE_INTERVAL};
use crate::sessions::NodeTurn;

/// The part of a node's report that is for the dispatcher.
pub(crate) struct News {
    pub turns: Vec<NodeTurn>,
    queued_turns: Vec<QueuedTurn>,
    reservations: Vec<Reservation>,
    charges: Vec<Charge>,
    free_blocks: u32,
}

impl News {
    pub(crate) fn take_from(report: &mut NodeReport) -> Self {
        use std::mem::take;
        let mut turns = Vec::new();
        let mut queued_turns = Vec::new();
        if let Some(cache) = &mut report.cache {
            let details = take(&mut cache.session_ranks).into_iter().zip(take(&mut cache.session_requests));
            turns.extend(take(&mut cache.sessions).into_iter().zip(details).map(|(report, (rank, request))| NodeTurn {
                report,
                rank,
                request,
            }));
            queued_turns = take(&mut cache.queued_turns);
        }

        let flex = report.tenants.iter().find(|part| part.granted_priority == TenantWork::FLEX_PRIORITY);
        let used_blocks = report.work.used_blocks.saturating_sub(flex.map_or(0, |flex| flex.blocks));
        let free_blocks = report.load.total_blocks.saturating_sub(used_blocks);
        Self { turns, queued_turns, reservations: take(&mut report.reservations), charges: take(&mut report.charges), free_blocks }
    }
}

impl Dispatcher {
    /// A node has reported. Requests that wait may fit now.
    pub(super) fn hear(&mut self, cx: Context, node: NodeId, news: News) {
        for turn in news.turns {
            self.sessions.hear(cx.now, node, turn);
        }
        for turn in news.queued_turns {
            self.sessions.hear_queued(cx.now, turn);
        }
        for charge in news.charges {
            if let Some((name, weight)) = self.tenants.get(&charge.owner) {
                self.accounts.hear(charge, name, *weight);
            }
        }

        self.free_blocks.insert(node, news.free_blocks);
        self.reservations.hear(node, news.reservations);
        self.schedule(cx);
    }

    /// Looks at the nodes as a whole, acts on the time, and reports. O(nodes + tenants + waiting) a few times a second, else O(1).
    pub(super) fn update_if_due(&mut self, cx: Context) {
        let Context { now, cluster, .. } = cx;
        if self.next_update.is_some_and(|next| now < next) {
            return;
        }
        self.next_update = Some(now + UPDATE_INTERVAL);
        let tenants =
            cluster.policy().tenants().map(|(name, tenant)| (tenant.key.owner(), (name.to_owned(), cluster.tenant_weight(name))));
        self.tenants = tenants.collect();

        let Ok(bound) = cx.gateway.bind(cx.served, None) else { return };
        let was_timed = self.capacity.times.is_some();
        self.capacity = bound.capacity(now, cluster).or_last(&self.capacity);
        if !was_timed {
            // The first requests were charged by a guess, which may be wrong a hundredfold.
            let prices = Prices::of(&self.capacity);
            self.requests.values_mut().for_each(|request| self.accounts[request.account].charge(request.bill.settle(&prices)));
        }
        self.accounts.fade(now, self.capacity.ns_per_token());
        self.sessions.update(now, self.capacity, |owner| self.tenants.get(&owner).map(|(_, weight)| *weight));

        let leased = Vec::from_iter(bound.pool(cluster).filter(|node| node.state.usable()));
        let ids = BTreeSet::from_iter(leased.iter().map(|node| node.node));
        self.reservations.keep_nodes(|node| ids.contains(&node));
        self.free_blocks.retain(|node, _| ids.contains(node));

        let usable = Vec::from_iter(leased.into_iter().filter(|node| bound.nodes.is_usable(now, node)));
        self.report(cx, &usable);
    }

    /// Repeats the reservations, and names the sessions that nodes must keep or release. One node passes on what the other gateways need.
    fn report(&mut self, cx: Context, usable: &[&Node]) {
        let turns = self.take_queued_turns(cx.now);
        let mut sessions = QueueReport::default();
        for turn in turns.iter().filter(|turn| turn.report.idle_us.is_none()) {
            let session = (turn.report.owner, turn.report.turn.session);
            if turn.is_held {
                sessions.held_sessions.push(session);
            } else if !turn.rank.is_outside {
                sessions.waiting_sessions.push(session);
            }
        }
        let has_sessions = sessions != QueueReport::default();
        let reserved = self.reservations.nodes_to_tell(true);
        for node in usable.iter().filter(|node| has_sessions || reserved.contains(&node.node)) {
            self.send(cx, node, sessions.clone());
        }

        let charges = self.accounts.take_charges();
        let Some(relay) = usable.iter().find(|node| cx.gateway.nodes.cache_load(&node.name, node.epoch).is_some()) else { return };
        if !charges.is_empty() {
            self.send(cx, relay, QueueReport { charges, ..QueueReport::default() });
        }
        for turns in turns.chunks(CacheUse::TURNS_MAX) {
            self.send(cx, relay, QueueReport { turns: turns.to_vec(), ..QueueReport::default() });
        }
    }

    /// Tells the nodes whose reservation has changed, so that the other gateways do not take what becomes free there.
    pub(super) fn report_reservations(&mut self, cx: Context) {
        for node in self.reservations.nodes_to_tell(false).into_iter().filter_map(|node| cx.cluster.node(node)) {
            self.send(cx, node, QueueReport::default());
        }
    }

    /// Every report has the gateway's current reservation on its node.
    fn send(&mut self, cx: Context, node: &Node, mut report: QueueReport) {
        report.reservation = self.reservations.tell(node.node).map(|(request, obstacle)| Reservation {
            request,
            standing: self.standing(cx.now, &self.waiting[&request]),
            lack: obstacle.lack,
            blocks: obstacle.blocks,
            passed: Passed::default(),
        });
        cx.gateway.nodes.send_frame(&node.name, node.epoch, Frame::QueueReport(report));
    }

    /// The turns that the other gateways are to hear of now. A retry or a resumed stream can wait for longer than its node's last
    /// report counts, so they hear of those too. O(waiting).
    pub(super) fn take_queued_turns(&mut self, now: Instant) -> Vec<QueuedTurn> {
        let repeat_interval = Duration::from_micros(CacheUse::REPEAT_US / 2);
        let mut turns = std::mem::take(&mut self.withdrawn);
        for (id, waiter) in &mut self.waiting {
            if waiter.announced.is_none_or(|then| now >= then + repeat_interval) {
                // During a stall and the recovery from it, no node may get this. So it is repeated until one after them.
                waiter.announced = (!self.capacity.is_stale).then_some(now);
                turns.extend(self.requests[id].queued_turn(now, waiter.is_held, None));
            }
        }
        turns
    }
}
