//! `millctl tenants`: whose requests there are, their API keys and limits.
//!
//! API keys are made here, from the system's randomness, and shown once: only a digest leaves this process.

use std::time::Duration;

use anyhow::Result;
use bytesize::ByteSize;
use clap::{Args, Subcommand};
use data_encoding::HEXLOWER;
use millrace_admin::Request;
use millrace_admin::tenants::{
    self, Key, KeyList, KeyRevoked, KeyRotated, LimitScope, ServiceTier, StoredResponses, Tenant, TenantDeleted, TenantList,
    TenantRequest,
};
use millrace_cluster::cluster::ApiKeyDigest;
use millrace_telemetry::tell;
use serde::Serialize;

use super::exit::Exit;
use super::output::{Ask, Change, Line};
use super::table::{Cell, Field, Page, cell, joined, optional, variant};
use millrace_api::auth::API_KEY_PREFIX;
use millrace_api::response_store::parse_time;

#[derive(Subcommand, Debug)]
pub enum Tenants {
    /// List the tenants
    #[command(after_help = "Example:\n  millctl tenants list")]
    List(Ask),
    /// Show a tenant
    #[command(after_help = "Example:\n  millctl tenants show acme -o yaml")]
    Show {
        /// The tenant's name
        name: String,
        #[command(flatten)]
        ask: Ask,
    },
    /// Create a tenant and its first API key, which is shown once. The first tenant turns on auth.required
    #[command(after_help = with_older_names("create acme --running-max 64 --prompt-tokens-per-minute 1000000"))]
    Create {
        /// The tenant's name: a-z, 0-9, -, _ and .
        name: String,
        #[command(flatten)]
        limits: Limits,
        /// Make no API key yet
        #[arg(long)]
        no_key: bool,
        /// Do not turn on auth.required, so that requests without a key stay the default tenant's
        #[arg(long)]
        allow_unauthenticated: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Change the given limits of a tenant
    #[command(after_help = with_older_names("set acme --output-tokens-max 4096"))]
    Set {
        /// The tenant's name
        name: String,
        #[command(flatten)]
        limits: Limits,
        #[command(flatten)]
        change: Change,
    },
    /// Create a new API key for a tenant, which is shown once, and revoke the old ones
    #[command(after_help = "Example:\n  millctl tenants rotate-key acme --keep")]
    RotateKey {
        /// The tenant's name
        name: String,
        /// Keep the old keys; a fifth key is refused
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        change: Change,
    },
    /// List a tenant's API keys by their digests, oldest first
    #[command(after_help = "Example:\n  millctl tenants keys acme")]
    Keys {
        /// The tenant's name
        name: String,
        #[command(flatten)]
        ask: Ask,
    },
    /// Revoke one API key of a tenant; its running requests finish
    #[command(after_help = "Example:\n  millctl tenants revoke-key acme 3fa91c07")]
    RevokeKey {
        /// The tenant's name
        name: String,
        /// The key's digest, as `tenants keys` lists it, or the key itself
        key: String,
        #[command(flatten)]
        change: Change,
    },
    /// Count a tenant's stored responses
    #[command(after_help = "Example:\n  millctl tenants responses acme")]
    Responses {
        /// The tenant's name
        name: String,
        #[command(flatten)]
        ask: Ask,
    },
    /// Delete a tenant's stored responses by whole chains, and its conversations, files and jobs
    #[command(after_help = "Example:\n  millctl tenants prune-responses acme --older-than 7d")]
    PruneResponses {
        /// The tenant's name
        name: String,
        /// Those whose last response is older than this, such as 12h or 7d
        #[arg(long, value_name = "TIME", value_parser = parse_time, required_unless_present = "all")]
        older_than: Option<Duration>,
        /// All of them
        #[arg(long, conflicts_with = "older_than")]
        all: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Delete a tenant: revoke its keys, abort its requests and invalidate its cached blocks
    #[command(after_help = "Example:\n  millctl tenants delete acme --yes")]
    Delete {
        /// The tenant's name
        name: String,
        /// Confirm the deletion
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// The end of the help of a command that takes [`Limits`]. Every released flag keeps a line of its own.
fn with_older_names(example: &str) -> String {
    format!("Older names:\n      --answer-tokens-max  Same as --output-tokens-max\n\nExample:\n  millctl tenants {example}")
}

/// Limits that each gateway or node holds.
#[derive(Args, Clone, Debug)]
pub struct Limits {
    /// Requests running at a time; 0 for no limit
    #[arg(long)]
    running_max: Option<u32>,
    /// Prompt tokens in a minute, cached or not; 0 for no limit
    #[arg(long, value_name = "TOKENS")]
    prompt_tokens_per_minute: Option<u64>,
    /// Prompt tokens in a minute that are not cached; 0 for no limit
    #[arg(long, value_name = "TOKENS")]
    uncached_tokens_per_minute: Option<u64>,
    /// Whether those three limits hold for each gateway or for the whole cluster [default: cluster, from the tenant's first limit on
    /// tokens]
    #[arg(long, value_name = "SCOPE", value_parser = ["gateway", "cluster"])]
    limit_scope: Option<String>,
    /// Output tokens of one request; 0 for no limit
    #[arg(long = "output-tokens-max", alias = "answer-tokens-max", value_name = "TOKENS")]
    answer_tokens_max: Option<u32>,
    /// KV on each node's disk and on shared storage, such as 20GiB; 0 for the nodes' --kv-tenant-quota
    #[arg(long, value_name = "SIZE")]
    kv_quota: Option<ByteSize>,
    /// Let `priority` down to minus this many levels overtake and preempt other tenants' requests; with 0 it orders only the tenant's own
    #[arg(long, value_name = "LEVELS", value_parser = clap::value_parser!(u16).range(..=1000))]
    priority_grant: Option<u16>,
    /// Its share of a full cluster, relative to other tenants; 1 by default
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1000))]
    weight: Option<u16>,
    /// With flex, all its requests yield to other work, and no SLO refuses them
    #[arg(long, value_name = "TIER", value_parser = ["default", "flex"])]
    service_tier: Option<String>,
    /// Its own SLO, such as ttft=1s,tpot=40ms. A limit that is left out is the cluster's; `default` leaves out both
    #[arg(long, value_parser = parse_slo)]
    slo: Option<OwnSlo>,
}

/// In milliseconds; 0 for the cluster's limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct OwnSlo {
    ttft_ms: u64,
    tpot_ms: u64,
}

