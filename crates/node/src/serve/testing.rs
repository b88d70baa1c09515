//! Loopback endpoints for unit tests.

use std::path::Path;
use std::time::Duration;

use millrace_net::endpoint::{Endpoint, EndpointConfig};
use millrace_net::pki::{Authority, Identity};
use millrace_types::message::Role;

/// An endpoint with a new certificate, and timeouts that a loaded machine does not reach.
pub(super) fn endpoint(authority: &Authority, dir: &Path, role: Role, name: &str) -> Endpoint {
    let dir = dir.join(name);
    authority.issue(role, name, &dir).unwrap();
    let timeout = Duration::from_secs(60);
    let config = EndpointConfig { idle_timeout: timeout, connect_timeout: timeout, ..EndpointConfig::default() };
    Endpoint::bind(([127, 0, 0, 1], 0).into(), Identity::load(&dir).unwrap(), config).unwrap()
}
