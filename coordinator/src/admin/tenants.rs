//! Tenants, for operators. API keys are made by the operator's tool: only their digests come here.

use std::time::Duration;

use data_encoding::HEXLOWER_PERMISSIVE;
use millrace_admin::Error;
use millrace_admin::cache::Evicted;
use millrace_admin::tenants::{
    self, KeyRotated, LimitScope, Limits as Wanted, ServiceTier, StoredBytes, StoredResponses, TenantDeleted, TenantList,
    TenantRequest,
};
use millrace_api::auth::{has_tenants, requires_keys};
use millrace_api::request_id::redact;
use millrace_cluster::cluster::{
    Answer, ApiKeyDigest, Cluster, Command, Entry, Limits, LimitsChange, PolicyAnswer, PolicyCommand, Tenant, TenantSetting,
};
use millrace_control::limits::Rates;
use millrace_control::types::{DEFAULT_TENANT, PRIORITY_MAX};
use millrace_types::identity::TenantKey;
use millrace_types::message::Evict;

use super::{Admin, encode};
use crate::http::ResponseSpace;

impl Admin {
    pub(super) async fn tenants(&self, request: TenantRequest) -> Result<String, Error> {
        Ok(match request {
            TenantRequest::List => encode(&self.list_tenants()),
            TenantRequest::Show { name } => encode(&self.show_tenant(&name)?),
            TenantRequest::Create { name, api_key, allow_unauthenticated, limits } => {
                encode(&self.create_tenant(&name, api_key.as_deref(), allow_unauthenticated, limits).await?)
            }
            TenantRequest::Set { name, limits } => encode(&self.set_limits(&name, limits).await?),
            TenantRequest::RotateKey { name, api_key, keep } => encode(&self.rotate_key(name, digest(&api_key)?, keep).await?),
            TenantRequest::Keys { name } => encode(&self.list_keys(&name)?),
            TenantRequest::RevokeKey { name, api_key } => encode(&self.revoke_key(&name, &api_key).await?),
            TenantRequest::Delete { name } => encode(&self.delete_tenant(name).await?),
            TenantRequest::Responses { name, unused_for_s } => {
                encode(&self.stored_responses(name, unused_for_s.map(Duration::from_secs)).await?)
            }
        })
    }

    fn list_tenants(&self) -> TenantList {
        let cluster = self.proposer.cluster.read();
        let tenants = cluster.policy().tenants().map(|(name, tenant)| tenant_view(&cluster, name, tenant, &Wanted::default()));
        let flags = &self.config.flags;
        let auth_required = cluster.config().auth_required() || flags.api_key_file.is_some() || flags.require_api_key;
        TenantList { tenants: tenants.collect(), auth_required }
    }

    fn show_tenant(&self, name: &str) -> Result<tenants::Tenant, Error> {
        let tenant = self.known_tenant(name)?;
        let store = self.responses.as_ref();
        let stored = store.map(|store| StoredBytes { bytes: store.bytes_of(tenant.key.owner()), quota_bytes: store.quota_bytes() });
        let shown = tenant_view(&self.proposer.cluster.read(), name, &tenant, &Wanted::default());
        Ok(tenants::Tenant { stored_responses: Some(stored), ..shown })
    }

    async fn create_tenant(
        &self,
        name: &str,
        api_key: Option<&str>,
        allow_unauthenticated: bool,
        wanted: Wanted,
    ) -> Result<tenants::Tenant, Error> {
        let api_key = api_key.map(digest).transpose()?;
        let wanted = with_default_scope(wanted, Rates::default());
        let entries = Self::entries(name, &wanted)?;
        let key = TenantKey(rand::random());
        let limits = limits_change(&wanted).over(Limits::default());
        let create = PolicyCommand::CreateTenant { name: name.to_owned(), key, api_key, limits };

        // The API closes first, so that no failure between the two entries leaves it open beside a tenant.
        let has_closed = !allow_unauthenticated && name != DEFAULT_TENANT && self.close_for_first_tenant(&create).await?;
        let note = if has_closed { "; auth.required was turned on" } else { "" };
        self.change(create).await.map_err(|error| error.with_note(note))?;

        let tenant = Tenant { key, api_keys: api_key.into_iter().collect(), limits };
        let shown = self.finish(name, &tenant, &wanted, &entries).await.map_err(|error| error.with_note(note))?;
        Ok(tenants::Tenant { auth_required_turned_on: has_closed, ..shown })
    }

