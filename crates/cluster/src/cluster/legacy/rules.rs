//! Where an entry of cluster versions 2 to 7 does something else than the same entry of today.
//!
//! A replay must reach the state that the writer reached, and so the state of a replica that reads the writer's snapshot instead.

use alloc::format;

use millrace_types::message::Join;

use super::{settings, usage};
use crate::cluster::policy::DEFAULT_TENANT;
use crate::cluster::{
    API_KEYS_MAX, Answer, ApiKeyDigest, Cluster, ClusterVersion, Command, Entry, KeyChange, PolicyAnswer, PolicyCommand,
    PolicyError, TenantSetting, codec,
};

/// Applies an entry that was read from an older format.
pub(in crate::cluster) fn replay(cluster: &mut Cluster, entry: &Entry) -> Answer {
    // The first entry of a kind raises the version, even if it is then refused.
    cluster.version = cluster.version.max(raises_to(entry));

    match entry {
        Entry::Command(Command::Join(join)) => refuse_second_model(cluster, join).unwrap_or_else(|| cluster.execute_entry(entry)),
        Entry::Command(Command::Policy(PolicyCommand::RotateKey { name, api_key, keep: true })) => {
            make_room_for_key(cluster, name, api_key);
            cluster.execute_entry(entry)
        }
        Entry::Command(Command::Policy(PolicyCommand::SetConfig { set, .. })) => {
            match set.iter().find(|(key, _)| settings::is_one_of_them(key)) {
                Some((key, _)) => Answer::Policy(PolicyAnswer::Refused(PolicyError::NotFound(format!("no setting {key:?}")))),
                None => cluster.execute_entry(entry),
            }
        }
        Entry::SetTenantSettings { tenant, values } if tenant == DEFAULT_TENANT => set_default_tenants_settings(cluster, values),
        // The ledger's digest covers each report as it was stored.
        Entry::Usage(report) => cluster.record_usage(report, &codec::archive(&usage::Report::of(report))),
        _ => cluster.execute_entry(entry),
    }
}

/// Whether the cluster has applied no entry newer than cluster version 7.
pub(in crate::cluster) fn awaits_upgrade(cluster: &Cluster) -> bool {
    cluster.version <= ClusterVersion(7)
}

/// Runs before the first entry newer than cluster version 7. That entry has the same index on every replica, so all agree.
pub(in crate::cluster) fn upgrade(cluster: &mut Cluster) {
    // Old usage names its tenant and no owner. The tenants that have those names now keep reading it, and later ones do not.
    cluster.usage.upgraded_tenants = cluster.policy.tenants().map(|(_, tenant)| tenant.key.owner()).collect();
}

const fn raises_to(entry: &Entry) -> ClusterVersion {
    match entry {
        Entry::SetTenantSettings { .. } | Entry::Adapters(_) => ClusterVersion(4),
        Entry::Weights(..) => ClusterVersion(6),
        Entry::Usage(_) | Entry::Keys(..) => ClusterVersion(7),
        _ => ClusterVersion::OLDEST,
    }
}

/// At version 2 the cluster serves one model for as long as any node of it is alive: that of the first to join.
fn refuse_second_model(cluster: &Cluster, join: &Join) -> Option<Answer> {
    let has_other_nodes = cluster.nodes().any(|node| node.state.alive() && node.name != join.name);
    if cluster.version > ClusterVersion(2) || !has_other_nodes {
        return None;
    }

    let model = cluster.model()?;
    let field = model.differs(&join.model)?;
    Some(Answer::Refused(format!("the cluster serves {:?}, and {field} of this node's {:?} differs", model.name, join.model.name)))
}

/// A new key that keeps the others displaces the oldest of a tenant that has no room for it.
fn make_room_for_key(cluster: &mut Cluster, name: &str, api_key: &ApiKeyDigest) {
    let Some(tenant) = cluster.policy.tenant(name) else { return };
    let is_new = cluster.policy.tenant_of(api_key).is_none();
    if is_new && tenant.api_keys.len() == API_KEYS_MAX {
        let oldest = tenant.api_keys[0];
        cluster.policy.change_keys(name, KeyChange::Revoke(oldest)).expect("the tenant exists");
    }
}

/// Some of the default tenant's settings stand for the cluster's.
fn set_default_tenants_settings(cluster: &mut Cluster, values: &[(TenantSetting, u64)]) -> Answer {
    let answer = cluster.set_tenant_settings(DEFAULT_TENANT, values);
    if answer == Answer::Policy(PolicyAnswer::Done) {
        settings::convert(cluster, |number| values.iter().any(|(changed, _)| *changed == number));
    }
    answer
}
