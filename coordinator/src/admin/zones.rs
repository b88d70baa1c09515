//! Zones in admin answers.

use std::time::Instant;

use millrace_control::gateway::Gateway;
use millrace_control::zones::LinkStatus;
use serde_json::{Value, json};

/// `null` for the zone of the nodes that name none.
pub(super) fn name(zone: &str) -> Value {
    json!((!zone.is_empty()).then_some(zone))
}

/// Each direction between two zones, as this gateway sees it.
pub(super) fn links(gateway: &Gateway, now: Instant) -> Vec<Value> {
    let link = |LinkStatus { from, to, bytes_per_s, rtt_us, sent_bytes, state, .. }| {
        json!({"from": name(&from), "to": name(&to), "bytes_per_s": bytes_per_s, "rtt_us": rtt_us, "sent_bytes": sent_bytes,
            "state": state})
    };
    gateway.routing.zones.links(now).into_iter().map(link).collect()
}
