//! Scale from zero: requests for a model without nodes wait for one, and an idle model asks the autoscaler for none.
//!
//! The caller does the waiting. It keeps a [`Held`] for each request, and asks [`Gateway::availability`] until that changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::ids::Epoch;

use crate::gateway::Gateway;
use crate::models::Served;
use crate::types::DEFAULT_TENANT;

/// Requests that one gateway holds for one model. A tenant may add one while it has fewer than there are places left.
pub(crate) const HELD_MAX: usize = 1024;
/// A node that the log lists as up becomes usable or loses its lease within this time. If not, this gateway is cut off from it.
const UNHEARD_MAX: Duration = Duration::from_secs(15);

/// The operator's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScaleToZero {
    /// A request waits this long for a model's first node.
    pub timeout: Duration,
    /// A model needs no node after this long without a request.
    pub idle: Duration,
}

impl ScaleToZero {
    /// `None` for a timeout of zero, which turns the feature off.
    pub fn new(timeout: Duration, idle: Duration) -> Option<Self> {
        (!timeout.is_zero()).then_some(Self { timeout, idle })
    }
}

/// Whether a model's requests go to the router.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// They do, and are refused there if the model has no usable node.
    Routed,
    /// They wait for a node, at most this long.
    Held(Duration),
}

/// What a gateway knows of one model's demand.
#[derive(Debug, Default)]
pub(crate) struct Standby {
    /// By tenant.
    held: BTreeMap<String, usize>,
    /// When the model last had a request or work, or was first seen with a node.
    active: Option<Instant>,
    /// The newest node that is up in the log while none is usable here, and since when.
    unheard: Option<(Epoch, Instant)>,
}

/// A request's place among those that wait for a model. Dropping it frees the place.
pub struct Held {
    served: Arc<Served>,
    tenant: String,
}

impl Drop for Held {
    fn drop(&mut self) {
        let held = &mut self.served.standby.lock().held;
        held.entry(self.tenant.clone()).and_modify(|count| *count -= 1);
        held.retain(|_, count| *count > 0);
    }
}

impl Served {
    /// Requests that wait for this model's first node.
    pub fn held_requests(&self) -> usize {
        self.standby.lock().held.values().sum()
    }

    /// Takes a place among them; `None` if the tenant has its share.
    pub fn hold(self: &Arc<Self>, tenant: &str) -> Option<Held> {
        let held = &mut self.standby.lock().held;
        if held.get(tenant).copied().unwrap_or(0) >= HELD_MAX - held.values().sum::<usize>() {
            return None;
        }
        *held.entry(tenant.to_owned()).or_default() += 1;
        Some(Held { served: self.clone(), tenant: tenant.to_owned() })
    }

    /// The model has a request, so its idle time starts again.
    pub fn note_request(&self, now: Instant) {
        self.standby.lock().active = Some(now);
    }
}

impl Gateway {
    /// Turns scale from zero on, before the first request.
    pub fn scale_to_zero(&self, settings: ScaleToZero) {
        let _ = self.routing.scale_to_zero.set(settings);
    }

    /// Takes the state's lock. O(nodes).
    pub fn availability(&self, now: Instant, served: &Arc<Served>) -> Availability {
        let weights_wait = self.weights_wait(&self.cluster.read_recursive(), served);
        let start_wait = self.routing.scale_to_zero.get().map(|settings| settings.timeout);
        let Some(timeout) = weights_wait.max(start_wait) else { return Availability::Routed };
        let is_usable = |bound: Self| bound.pool(&self.cluster.read()).any(|node| self.nodes.is_usable(now, node));
        if self.bind(served, None).is_ok_and(is_usable) {
            served.standby.lock().unheard = None;
            return Availability::Routed;
        }
        let newest = {
            let cluster = self.cluster.read();
            let up = cluster.nodes().filter(|node| node.state.usable() && !self.nodes.is_indexing(&node.name, node.epoch));
            let serving = self.serving_weights(&cluster, served);
            let up = up.filter(|node| serving.is_none_or(|(weights, _)| weights == node.model.weights));
            up.filter(|node| self.models.of_node(&node.model).is_some_and(|own| Arc::ptr_eq(own, served)))
                .map(|node| node.epoch)
                .max()
        };
        let unheard = &mut served.standby.lock().unheard;
        *unheard = newest.map(|epoch| unheard.filter(|(known, _)| *known == epoch).unwrap_or((epoch, now)));
        let is_cut_off = unheard.is_some_and(|(_, since)| now.saturating_duration_since(since) >= UNHEARD_MAX);
        if is_cut_off { Availability::Routed } else { Availability::Held(timeout) }
    }

    /// Whether requests for some model wait for its first node, so that the gateway is ready without one.
    pub(crate) fn holds_requests(&self, now: Instant) -> bool {
        self.models.iter().any(|served| self.availability(now, served) != Availability::Routed)
    }

    /// Whether a request for some model would be served, at once or after its wait.
    pub fn ready(&self, now: Instant) -> Result<(), &'static str> {
        if self.cluster.read().tenant(DEFAULT_TENANT).is_none() {
            return Err("the default tenant has no key yet");
        }
        if self.holds_requests(now) || self.can_serve(now) { Ok(()) } else { Err("no usable node") }
    }

    /// Whether the autoscaler may remove all nodes of a model. Takes the state's lock.
    pub(crate) fn is_idle(&self, now: Instant, served: &Arc<Served>) -> bool {
        let Some(settings) = self.routing.scale_to_zero.get() else { return false };
        let nodes = self.usable_nodes(now, served);
        let mut loads = nodes.iter().filter_map(|node| self.nodes.seen(now, &node.name, node.epoch)).map(|seen| seen.load);
        let has_work = loads.any(|load| load.running > 0 || load.waiting > 0 || load.queued_tokens > 0);
        let mut standby = served.standby.lock();
        // A gateway that has just started does not know how long the nodes have been idle.
        if has_work || !standby.held.is_empty() || standby.active.is_none() && !nodes.is_empty() {
            standby.active = Some(now);
            return false;
        }
        standby.active.is_none_or(|active| now.saturating_duration_since(active) >= settings.idle)
    }
}
