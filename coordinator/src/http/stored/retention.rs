//! How long responses stay. The store remembers the last `--response-ttl`, so that a start without the flag deletes nothing.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::anyhow;
use millrace_api::response_store::TTL_DEFAULT;
use millrace_types::identity::Owner;
use object_store::path::Path;
use serde::{Deserialize, Serialize};
use tracing::{info, warn};

use super::store::{Store, cluster_folder};

/// The lifetime of responses that must not expire yet. Unlike [`Duration::MAX`], it leaves room for additions.
const UNLIMITED: Duration = Duration::from_secs(u32::MAX as u64);

/// The object `retention` in a cluster's folder, as JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Retention {
    ttl_s: u32,
    /// No response expires before this time, in seconds since 1970.
    expiry_from_s: u64,
}

impl Retention {
    pub(super) fn of(ttl: Duration) -> Self {
        Self { ttl_s: u32::try_from(ttl.as_secs()).unwrap_or(u32::MAX), expiry_from_s: 0 }
    }

    /// Release 0.8 and older did not record their TTL, so the default counts from now for the responses that they have stored.
    fn of_unknown_ttl() -> Self {
        Self { expiry_from_s: now_s() + TTL_DEFAULT.as_secs(), ..Self::of(TTL_DEFAULT) }
    }
}

impl Store {
    /// The TTL that applies, for operators and for the pace of sweeps.
    pub(super) fn ttl(&self) -> Duration {
        self.retention.lock().map_or(TTL_DEFAULT, |retention| Duration::from_secs(retention.ttl_s.into()))
    }

    /// The age at which a response has expired. None has while this gateway does not know the TTL.
    pub(super) fn lifetime(&self) -> Duration {
        let may_expire = self.retention.lock().is_some_and(|retention| now_s() >= retention.expiry_from_s);
        if may_expire { self.ttl() } else { UNLIMITED }
    }

    /// Records this gateway's flag in the store, or else follows what the store has.
    pub(super) async fn settle_retention(&self, cluster: Owner, has_responses: bool) -> anyhow::Result<()> {
        let path = Path::from(format!("{}/retention", cluster_folder(cluster)));
        let found = self.objects.get(path.clone(), None, |_| Ok(())).await.map_err(|error| anyhow!(error.message))?;
        let stored: Option<Retention> = found.and_then(|(_, bytes)| serde_json::from_slice(&bytes).ok());

        let unrecorded = if has_responses { Retention::of_unknown_ttl() } else { Retention::of(TTL_DEFAULT) };
        let retention = self.given_ttl.map(Retention::of).or(stored).unwrap_or(unrecorded);
        let before = self.retention.lock().replace(retention);
        if before.is_none() && self.ttl() != TTL_DEFAULT {
            info!(ttl_s = retention.ttl_s, "stored responses keep the last --response-ttl");
        }

        // A full store takes no write, and must be swept all the same. The next scan tries again.
        if stored != Some(retention)
            && let Err(error) = self.objects.put(path, serde_json::to_vec(&retention)?.into()).await
        {
            warn!(error = error.message, "the TTL of stored responses could not be recorded");
        }
        Ok(())
    }
}

fn now_s() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}
