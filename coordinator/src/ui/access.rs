//! Who may see the live page, and whose requests.

use std::net::IpAddr;

use axum::http::{HeaderMap, StatusCode, header};
use millrace_api::auth::{authenticate, has_tenants, is_listed};
use millrace_api::cross_site::names_this_machine;
use millrace_api::error::ApiError;
use millrace_api::key_file::KeyFile;
use millrace_cluster::cluster::Policy;

/// Headers that show a proxy on the way, or a web page of another origin.
const RELAYED: [&str; 4] = ["forwarded", "x-forwarded-for", "x-real-ip", "origin"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Viewer {
    Admin,
    Tenant(String),
}

#[derive(Clone, Copy, Default)]
pub(super) struct Keys<'a> {
    pub(super) admin: Option<&'a KeyFile>,
    pub(super) api: Option<&'a KeyFile>,
}

impl Viewer {
    /// The only tenant whose requests it sees.
    pub(super) fn tenant(self) -> Option<String> {
        match self {
            Self::Admin => None,
            Self::Tenant(name) => Some(name),
        }
    }
}

/// An admin key shows everything from anywhere. On loopback an API key shows its tenant's requests, and no key shows everything, but only
/// in a cluster without keys and tenants: otherwise a tenant could see more by leaving its key out.
pub(super) fn viewer(policy: &Policy, keys: Keys, peer: Option<IpAddr>, headers: &HeaderMap) -> Result<Viewer, ApiError> {
    if keys.admin.is_some_and(|file| is_listed(file, headers)) {
        return Ok(Viewer::Admin);
    }
    let refused = |message| ApiError::new(StatusCode::UNAUTHORIZED, "admin_key_required", message);
    if !is_local(peer, headers) {
        return Err(refused("Beyond loopback, this page needs a key from the coordinators' --admin-key-file"));
    }
    let caller = authenticate(policy, keys.api, headers)?;
    if headers.contains_key(header::AUTHORIZATION) || headers.contains_key("x-api-key") {
        return Ok(Viewer::Tenant(caller.tenant));
    }
    if keys.admin.is_some() {
        return Err(refused("This page needs an admin key or an API key"));
    }
    Ok(if has_tenants(policy) { Viewer::Tenant(caller.tenant) } else { Viewer::Admin })
}

/// `Host` counts too, because a web page can point its own name at 127.0.0.1 (DNS rebinding).
fn is_local(peer: Option<IpAddr>, headers: &HeaderMap) -> bool {
    let is_loopback = peer.is_some_and(|ip| ip.to_canonical().is_loopback());
    is_loopback && names_this_machine(headers) && !RELAYED.iter().any(|name| headers.contains_key(*name))
}

#[cfg(test)]
mod tests {
    use millrace_cluster::cluster::{ApiKeyDigest, Cluster, Command, Limits, PolicyCommand};
    use millrace_types::identity::TenantKey;

    use super::*;

    const ACME: (&str, &str) = ("authorization", "Bearer mlr-acme");

    fn cluster() -> Cluster {
        let (mut cluster, api_key, limits) = (Cluster::new(), Some(ApiKeyDigest::of("mlr-acme")), Limits::default());
        cluster.apply_entry(
            1,
            &Command::Policy(PolicyCommand::CreateTenant { name: "acme".into(), key: TenantKey([2; 32]), api_key, limits }).into(),
        );
        cluster
    }

    fn ask(cluster: &Cluster, peer: &str, more: &[(&'static str, &str)]) -> Option<Viewer> {
        let mut headers = HeaderMap::new();
        for (name, value) in [("host", "localhost:8080")].iter().chain(more) {
            headers.insert(*name, value.parse().unwrap());
        }
        viewer(cluster.policy(), Keys::default(), peer.parse().ok(), &headers).ok()
    }

    #[test]
    fn only_a_direct_visit_over_loopback_needs_no_admin_key() {
        let cluster = cluster();
        for (peer, host) in [("127.0.0.1", "127.0.0.1:80"), ("::1", "[::1]:8080"), ("::ffff:127.0.0.1", "LOCALHOST")] {
            assert_eq!(ask(&Cluster::new(), peer, &[("host", host)]), Some(Viewer::Admin), "{peer}");
        }
        assert_eq!(ask(&cluster, "192.0.2.1", &[]), None);
        assert_eq!(ask(&cluster, "192.0.2.1", &[ACME]), None);
        assert_eq!(ask(&cluster, "unknown", &[]), None);
        for header in [("host", "localhost.example"), ("x-forwarded-for", "127.0.0.1"), ("origin", "https://a.example")] {
            assert_eq!(ask(&cluster, "127.0.0.1", &[header]), None, "{header:?}");
        }
    }

    #[test]
    fn a_key_shows_one_tenant_and_cannot_be_left_out_once_keys_are_required() {
        let mut cluster = cluster();
        assert_eq!(ask(&cluster, "127.0.0.1", &[ACME]), Some(Viewer::Tenant("acme".into())));
        assert_eq!(ask(&cluster, "127.0.0.1", &[("x-api-key", "mlr-acme")]), Some(Viewer::Tenant("acme".into())));
        assert_eq!(ask(&cluster, "127.0.0.1", &[("authorization", "Bearer EMPTY")]), Some(Viewer::Tenant("default".into())));
        assert_eq!(ask(&cluster, "127.0.0.1", &[]), Some(Viewer::Tenant("default".into())));
        assert_eq!(ask(&cluster, "127.0.0.1", &[("authorization", "Bearer mlr-wrong")]), None);
        cluster.apply_entry(
            2,
            &Command::Policy(PolicyCommand::SetConfig { if_version: None, set: vec![("auth.required".into(), Some(1))] }).into(),
        );
        assert_eq!(ask(&cluster, "127.0.0.1", &[]), None);
        assert_eq!(ask(&cluster, "127.0.0.1", &[ACME]), Some(Viewer::Tenant("acme".into())));
    }
}