    async fn set_limits(&self, name: &str, wanted: Wanted) -> Result<tenants::Tenant, Error> {
        let tenant = self.known_tenant(name)?;
        let wanted = with_default_scope(wanted, crate::tenant::rates(&self.proposer.cluster.read(), name, tenant.limits));
        let entries = Self::entries(name, &wanted)?;
        let change = PolicyCommand::ChangeLimits { name: name.to_owned(), limits: limits_change(&wanted) };
        match self.change(change).await? {
            PolicyAnswer::Limits(limits) => self.finish(name, &Tenant { limits, ..tenant }, &wanted, &entries).await,
            other => Err(Error::failed(format!("unexpected response {other:?}"))),
        }
    }

    async fn rotate_key(&self, name: String, api_key: ApiKeyDigest, keep: bool) -> Result<KeyRotated, Error> {
        if keep {
            self.add_key(&name, api_key).await?;
        } else {
            self.change(PolicyCommand::RotateKey { name: name.clone(), api_key, keep }).await?;
        }
        Ok(KeyRotated { name, api_key: api_key.short(), kept: keep })
    }

    /// Turns on `auth.required` if `create` is about to make the first tenant. Returns whether it did.
    ///
    /// This is an entry of its own, and no rule of `CreateTenant`, because the log of an earlier release must give the same state as then.
    async fn close_for_first_tenant(&self, create: &PolicyCommand) -> Result<bool, Error> {
        self.freshen().await?;
        let is_due = {
            let cluster = self.proposer.cluster.read();
            !has_tenants(cluster.policy()) && !requires_keys(cluster.policy(), None)
        };
        if !is_due {
            return Ok(false);
        }

        // A tenant that will be refused, as for its name, must change nothing.
        let trial = Cluster::new().apply_entry(1, &Entry::Command(Command::Policy(create.clone())));
        if let Answer::Policy(PolicyAnswer::Refused(error)) = trial {
            return Err(super::refusal(&error));
        }

        let set = vec![("auth.required".into(), Some(1))];
        self.change(PolicyCommand::SetConfig { if_version: None, set }).await?;
        Ok(true)
    }

    /// The work goes on if the operator stops waiting.
    async fn stored_responses(&self, name: String, unused_for: Option<Duration>) -> Result<StoredResponses, Error> {
        let store = self.responses.clone().ok_or_else(|| Error::conflict("this coordinator has no --response-store"))?;
        let space = ResponseSpace {
            cluster: self.known_tenant(DEFAULT_TENANT)?.key.owner(),
            tenant: self.known_tenant(&name)?.key.owner(),
        };
        let counts = tokio::spawn(async move { store.inspect(space, unused_for).await }).await.map_err(Error::failed)?;
        let counts = counts.map_err(|error| Error::unavailable(redact(&format!("the response store: {error:#}"))))?;
        Ok(StoredResponses { name, ..counts })
    }

    /// Deletes a tenant, and asks the nodes to drop its blocks, which nobody can name any more: what they do not drop ages out.
    async fn delete_tenant(&self, name: String) -> Result<TenantDeleted, Error> {
        let owner = self.known_tenant(&name)?.key.owner();
        self.change(PolicyCommand::DeleteTenant { name: name.clone() }).await?;
        let Evicted { dropped, nodes, not_recorded, .. } = self.evict_on(None, None, Evict::Owner(owner), false).await?;
        Ok(TenantDeleted { name, deleted: true, dropped, nodes, not_recorded })
    }

