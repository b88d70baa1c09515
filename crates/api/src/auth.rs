//! Who asks: `Authorization: Bearer KEY` or `x-api-key: KEY` names the tenant. Nothing in a body does.

use axum::http::{HeaderMap, StatusCode, header};
use millrace_cluster::cluster::{ApiKeyDigest, Limits, Policy};

use super::error::ApiError;
use super::key_file::{API_KEY_BYTES_MAX, KeyFile};
use millrace_control::types::DEFAULT_TENANT;

/// What all keys of this cluster begin with.
pub const API_KEY_PREFIX: &str = "mlr-";
/// What a client that must send a key sends in place of none.
const PLACEHOLDERS: [&str; 2] = ["EMPTY", "none"];

/// Whoever sent a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The tenant.
    pub tenant: String,
    /// How much it may ask.
    pub limits: Limits,
}

/// The tenant that a request's headers name. With a key file every request needs a key, and the file's keys belong to the default tenant.
///
/// # Errors
/// 401: an unknown key, or none where one is needed.
pub fn authenticate(policy: &Policy, file: Option<&KeyFile>, headers: &HeaderMap) -> Result<Caller, ApiError> {
    identify(policy, file, headers).map(|(caller, _)| caller)
}

/// [`authenticate`], and the digest of the key that was accepted, if any.
///
/// # Errors
/// The same.
pub fn identify(policy: &Policy, file: Option<&KeyFile>, headers: &HeaderMap) -> Result<(Caller, Option<ApiKeyDigest>), ApiError> {
    let bearer = headers.get(header::AUTHORIZATION).and_then(|value| bearer(value.to_str().ok()?));
    // Anthropic's clients use this header. A proxy in between may set it for its own purposes, so a bearer token comes first.
    let anthropic = headers.get("x-api-key").and_then(|value| value.to_str().ok()).map(str::trim).filter(|key| !key.is_empty());
    let ours = |key: &&str| key.starts_with(API_KEY_PREFIX);
    let key = bearer.filter(ours).or(anthropic.filter(ours)).or(bearer).or(anthropic);
    let is_open = !requires_keys(policy, file);
    if is_open && !offers_key(policy, headers, [bearer, anthropic]) {
        return Ok((default_caller(policy), None));
    }

    // The setting may have come with the first tenant, to the surprise of the clients that were there before.
    let cause = if is_open || file.is_some() { "" } else { "; keys are required while the setting auth.required is true" };
    let Some(key) = key else {
        return Err(refused(&format!(
            "You didn't provide an API key: send `Authorization: Bearer KEY` or `x-api-key: KEY`{cause}"
        )));
    };
    // The key itself is not repeated: answers end up in logs.
    let digest = (key.len() <= API_KEY_BYTES_MAX).then(|| ApiKeyDigest::of(key));
    match digest.and_then(|digest| policy.tenant_of(&digest)) {
        Some((name, tenant)) => Ok((Caller { tenant: name.to_owned(), limits: tenant.limits }, digest)),
        None if file.zip(digest).is_some_and(|(file, digest)| file.contains(&digest)) => Ok((default_caller(policy), digest)),
        None if key.starts_with(['"', '\'']) => Err(refused("Incorrect API key provided: send it without quotes")),
        None if is_open => Err(refused("Incorrect API key provided; to use the default tenant, send no key or the key EMPTY")),
        None => Err(refused(&format!("Incorrect API key provided{cause}"))),
    }
}

/// Whether a request without a key is refused.
#[must_use]
pub fn requires_keys(policy: &Policy, file: Option<&KeyFile>) -> bool {
    file.is_some() || policy.config().auth_required()
}

/// Whether the cluster has a tenant beside the default one.
#[must_use]
pub fn has_tenants(policy: &Policy) -> bool {
    policy.tenants().any(|(name, _)| name != DEFAULT_TENANT)
}

/// Whether a key that [`identify`] has accepted would still be.
#[must_use]
pub fn is_valid(policy: &Policy, file: Option<&KeyFile>, key: &ApiKeyDigest) -> bool {
    policy.tenant_of(key).is_some() || file.is_some_and(|file| file.contains(key))
}

/// Whether a request to an open cluster means to name a tenant. The SDKs always send some key, so without tenants any foreign one counts
/// as none. Beside tenants it may be a tenant's key that was mangled, and that request must not run as the default tenant's.
fn offers_key(policy: &Policy, headers: &HeaderMap, keys: [Option<&str>; 2]) -> bool {
    // In the raw bytes, to find one in quotes of any kind, or without its scheme.
    let mut values = ["authorization", "x-api-key"].into_iter().flat_map(|name| headers.get_all(name));
    let has_our_prefix = values.any(|value| memchr::memmem::find(value.as_bytes(), API_KEY_PREFIX.as_bytes()).is_some());

    let is_placeholder = |key: &str| PLACEHOLDERS.iter().any(|placeholder| key.eq_ignore_ascii_case(placeholder));
    has_our_prefix || has_tenants(policy) && !keys.into_iter().flatten().all(is_placeholder)
}

