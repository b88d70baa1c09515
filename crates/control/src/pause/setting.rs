//! The cluster setting that turns prefill during the pause off.
//!
//! Released coordinators refuse a log or a snapshot with an unknown key of `SETTINGS`, but keep a tenant setting that they do not know.
//! So the value is stored as a setting of the default tenant, which cannot be deleted.

use millrace_core::cluster::{Cluster, Entry, TenantSetting, ValueError};

use crate::types::DEFAULT_TENANT;

/// Its name for operators.
pub const KEY: &str = "cache.pause_prefill";
/// What it does, in one line.
pub const DOC: &str = "whether idle nodes compute a chat's history for its next question";

/// Its value; on by default.
#[must_use]
pub fn is_on(cluster: &Cluster) -> bool {
    cluster.tenant_setting(DEFAULT_TENANT, TenantSetting::NO_PAUSE_PREFILL) == 0
}

/// A value as operators write it.
///
/// # Errors
/// It is neither `true` nor `false`.
pub fn parse(text: &str) -> Result<bool, ValueError> {
    text.parse().map_err(|_| ValueError::Malformed { key: KEY, got: text.into(), kind: "bool" })
}

/// The entry that changes it.
#[must_use]
pub fn entry(is_on: bool) -> Entry {
    Entry::SetTenantSettings { tenant: DEFAULT_TENANT.into(), values: vec![(TenantSetting::NO_PAUSE_PREFILL, (!is_on).into())] }
}