    /// The entries for what [`Limits`] has no place for. They are checked first, so that a refusal changes nothing else.
    fn entries(name: &str, wanted: &Wanted) -> Result<Vec<Entry>, Error> {
        if wanted.priority_grant.is_some_and(|levels| levels > PRIORITY_MAX as u64) {
            return Err(Error::usage(format!("priority_grant: 0 to {PRIORITY_MAX} levels")));
        }
        if wanted.weight.is_some_and(|weight| !(1..=TenantSetting::WEIGHT_MAX.into()).contains(&weight)) {
            return Err(Error::usage(format!("weight: 1 to {}", TenantSetting::WEIGHT_MAX)));
        }

        let given = [
            (TenantSetting::PRIORITY_GRANT, wanted.priority_grant),
            (TenantSetting::WEIGHT, wanted.weight),
            (TenantSetting::FLEX, wanted.service_tier.map(|tier| u64::from(tier == ServiceTier::Flex))),
            (TenantSetting::UNCACHED_TOKENS_PER_MINUTE, wanted.uncached_tokens_per_minute),
            (TenantSetting::CLUSTER_LIMITS, wanted.limit_scope.map(|scope| u64::from(scope == LimitScope::Cluster))),
        ];
        let mut values = slo_settings(wanted)?;
        values.extend(given.into_iter().filter_map(|(setting, value)| Some((setting, value?))));

        let mut entries = Vec::new();
        if let Some(bytes) = wanted.kv_quota_bytes {
            entries.push(Entry::SetStorageQuota { tenant: name.to_owned(), bytes });
        }
        if !values.is_empty() {
            entries.push(Entry::SetTenantSettings { tenant: name.to_owned(), values });
        }
        Ok(entries)
    }

    /// Commits `entries`, and shows the tenant. This replica may not have applied them yet, so `wanted` counts over its state.
    async fn finish(&self, name: &str, tenant: &Tenant, wanted: &Wanted, entries: &[Entry]) -> Result<tenants::Tenant, Error> {
        for entry in entries {
            self.change_by(entry).await?;
        }
        Ok(tenant_view(&self.proposer.cluster.read(), name, tenant, wanted))
    }

    pub(super) fn known_tenant(&self, name: &str) -> Result<Tenant, Error> {
        let tenant = self.proposer.cluster.read().policy().tenant(name).cloned();
        tenant.ok_or_else(|| Error::not_found(format!("tenant {name:?}")))
    }
}

const fn limits_change(wanted: &Wanted) -> LimitsChange {
    let Wanted { running_max, prompt_tokens_per_minute, answer_tokens_max, .. } = *wanted;
    LimitsChange { running_max, prompt_tokens_per_minute, answer_tokens_max }
}

/// Makes a tenant's first limit on tokens hold for the whole cluster, unless the operator names a scope. Each gateway would otherwise
/// admit the whole rate. A tenant that has such a limit keeps its scope.
fn with_default_scope(mut wanted: Wanted, before: Rates) -> Wanted {
    let had_rate = before.prompt_tokens_per_minute > 0 || before.uncached_tokens_per_minute > 0;
    let gets_rate = [wanted.prompt_tokens_per_minute, wanted.uncached_tokens_per_minute].into_iter().flatten().any(|rate| rate > 0);
    if gets_rate && !had_rate {
        wanted.limit_scope.get_or_insert(LimitScope::Cluster);
    }
    wanted
}

/// The SLO limits that are given. They have the bounds of the cluster's settings.
fn slo_settings(wanted: &Wanted) -> Result<Vec<(TenantSetting, u64)>, Error> {
    let limits = [
        ("ttft", TenantSetting::SLO_TTFT_MS, wanted.slo_ttft_ms, 600_000),
        ("tpot", TenantSetting::SLO_TPOT_MS, wanted.slo_tpot_ms, 60_000),
    ];
    let mut settings = Vec::new();
    for (name, setting, ms, ms_max) in limits {
        if ms.is_some_and(|ms| ms > ms_max) {
            return Err(Error::usage(format!("slo: {name} may be {} s at most", ms_max / 1000)));
        }
        settings.extend(ms.map(|ms| (setting, ms)));
    }
    Ok(settings)
}

