//! Admission: whether a new request is accepted, and the error that its client gets if not. The SLO prediction is the router's.

use std::time::Instant;

use crate::route::NoPlace;
use millrace_cluster::cluster::TenantSetting;
use millrace_types::message::TOKENS_MAX;

use crate::failure::FailureReason;
use crate::gateway::Gateway;
use crate::models::Unbound;
use crate::place::NotPlaced;
use crate::request::{NODES_WAIT_MAX, Prospects, RequestState};
use crate::types::{CACHE_SALT_BYTES_MAX, RequestSpec, SubmitError};

/// `Retry-After` when the cluster does not say how long, seconds.
const RETRY_AFTER_S: u32 = 1;
/// The flex tier, and each of several models, leaves one in so many of a gateway's requests to the others.
const RESERVED_ONE_IN: usize = 8;

impl Gateway {
    /// Tokens of prompt and answer that a request may have, by the cluster's settings.
    #[must_use]
    pub fn tokens_max(&self) -> usize {
        self.cluster.read().config().tokens_max().min(TOKENS_MAX)
    }

    /// Whether a request may be submitted at all, by the cluster's settings and its nodes' protocol versions.
    pub fn validate(&self, spec: &RequestSpec) -> Result<(), SubmitError> {
        if spec.is_revoked(&self.cluster.read()) {
            return Err(SubmitError::KeyRevoked);
        }
        check(spec, self.tokens_max())?;
        if !self.has_capacity(spec.is_flex) {
            return Err(SubmitError::NoCapacity);
        }
        if spec.delivered.len() >= spec.sampling.max_new as usize {
            return Err(SubmitError::Invalid("every token is delivered already".into()));
        }
        Ok(())
    }

    /// The requests that may be open here. The default of `request.running_max` stands for as many as memory holds.
    pub fn running_max(&self, cluster: &millrace_cluster::cluster::Cluster) -> usize {
        match cluster.config().running_max() {
            crate::types::REQUESTS_MAX => self.registry.capacity(),
            lowered => lowered,
        }
    }

    /// Whether `request.running_max` allows another request of this model and tier.
    fn has_capacity(&self, is_flex: bool) -> bool {
        let running_max = self.running_max(&self.cluster.read());
        let running = self.registry.running();
        let free = running_max.saturating_sub(running);
        if free > running_max.div_ceil(RESERVED_ONE_IN) {
            return true;
        }

        let has_rivals = self.models.iter().nth(1).is_some();
        let taken = match (is_flex, has_rivals) {
            (true, _) => running,
            (false, true) => self.requests_without_flex(),
            (false, false) => 0,
        };
        taken < free
    }

    /// Gives a request its tenant's tier. The flex tier has no TTFT SLO of its own.
    pub(crate) fn apply_tier(&self, spec: &mut RequestSpec) {
        spec.is_flex |= self.cluster.read().tenant_setting(&spec.tenant, TenantSetting::FLEX) != 0;
        if spec.is_flex {
            spec.ttft_max = None;
        }
    }

    /// Tells a request the SLO by which it is judged.
    pub(crate) fn note_slo(&self, request: &mut RequestState) {
        let slo = crate::place::objective(&self.cluster.read(), request.spec());
        request.slo = slo.filter(|_| !request.spec().is_flex);
    }

    /// Tells a request without a place whether its nodes are only late or busy. It then waits for them without a timeout. O(nodes).
    pub(crate) fn note_prospects(&self, now: Instant, request: &mut RequestState) {
        let is_recovering = self.is_recovering(now);
        let cluster = self.cluster.read();
        request.prospects = Prospects::default();
        for node in self.pool(&cluster).filter(|node| node.state.usable()) {
            let Some((seen, is_usable)) = self.nodes.look(now, node) else { continue };
            request.prospects.has_late_node |= !is_usable && (seen.silent < NODES_WAIT_MAX || is_recovering);
            request.prospects.has_busy_node |= seen.load.running > 0 || seen.load.queued_tokens > 0;
        }
    }

    /// Judges a new request by its first placement; one that only has to wait for a moment is not an error.
    pub fn admit(&self, now: Instant, request: &mut RequestState, placed: Result<(), NotPlaced>) -> Result<(), SubmitError> {
        // The machine asks for a place first; this is that answer.
        let _ = request.poll();
        match placed {
            Ok(()) => Ok(()),
            Err(NotPlaced::OverLimit(reason)) => Err(SubmitError::OverLimit(FailureReason::OverLimit.detail(&reason))),
            Err(_) if request.is_queued() || request.awaits_holder() => Ok(()),
            Err(_) if request.ended() => Err(SubmitError::NoCapacity),
            Err(error @ NotPlaced::NoTenant(_)) => Err(SubmitError::NotReady(error.to_string())),
            Err(error @ (NotPlaced::NoPlace(NoPlace::NoNodes) | NotPlaced::Unsent))
                if self.any_heard(now) || request.prospects.has_late_node || request.hold_max.is_some() =>
            {
                request.unplaced(now, false, error.to_string());
                Ok(())
            }
            Err(NotPlaced::Unsent) => Err(self.refusal(request, NoPlace::NoNodes)),
            Err(NotPlaced::NoPlace(error)) => Err(self.refusal(request, error)),
        }
    }

    fn refusal(&self, request: &RequestState, error: NoPlace) -> SubmitError {
        let spec = request.spec();
        match error {
            NoPlace::NoNodes => SubmitError::NoNodes { detail: Unbound::NoNodes(self.model.name.clone()).to_string() },
            NoPlace::TooBig { largest_blocks, .. } => SubmitError::TooLong {
                tokens: spec.tokens.len() + 1, // the least that an answer has
                max: largest_blocks as usize * self.block_tokens(),
            },
            NoPlace::Overloaded { ttft_us, retry_after_us, .. } => too_late(ttft_us, retry_after_us),
        }
    }

    /// Whether a member that may take requests was heard from here not long ago, though its link may have ended: after a pause all are made anew.
    fn any_heard(&self, now: Instant) -> bool {
        let cluster = self.cluster.read();
        let mut members = self.pool(&cluster).filter(|node| node.state.usable());
        members.any(|node| self.nodes.seen(now, &node.name, node.epoch).is_some_and(|seen| seen.silent < NODES_WAIT_MAX))
    }
}

/// The refusal of a request whose first token would come `late_us` after its SLO.
pub(crate) fn too_late(ttft_us: u64, late_us: u64) -> SubmitError {
    let seconds = u32::try_from(late_us.div_ceil(1_000_000)).unwrap_or(u32::MAX);
    SubmitError::TooLate { ttft_us, slo_us: ttft_us.saturating_sub(late_us), retry_after_s: seconds.max(RETRY_AFTER_S) }
}

fn check(spec: &RequestSpec, tokens_max: usize) -> Result<(), SubmitError> {
    if spec.tokens.is_empty() {
        return Err(SubmitError::Invalid("the prompt is empty".into()));
    }
    if spec.sampling.max_new == 0 {
        return Err(SubmitError::Invalid("no token is asked for".into()));
    }
    if spec.cache_salt.len() > CACHE_SALT_BYTES_MAX {
        return Err(SubmitError::Invalid(format!("cache_salt: at most {CACHE_SALT_BYTES_MAX} bytes")));
    }
    match spec.tokens.len().saturating_add(spec.sampling.max_new as usize) {
        tokens if tokens > tokens_max => Err(SubmitError::TooLong { tokens, max: tokens_max }),
        _ => Ok(()),
    }
}