/// Whether the request's bearer token is one of the file's keys.
#[must_use]
pub fn is_listed(file: &KeyFile, headers: &HeaderMap) -> bool {
    listed_key(file, headers).is_some()
}

/// The digest of the request's bearer token, if it is one of the file's keys.
#[must_use]
pub fn listed_key(file: &KeyFile, headers: &HeaderMap) -> Option<ApiKeyDigest> {
    let key = headers.get(header::AUTHORIZATION).and_then(|value| bearer(value.to_str().ok()?))?;
    (key.len() <= API_KEY_BYTES_MAX).then(|| ApiKeyDigest::of(key)).filter(|digest| file.contains(digest))
}

fn default_caller(policy: &Policy) -> Caller {
    let limits = policy.tenant(DEFAULT_TENANT).map(|tenant| tenant.limits).unwrap_or_default();
    Caller { tenant: DEFAULT_TENANT.into(), limits }
}

fn bearer(value: &str) -> Option<&str> {
    let (scheme, key) = value.split_once(' ')?;
    let key = key.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !key.is_empty()).then_some(key)
}

fn refused(message: &str) -> ApiError {
    ApiError::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use millrace_cluster::cluster::{Cluster, Command, PolicyCommand};
    use millrace_types::identity::TenantKey;

    use super::*;

    fn cluster() -> Cluster {
        let mut cluster = Cluster::new();
        let limits = Limits { running_max: 3, ..Limits::default() };
        let (key, api_key) = (TenantKey([2; 32]), Some(ApiKeyDigest::of("mlr-secret")));
        cluster.apply_entry(1, &Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([1; 32]) }.into());
        cluster.apply_entry(2, &Command::Policy(PolicyCommand::CreateTenant { name: "acme".into(), key, api_key, limits }).into());
        cluster
    }

    fn ask(cluster: &Cluster, authorization: Option<&str>) -> Result<String, StatusCode> {
        let mut headers = HeaderMap::new();
        authorization.map(|value| headers.insert(header::AUTHORIZATION, HeaderValue::from_bytes(value.as_bytes()).unwrap()));
        authenticate(cluster.policy(), None, &headers).map(|caller| caller.tenant).map_err(|error| error.status)
    }

    #[test]
    fn a_key_names_its_tenant_and_nothing_else_does() {
        let mut cluster = cluster();
        assert_eq!(ask(&cluster, None).as_deref(), Ok(DEFAULT_TENANT));
        assert_eq!(ask(&cluster, Some("Bearer mlr-secret")).as_deref(), Ok("acme"));
        assert_eq!(ask(&cluster, Some("bearer  mlr-secret ")).as_deref(), Ok("acme"));
        for wrong in ["Bearer mlr-other", &format!("Bearer mlr-{}", "x".repeat(600))] {
            assert_eq!(ask(&cluster, Some(wrong)), Err(StatusCode::UNAUTHORIZED), "{wrong:?}");
        }
        let foreign = ["Bearer EMPTY", "Bearer ", "Bearer", "Basic dXNlcjpwYXNz", "Digest username=\"x\""];
        for none in foreign {
            assert_eq!(ask(&cluster, Some(none)).as_deref(), Ok(DEFAULT_TENANT), "{none:?} is what clients send that have no key");
        }
        let set = vec![("auth.required".into(), Some(1))];
        cluster.apply_entry(3, &Command::Policy(PolicyCommand::SetConfig { if_version: None, set }).into());
        for none in foreign.map(Some).into_iter().chain([None]) {
            assert_eq!(ask(&cluster, none), Err(StatusCode::UNAUTHORIZED), "{none:?}");
        }
        assert_eq!(ask(&cluster, Some("Bearer mlr-secret")).as_deref(), Ok("acme"));
    }

    #[test]
    fn beside_tenants_a_key_that_matches_nothing_is_refused_although_none_is_required() {
        let mangled = ["Bearer \"mlr-secret\"", "Bearer 'mlr-secret'", "Bearer \u{201c}mlr-secret\u{201d}", "mlr-secret"];
        let foreign = ["Bearer $ACME_KEY", "Bearer secret"];
        for wrong in mangled.iter().chain(&foreign) {
            assert_eq!(ask(&cluster(), Some(wrong)), Err(StatusCode::UNAUTHORIZED), "{wrong}");
        }
        assert_eq!(ask(&cluster(), Some("Bearer none")).as_deref(), Ok(DEFAULT_TENANT));
        for any in foreign {
            assert_eq!(ask(&Cluster::new(), Some(any)).as_deref(), Ok(DEFAULT_TENANT), "{any} without tenants");
        }
    }

    #[test]
    fn a_refusal_has_openais_shape_and_does_not_repeat_the_key() {
        let mut headers = HeaderMap::new();
        headers.insert(header::AUTHORIZATION, HeaderValue::from_static("Bearer mlr-very-secret"));
        let body = authenticate(cluster().policy(), None, &headers).unwrap_err().body();
        assert_eq!((&body["error"]["code"], &body["error"]["type"]), (&"invalid_api_key".into(), &"invalid_request_error".into()));
        assert!(!body.to_string().contains("very-secret"));
    }
}
