//! The cluster settings that are newer than the table `SETTINGS`.
//!
//! Released coordinators refuse a log or a snapshot with an unknown key of that table, but keep a tenant setting that they do not know.
//! So these values are stored as settings of the default tenant, which cannot be deleted.

use millrace_core::cluster::{Cluster, Entry, Kind, SETTINGS, Spec, TenantSetting};

use crate::types::DEFAULT_TENANT;

/// A switch that is on by default, or a number above 0.
#[derive(Debug)]
pub struct Setting {
    /// Its key, kind and range. `spec.setting` has no meaning here.
    pub spec: Spec,
    /// Holds 0 for the default, 1 for a switch that is off, and otherwise the number.
    stored_as: TenantSetting,
}

pub const PAUSE_PREFILL: Setting = Setting::switch(
    "cache.pause_prefill",
    TenantSetting::NO_PAUSE_PREFILL,
    "whether idle nodes compute a chat's history for its next question",
);
pub const SESSION_ADMISSION: Setting = Setting::switch(
    "sessions.admission",
    TenantSetting::NO_SESSION_ADMISSION,
    "whether younger sessions wait while the KV caches cannot hold all histories",
);
pub const SESSION_WAIT_MAX: Setting = Setting {
    stored_as: TenantSetting::SESSION_WAIT_MAX,
    spec: Spec {
        key: "sessions.wait_max_ms",
        kind: Kind::Ms,
        // The SDKs wait 600 s for a response.
        default: 480_000,
        min: 1,
        max: 600_000,
        doc: "the longest that a turn waits behind older sessions",
        ..SETTINGS[0]
    },
};
pub(crate) const FLEX_SCALING: Setting =
    Setting::switch("autoscaling.flex", TenantSetting::NO_FLEX_SCALING, "whether flex work raises the recommended pool sizes");
/// The first three of [`all`].
pub const ALL: [&Setting; 3] = [&PAUSE_PREFILL, &SESSION_ADMISSION, &SESSION_WAIT_MAX];

/// Every one of these settings.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    ALL.into_iter().chain([&FLEX_SCALING])
}

/// The keys of these settings and of `SETTINGS`.
#[must_use]
pub fn keys() -> Vec<&'static str> {
    SETTINGS.iter().map(|spec| spec.key).chain(all().map(|setting| setting.spec.key)).collect()
}

/// The log entry that gives settings these values.
#[must_use]
pub fn entry(values: &[(&Setting, u64)]) -> Entry {
    let stored =
        |&(setting, value): &(&Setting, u64)| (setting.stored_as, if value == setting.spec.default { 0 } else { value.max(1) });
    Entry::SetTenantSettings { tenant: DEFAULT_TENANT.into(), values: values.iter().map(stored).collect() }
}

impl Setting {
    #[must_use]
    pub fn of(key: &str) -> Option<&'static Self> {
        all().find(|setting| setting.spec.key == key)
    }

    #[must_use]
    pub fn get(&self, cluster: &Cluster) -> u64 {
        match cluster.tenant_setting(DEFAULT_TENANT, self.stored_as) {
            0 => self.spec.default,
            _ if self.spec.kind == Kind::Bool => 0,
            value => value,
        }
    }

    #[must_use]
    pub fn is_on(&self, cluster: &Cluster) -> bool {
        self.get(cluster) != 0
    }

    const fn switch(key: &'static str, stored_as: TenantSetting, doc: &'static str) -> Self {
        Self { spec: Spec { key, kind: Kind::Bool, default: 1, min: 0, max: 1, doc, ..SETTINGS[0] }, stored_as }
    }
}
