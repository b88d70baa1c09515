//! Zones in admin answers.

use std::time::Instant;

use millrace_admin::status::ZoneLink;
use millrace_control::gateway::Gateway;
use millrace_control::zones::LinkStatus;

/// `None` for the zone of the nodes that name none.
pub(super) fn name(zone: &str) -> Option<String> {
    (!zone.is_empty()).then(|| zone.to_owned())
}

/// Each direction between two zones, as this gateway sees it.
pub(super) fn links(gateway: &Gateway, now: Instant) -> Vec<ZoneLink> {
    let link = |LinkStatus { from, to, bytes_per_s, rtt_us, sent_bytes, state }| ZoneLink {
        from: name(&from),
        to: name(&to),
        bytes_per_s,
        rtt_us,
        sent_bytes,
        state: state.to_owned(),
    };
    gateway.routing.zones.links(now).into_iter().map(link).collect()
}
