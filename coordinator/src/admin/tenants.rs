//! Tenants, for operators. API keys are made by the operator's tool: only their digests come here.

use data_encoding::HEXLOWER_PERMISSIVE;
use millrace_core::cluster::{ApiKeyDigest, Entry, Limits, LimitsChange, PolicyAnswer, PolicyCommand, Tenant};
use millrace_core::identity::TenantKey;
use millrace_core::kinds::Kinds;
use millrace_core::message::Evict;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Admin;

/// A question or change. Its JSON has `"op"`: the variant in snake case.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum TenantQuery {
    List,
    Show {
        name: String,
    },
    Create {
        name: String,
        /// Digest of its first API key, hexadecimal.
        api_key: Option<String>,
        #[serde(flatten)]
        limits: Wanted,
    },
    Set {
        name: String,
        #[serde(flatten)]
        limits: Wanted,
    },
    RotateKey {
        name: String,
        api_key: String,
        #[serde(default)]
        keep: bool,
    },
    Delete {
        name: String,
    },
}

/// Limits of which some are given; 0 is none.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Wanted {
    running_max: Option<u32>,
    prompt_tokens_per_minute: Option<u64>,
    answer_tokens_max: Option<u32>,
    /// 0 is the nodes' default.
    kv_quota_bytes: Option<u64>,
}

impl Wanted {
    const fn change(&self) -> LimitsChange {
        let Self { running_max, prompt_tokens_per_minute, answer_tokens_max, .. } = *self;
        LimitsChange { running_max, prompt_tokens_per_minute, answer_tokens_max }
    }
}

impl Admin {
    pub(super) async fn tenants(&self, query: TenantQuery) -> Result<Value, String> {
        match query {
            TenantQuery::List => {
                let cluster = self.proposer.cluster.read();
                let shown = |(name, tenant): (&str, &Tenant)| tenant_json(name, tenant, cluster.storage_quota(tenant.key.owner()));
                let tenants: Vec<Value> = cluster.policy().tenants().map(shown).collect();
                let auth_required = cluster.config().auth_required() || self.config.flags.api_key_file.is_some();
                Ok(json!({"tenants": tenants, "auth_required": auth_required}))
            }
            TenantQuery::Show { name } => self.with_quota(&name, &self.known_tenant(&name)?, None).await,
            TenantQuery::Create { name, api_key, limits } => {
                let api_key = api_key.as_deref().map(digest).transpose()?;
                let quota = self.quota_entry(&name, &limits)?;
                let (key, limits) = (TenantKey(rand::random()), limits.change().over(Limits::default()));
                self.change(PolicyCommand::CreateTenant { name: name.clone(), key, api_key, limits }).await?;
                self.with_quota(&name, &Tenant { key, api_keys: api_key.into_iter().collect(), limits }, quota).await
            }
            TenantQuery::Set { name, limits } => {
                let (tenant, quota) = (self.known_tenant(&name)?, self.quota_entry(&name, &limits)?);
                let change = PolicyCommand::ChangeLimits { name: name.clone(), limits: limits.change() };
                match self.change(change).await? {
                    PolicyAnswer::Limits(limits) => self.with_quota(&name, &Tenant { limits, ..tenant }, quota).await,
                    other => Err(format!("unexpected answer {other:?}")),
                }
            }
            TenantQuery::RotateKey { name, api_key, keep } => {
                let api_key = digest(&api_key)?;
                self.change(PolicyCommand::RotateKey { name: name.clone(), api_key, keep }).await?;
                Ok(json!({"name": name, "api_key": api_key.short(), "kept": keep}))
            }
            TenantQuery::Delete { name } => self.delete_tenant(name).await,
        }
    }

    /// Deletes a tenant, and asks the nodes to drop its blocks, which nobody can name any more: what they do not drop ages out.
    async fn delete_tenant(&self, name: String) -> Result<Value, String> {
        let owner = self.known_tenant(&name)?.key.owner();
        self.change(PolicyCommand::DeleteTenant { name: name.clone() }).await?;
        let mut answer = self.evict_on(None, None, Evict::Owner(owner), false).await?;
        (answer["name"], answer["deleted"]) = (json!(name), json!(true));
        Ok(answer)
    }

    /// The entry that sets the wanted quota. It is checked first, so that a refusal changes nothing else.
    fn quota_entry(&self, name: &str, wanted: &Wanted) -> Result<Option<Entry>, String> {
        let Some(bytes) = wanted.kv_quota_bytes else { return Ok(None) };
        let entry = Entry::SetStorageQuota { tenant: name.to_owned(), bytes };
        entry.allowed_at(self.proposer.cluster.read().version()).map_err(|error| format!("conflict: a KV quota: {error}"))?;
        Ok(Some(entry))
    }

    /// Shows a tenant, after setting its quota if there is an entry for that.
    async fn with_quota(&self, name: &str, tenant: &Tenant, entry: Option<Entry>) -> Result<Value, String> {
        let quota = match &entry {
            Some(entry @ Entry::SetStorageQuota { bytes, .. }) => self.change_by(entry).await.map(|_| Some(*bytes))?,
            _ => self.proposer.cluster.read().storage_quota(tenant.key.owner()),
        };
        Ok(tenant_json(name, tenant, quota))
    }

    fn known_tenant(&self, name: &str) -> Result<Tenant, String> {
        let tenant = self.proposer.cluster.read().policy().tenant(name).cloned();
        tenant.ok_or_else(|| format!("not found: tenant {name:?}"))
    }
}

fn tenant_json(name: &str, tenant: &Tenant, quota: Option<u64>) -> Value {
    let keys: Vec<String> = tenant.api_keys.iter().map(ApiKeyDigest::short).collect();
    let Limits { running_max, prompt_tokens_per_minute, answer_tokens_max } = tenant.limits;
    json!({
        "name": name,
        "api_keys": keys,
        "running_max": running_max,
        "prompt_tokens_per_minute": prompt_tokens_per_minute,
        "answer_tokens_max": answer_tokens_max,
        "kv_quota_bytes": quota.unwrap_or(0),
    })
}

fn digest(text: &str) -> Result<ApiKeyDigest, String> {
    let bytes = HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.map(ApiKeyDigest).ok_or_else(|| "usage: api_key: 64 hexadecimal digits of its digest".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_is_sixty_four_hexadecimal_digits() {
        let key = ApiKeyDigest::of("k");
        let hex = HEXLOWER_PERMISSIVE.encode(&key.0);
        assert_eq!(digest(&hex), Ok(key));
        for wrong in ["", "zz", &hex[1..], &format!("é{}", &hex[2..]), &"+1".repeat(32)] {
            assert!(digest(wrong).is_err_and(|reason| reason.starts_with("usage:")), "{wrong:?}");
        }
    }
}