fn tenant_view(cluster: &Cluster, name: &str, tenant: &Tenant, wanted: &Wanted) -> tenants::Tenant {
    let keys: Vec<String> = tenant.api_keys.iter().map(ApiKeyDigest::short).collect();
    let Limits { running_max, prompt_tokens_per_minute, answer_tokens_max } = tenant.limits;
    let is_flex =
        wanted.service_tier.map_or(cluster.tenant_setting(name, TenantSetting::FLEX) != 0, |tier| tier == ServiceTier::Flex);
    let rates = crate::tenant::rates(cluster, name, tenant.limits);
    let is_cluster_wide = wanted.limit_scope.map_or(rates.is_cluster_wide, |scope| scope == LimitScope::Cluster);
    tenants::Tenant {
        name: name.to_owned(),
        api_keys: keys,
        running_max,
        prompt_tokens_per_minute,
        uncached_tokens_per_minute: wanted.uncached_tokens_per_minute.unwrap_or(rates.uncached_tokens_per_minute),
        limit_scope: if is_cluster_wide { LimitScope::Cluster } else { LimitScope::Gateway },
        answer_tokens_max,
        kv_quota_bytes: wanted.kv_quota_bytes.or(cluster.storage_quota(tenant.key.owner())).unwrap_or(0),
        priority_grant: wanted.priority_grant.unwrap_or(cluster.tenant_setting(name, TenantSetting::PRIORITY_GRANT)),
        weight: wanted.weight.unwrap_or(cluster.tenant_weight(name).into()),
        service_tier: if is_flex { ServiceTier::Flex } else { ServiceTier::Default },
        slo_ttft_ms: wanted.slo_ttft_ms.unwrap_or(cluster.tenant_setting(name, TenantSetting::SLO_TTFT_MS)),
        slo_tpot_ms: wanted.slo_tpot_ms.unwrap_or(cluster.tenant_setting(name, TenantSetting::SLO_TPOT_MS)),
        stored_responses: None,
        auth_required_turned_on: false,
    }
}

fn digest(text: &str) -> Result<ApiKeyDigest, Error> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.map(ApiKeyDigest).ok_or_else(|| Error::usage("api_key: 64 hexadecimal digits of its digest"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use millrace_admin::ErrorKind;

    use super::*;

    #[test]
    fn only_a_first_limit_on_tokens_chooses_the_scope() {
        let scope = |fields: Value, before| with_default_scope(serde_json::from_value(fields).unwrap(), before).limit_scope;
        let unlimited = Rates::default();
        let limited = Rates { uncached_tokens_per_minute: 5, ..Rates::default() };

        assert_eq!(scope(json!({"prompt_tokens_per_minute": 9}), unlimited), Some(LimitScope::Cluster));
        assert_eq!(scope(json!({"prompt_tokens_per_minute": 9, "limit_scope": "gateway"}), unlimited), Some(LimitScope::Gateway));
        assert_eq!(scope(json!({"prompt_tokens_per_minute": 9}), limited), None);
        assert_eq!(scope(json!({"prompt_tokens_per_minute": 0, "running_max": 4}), unlimited), None);
    }

    #[test]
    fn a_digest_is_sixty_four_hexadecimal_digits() {
        let key = ApiKeyDigest::of("k");
        let hex = HEXLOWER_PERMISSIVE.encode(&key.0);
        assert_eq!(digest(&hex), Ok(key));
        for wrong in ["", "zz", &hex[1..], &format!("é{}", &hex[2..]), &"+1".repeat(32)] {
            assert!(digest(wrong).is_err_and(|error| error.kind == ErrorKind::Usage), "{wrong:?}");
        }
    }
}