fn parse_slo(text: &str) -> Result<OwnSlo, String> {
    let mut slo = OwnSlo::default();
    for part in text.split(',').filter(|_| text != "default") {
        let (limit_ms, time) = match part.trim().split_once('=') {
            Some(("ttft", time)) => (&mut slo.ttft_ms, time),
            Some(("tpot", time)) => (&mut slo.tpot_ms, time),
            _ => return Err(format!("{part:?}: expected ttft=TIME or tpot=TIME")),
        };
        if *limit_ms != 0 {
            return Err(format!("{part:?}: that limit is given twice"));
        }

        let ms = millrace_files::units::parse_duration(time).map(|time| time.as_secs_f64() * 1e3).filter(|ms| *ms >= 1.0);
        *limit_ms = ms.ok_or_else(|| format!("{part:?}: expected a time of at least 1ms, such as 40ms or 1.5s"))?.round() as u64;
    }
    Ok(slo)
}

impl Limits {
    fn wanted(self) -> tenants::Limits {
        tenants::Limits {
            running_max: self.running_max,
            prompt_tokens_per_minute: self.prompt_tokens_per_minute,
            uncached_tokens_per_minute: self.uncached_tokens_per_minute,
            limit_scope: self.limit_scope.map(|scope| if scope == "cluster" { LimitScope::Cluster } else { LimitScope::Gateway }),
            answer_tokens_max: self.answer_tokens_max,
            kv_quota_bytes: self.kv_quota.map(|size| size.as_u64()),
            priority_grant: self.priority_grant.map(u64::from),
            weight: self.weight.map(u64::from),
            service_tier: self.service_tier.map(|tier| if tier == "flex" { ServiceTier::Flex } else { ServiceTier::Default }),
            slo_ttft_ms: self.slo.map(|slo| slo.ttft_ms),
            slo_tpot_ms: self.slo.map(|slo| slo.tpot_ms),
        }
    }
}

/// What `create` and `rotate-key` print. It lacks the response's digest, which nobody should take for the key.
#[derive(Serialize)]
struct Made {
    name: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    auth_required_turned_on: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
}

