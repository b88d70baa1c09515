//! Whether a node's engine still works, and what the node says when it does not.
//!
//! An engine that fails every request looks idle, and would draw all traffic. But one tenant's input can also fail any number of
//! requests in a row. So the node then runs a prompt of its own, alone, and gives the engine up only if that fails too.

use alloc::string::String;
use alloc::vec;
use alloc::vec::Vec;

use millrace_types::engine::LOGITS_NOT_FINITE;
use millrace_types::identity::TenantKey;
use millrace_types::ids::ReplicaId;
use millrace_types::message::{Assignment, AttemptFailed, FailKind, Frame, Ticket, Trial};
use millrace_types::sampling::Sampling;

use super::{Node, NodeOutput};
use crate::batch::{ENGINE_CHECK, SchedulerInput};

/// Sequences that fail in the engine, without a token between them, before the node checks it.
const FAILURES_MAX: u32 = 4;
/// How long the check may wait for its turn.
const CHECK_TIMEOUT_US: u64 = 60_000_000;

impl Node {
    /// For [`NodeDetails::engine_stalled_s`](millrace_types::message::NodeDetails::engine_stalled_s).
    #[must_use]
    pub fn engine_stalled_s(&self) -> u32 {
        self.watchdog.stalled_us().map_or(0, |us| (us / 1_000_000) as u32)
    }

    /// Counts a sequence's failure if the engine may be its cause.
    pub(super) fn count_failure(&mut self, failed: &AttemptFailed) {
        let is_engines = failed.kind == FailKind::Engine || failed.detail == LOGITS_NOT_FINITE;
        let Some(failures) = self.engine_failures.as_mut().filter(|_| is_engines) else { return };
        *failures = failures.saturating_add(1);
        if failed.attempt == ENGINE_CHECK {
            self.effects.push_back(NodeOutput::EngineBroken(failed.detail.clone()));
        } else if *failures >= FAILURES_MAX && !self.batch.knows(ENGINE_CHECK) {
            *failures = 0;
            self.batch.feed(self.now, SchedulerInput::Add(check()));
        }
    }

    /// The process is about to end because of its engine. Tells the gateways which requests that was computing.
    pub(super) fn on_engine_failed(&mut self) {
        let computing: Vec<_> = self.batch.computing().collect();
        if let Some(attempt) = self.batch.on_trial().filter(|attempt| !computing.contains(attempt)) {
            self.tell_gateway(attempt, Frame::Trial(attempt, Trial::Ended));
        }
        for attempt in computing {
            let failed = AttemptFailed {
                attempt,
                kind: FailKind::EngineDied,
                detail: String::from("the engine failed in a step with this request"),
            };
            self.tell_gateway(attempt, Frame::Failed(failed));
        }
    }
}

/// One token after a prompt of one. It belongs to no tenant and no gateway.
pub(super) fn check() -> Assignment {
    Assignment::new(Ticket {
        attempt: ENGINE_CHECK,
        gateway: ReplicaId(0),
        decode: None,
        tokens: vec![0],
        prompt_tokens: 1,
        sampling: Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: true },
        tenant_key: TenantKey([0; 32]),
        cache_salt: Vec::new(),
        budget_us: CHECK_TIMEOUT_US,
        trace: [0; 25],
    })
}
