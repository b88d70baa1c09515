//! A tenant's single API keys, which operators know by the first digits of their digests.

use data_encoding::HEXLOWER;
use millrace_core::cluster::{ApiKeyDigest, Entry, KeyChange, PolicyCommand};
use millrace_core::version::Version;
use serde_json::{Value, json};

use super::{Admin, refusal};

impl Admin {
    pub(super) fn list_keys(&self, tenant: &str) -> Result<Value, String> {
        let last_use = self.last_use_of_keys(tenant);
        let shown = |key: &ApiKeyDigest| json!({"digest": key.short(), "last_used": last_use.get(&key.short())});
        Ok(json!({"name": tenant, "keys": Vec::from_iter(self.known_tenant(tenant)?.api_keys.iter().map(shown))}))
    }

    pub(super) async fn add_key(&self, tenant: &str, api_key: ApiKeyDigest) -> Result<(), String> {
        if self.proposer.cluster.read().version() >= Version::V7 {
            return self.change_by(&Entry::Keys(tenant.into(), KeyChange::Add(api_key))).await.map(drop);
        }

        // The older entry drops the oldest key, so the check has to come first.
        self.freshen().await?;
        self.proposer.cluster.read().policy().check_room_for_key(tenant, &api_key).map_err(|error| refusal(&error))?;
        self.change(PolicyCommand::RotateKey { name: tenant.into(), api_key, keep: true }).await.map(drop)
    }

    /// Returns once no gateway accepts the key.
    pub(super) async fn revoke_key(&self, tenant: &str, digits: &str) -> Result<Value, String> {
        self.freshen().await?;
        let keys = self.known_tenant(tenant)?.api_keys;
        let is_meant = |key: &&ApiKeyDigest| digits.len() >= key.short().len() && HEXLOWER.encode(&key.0).starts_with(digits);
        let key = match keys.iter().filter(is_meant).collect::<Vec<_>>()[..] {
            [key] => *key,
            [] => return Err(format!("not found: that key of tenant {tenant:?}; `millctl tenants keys {tenant}` lists them")),
            _ => return Err("conflict: several keys have that digest; give the key itself".into()),
        };

        let entry = Entry::Keys(tenant.into(), KeyChange::Revoke(key));
        let needs = "revoking one key needs every coordinator reachable and upgraded; `rotate-key` revokes all";
        self.proposer.encode(&entry).map_err(|error| format!("conflict: {needs}: {error}"))?;
        self.change_everywhere(&entry).await?;
        Ok(json!({"name": tenant, "revoked": key.short(), "keys_left": keys.len() - 1}))
    }
}