pub async fn run(command: Tenants) -> Result<()> {
    match command {
        Tenants::List(ask) => ask.show(Request::Tenants(TenantRequest::List), tenants).await,
        Tenants::Show { name, ask } => ask.show(Request::Tenants(TenantRequest::Show { name }), tenant).await,
        Tenants::Create { name, limits, no_key, allow_unauthenticated, change } => {
            if change.dry_run {
                return change.plan(&format!("make the tenant {name}"));
            }
            let key = (!no_key).then(new_key);
            let api_key = key.as_deref().map(hex_digest);
            let request = TenantRequest::Create { name, api_key, allow_unauthenticated, limits: limits.wanted() };
            create(&change, &Request::Tenants(request), key).await
        }
        Tenants::Set { name, limits, change } => {
            let plan = format!("change the limits of {name}");
            change.apply(&plan, Request::Tenants(TenantRequest::Set { name, limits: limits.wanted() }), tenant).await
        }
        Tenants::RotateKey { name, keep, change } => {
            if change.dry_run {
                return change.plan(&format!("make a new key for {name}"));
            }
            let key = new_key();
            let request = Request::Tenants(TenantRequest::RotateKey { name, api_key: hex_digest(&key), keep });
            let KeyRotated { name, .. } = Line::ask_once(&change.which, &request).await?;
            let shown = Made { name, auth_required_turned_on: false, key: Some(key) };
            change.shape.print(&shown, &made(&shown))
        }
        Tenants::Keys { name, ask } => ask.show(Request::Tenants(TenantRequest::Keys { name }), keys).await,
        Tenants::RevokeKey { name, key, change } => {
            let api_key = digest_of(&key)?;
            let plan = format!("revoke the key {api_key:.8} of {name}");
            change.apply(&plan, Request::Tenants(TenantRequest::RevokeKey { name, api_key }), revoked).await
        }
        Tenants::Responses { name, ask } => {
            ask.show(Request::Tenants(TenantRequest::Responses { name, unused_for_s: None }), responses).await
        }
        Tenants::PruneResponses { name, older_than, change, .. } => {
            let plan = format!("delete stored responses of {name}");
            let unused_for_s = Some(older_than.unwrap_or_default().as_secs());
            change.apply(&plan, Request::Tenants(TenantRequest::Responses { name, unused_for_s }), responses).await
        }
        Tenants::Delete { name, yes, change } => {
            if !yes && !change.dry_run {
                let hint = format!("millctl tenants delete {} --yes", millrace_files::escape::shell(&name));
                return Err(Exit::Usage.hinted(format!("deleting {name} ends its keys and its requests"), hint));
            }
            let plan = format!("delete the tenant {name}");
            change.apply(&plan, Request::Tenants(TenantRequest::Delete { name }), deleted).await
        }
    }
}

/// Creates a tenant, and shows its `key`.
async fn create(change: &Change, request: &Request, key: Option<String>) -> Result<()> {
    let ask = async |line: &mut Line| {
        let tenant: Tenant = line.ask(request).await?;
        if tenant.auth_required_turned_on {
            crate::config::record_auth(&line.reach, true);
            // On standard error, so that it is seen with every format of the output.
            tell(
                "note: auth.required is now true, so requests without a key get 401; \
                 `millctl config set auth.required=false` serves them again",
            );
        }
        Ok(tenant)
    };
    let Tenant { name, auth_required_turned_on, .. } = Line::with(&change.which, ask).await?;
    let shown = Made { name, auth_required_turned_on, key };
    change.shape.print(&shown, &made(&shown))
}

fn hex_digest(key: &str) -> String {
    HEXLOWER.encode(&ApiKeyDigest::of(key).0)
}

/// The digits that name a key to the cluster. The key itself does not leave this process.
fn digest_of(key: &str) -> Result<String> {
    if key.starts_with(API_KEY_PREFIX) {
        return Ok(hex_digest(key));
    }
    if (8..=64).contains(&key.len()) && key.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Ok(key.to_ascii_lowercase());
    }
    Err(Exit::Usage.error(format!("expected the 8 digits of a key's digest, or a key that begins with {API_KEY_PREFIX}")))
}

/// 256 random bits, with a mark that secret scanners can look for.
fn new_key() -> String {
    format!("{API_KEY_PREFIX}{}", HEXLOWER.encode(&rand::random::<[u8; 32]>()))
}

const FIELDS: &[Field<Tenant>] = &[
    Field::new("NAME", |tenant| cell(&tenant.name)),
    Field::new("KEYS", |tenant| cell(tenant.api_keys.len())),
    Field::new("DIGESTS", |tenant| cell(joined(&tenant.api_keys))),
    Field::new("RUNNING MAX", |tenant| limit(tenant.running_max.into())),
    Field::new("PROMPT TOKENS/MIN", |tenant| limit(tenant.prompt_tokens_per_minute)),
    Field::new("UNCACHED TOKENS/MIN", |tenant| limit(tenant.uncached_tokens_per_minute)),
    Field::new("LIMIT SCOPE", |tenant| cell(variant(&tenant.limit_scope))),
    Field::new("OUTPUT MAX", |tenant| limit(tenant.answer_tokens_max.into())),
    Field::new("KV QUOTA", |tenant| optional((tenant.kv_quota_bytes > 0).then_some(ByteSize(tenant.kv_quota_bytes)))),
    Field::new("PRIORITY GRANT", |tenant| limit(tenant.priority_grant)),
    Field::new("WEIGHT", |tenant| cell(tenant.weight)),
    Field::new("TIER", |tenant| cell(variant(&tenant.service_tier))),
    Field::new("SLO", own_slo),
];

