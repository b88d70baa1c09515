//! The four cluster settings that cluster versions 4 to 7 store as settings of the default tenant.

use crate::cluster::policy::DEFAULT_TENANT;
use crate::cluster::{Cluster, Kind, Setting, TenantSetting};

const STORED_AS: [(TenantSetting, Setting); 4] = [
    (TenantSetting(3), Setting::PausePrefill),
    (TenantSetting(4), Setting::SessionAdmission),
    (TenantSetting(5), Setting::SessionWaitMax),
    (TenantSetting(7), Setting::FlexScaling),
];

/// Moves those of the four that `is_wanted` selects from the default tenant's settings to the cluster's.
pub(super) fn convert(cluster: &mut Cluster, is_wanted: impl Fn(TenantSetting) -> bool) {
    for (number, setting) in STORED_AS.into_iter().filter(|(number, _)| is_wanted(*number)) {
        // Each switch is on by default, so any stored value but 0 means off.
        let spec = setting.spec();
        let value = match cluster.tenant_setting(DEFAULT_TENANT, number) {
            0 => spec.default,
            _ if spec.kind == Kind::Bool => 0,
            value => value.clamp(spec.min, spec.max),
        };

        cluster.policy.config_mut().put(setting, value);
        cluster.settings.set(DEFAULT_TENANT, &[(number, 0)]);
    }
}

pub(super) fn is_one_of_them(key: &str) -> bool {
    STORED_AS.iter().any(|(_, setting)| setting.spec().key == key)
}
