//! A tenant's single API keys, which operators know by the first digits of their digests.

use data_encoding::HEXLOWER;
use millrace_admin::Error;
use millrace_admin::tenants::{Key, KeyList, KeyRevoked};
use millrace_cluster::cluster::{ApiKeyDigest, Entry, KeyChange};

use super::Admin;

impl Admin {
    pub(super) fn list_keys(&self, tenant: &str) -> Result<KeyList, Error> {
        let last_use = self.last_use_of_keys(tenant);
        let shown = |key: &ApiKeyDigest| Key { digest: key.short(), last_used: last_use.get(&key.short()).cloned() };
        Ok(KeyList { name: tenant.to_owned(), keys: self.known_tenant(tenant)?.api_keys.iter().map(shown).collect() })
    }

    pub(super) async fn add_key(&self, tenant: &str, api_key: ApiKeyDigest) -> Result<(), Error> {
        self.change_by(&Entry::Keys(tenant.into(), KeyChange::Add(api_key))).await.map(drop)
    }

    /// Returns once no gateway accepts the key.
    pub(super) async fn revoke_key(&self, tenant: &str, digits: &str) -> Result<KeyRevoked, Error> {
        self.freshen().await?;
        let keys = self.known_tenant(tenant)?.api_keys;
        let is_meant = |key: &&ApiKeyDigest| digits.len() >= key.short().len() && HEXLOWER.encode(&key.0).starts_with(digits);
        let key = match keys.iter().filter(is_meant).collect::<Vec<_>>()[..] {
            [key] => *key,
            [] => {
                return Err(Error::not_found(format!("that key of tenant {tenant:?}; `millctl tenants keys {tenant}` lists them")));
            }
            _ => return Err(Error::conflict("several keys have that digest; give the key itself")),
        };

        let entry = Entry::Keys(tenant.into(), KeyChange::Revoke(key));
        self.change_everywhere(&entry).await?;
        Ok(KeyRevoked { name: tenant.to_owned(), revoked: key.short(), keys_left: keys.len() - 1 })
    }
}