const KEYS: &[Field<Key>] =
    &[Field::new("DIGEST", |key| cell(&key.digest)), Field::new("LAST USED", |key| optional(key.last_used.as_ref()))];

fn own_slo(tenant: &Tenant) -> Cell {
    let own = [("ttft", tenant.slo_ttft_ms), ("tpot", tenant.slo_tpot_ms)].into_iter().filter(|(_, ms)| *ms > 0);
    cell(joined(&Vec::from_iter(own.map(|(name, ms)| format!("{name}={ms}ms")))))
}

/// 0 is no limit.
fn limit(value: u64) -> Cell {
    optional((value > 0).then_some(value))
}

fn tenants(list: &TenantList) -> Page {
    let fate = if list.auth_required { "refused" } else { "the default tenant's" };
    let page = Page::new().line(format_args!("requests without a key are {fate}"));
    page.rows(FIELDS, &list.tenants).with_names("tenant", list.tenants.iter().map(|tenant| &tenant.name))
}

fn tenant(tenant: &Tenant) -> Page {
    let page = Page::new().rows(FIELDS, [tenant]).with_names("tenant", [&tenant.name]);
    match tenant.stored_responses.flatten() {
        Some(stored) => page.line(format_args!("stored responses: {} of {}", ByteSize(stored.bytes), ByteSize(stored.quota_bytes))),
        None => page,
    }
}

fn keys(list: &KeyList) -> Page {
    Page::new().rows(KEYS, &list.keys).with_names("key", list.keys.iter().map(|key| &key.digest))
}

fn revoked(KeyRevoked { name, revoked, keys_left }: &KeyRevoked) -> Page {
    Page::new().line(format_args!("key {revoked} of {name} is revoked; keys left: {keys_left}")).with_names("tenant", [name])
}

fn responses(StoredResponses { name, responses, bytes, removed, quota_bytes, .. }: &StoredResponses) -> Page {
    let share = format!("{} of {}", ByteSize(*bytes), ByteSize(*quota_bytes));
    Page::new()
        .line(format_args!("stored responses of {name}: {responses}, {share}; {removed} removed now"))
        .with_names("tenant", [name])
}

fn made(Made { name, key, .. }: &Made) -> Page {
    let page = Page::new().line(format_args!("tenant {name}")).with_names("tenant", [name]);
    let Some(key) = key else { return page };
    page.line(format_args!("key {key}   (shown once)")).line(format_args!("digest {}", ApiKeyDigest::of(key).short()))
}

fn deleted(TenantDeleted { name, dropped, .. }: &TenantDeleted) -> Page {
    Page::new()
        .line(format_args!("tenant {name} is deleted; {dropped} of its cached blocks are dropped"))
        .with_names("tenant", [name])
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn an_slo_needs_known_limits_with_units() {
        assert_eq!(parse_slo("ttft=1.5s, tpot=40ms"), Ok(OwnSlo { ttft_ms: 1500, tpot_ms: 40 }));
        assert_eq!(parse_slo("tpot=1s"), Ok(OwnSlo { ttft_ms: 0, tpot_ms: 1000 }));
        assert_eq!(parse_slo("default"), Ok(OwnSlo::default()));
        for wrong in ["", "ttft", "ttft=5", "ttft=0s", "ttft=-1s", "ttft=NaNs", "ttft=infs", "e2e=1s", "ttft=1s,ttft=2s"] {
            assert!(parse_slo(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn keys_are_long_and_never_the_same() {
        let (one, other) = (new_key(), new_key());
        assert!(one.len() == 68 && one.starts_with("mlr-") && one != other);
    }

    #[test]
    fn a_list_says_what_becomes_of_requests_without_a_key() {
        let list = json!({"tenants": [{"name": "acme", "api_keys": ["01ab"], "running_max": 3}], "auth_required": true});
        let page = tenants(&from_value(list).unwrap());
        let text = page.render(false, false);
        assert!(text.starts_with("requests without a key are refused\n"), "{text}");
        assert!(text.contains("\nacme"), "{text}");
        assert_eq!(page.names, ["tenant/acme"]);
    }
}
