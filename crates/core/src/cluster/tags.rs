//! The log tag and field order of each command and answer kind. Released rows never change.

use super::{Answer, Command, Entry, MemberChange, PolicyAnswer, PolicyCommand};

crate::kinds! {
    Command;
    1 rev 1 since 2: (value) => { Self::Join(value) }
    2 rev 1 since 2: (node, epoch) => { Self::Leave { node, epoch } }
    3 rev 1 since 2: (elapsed_us, nodes) => { Self::Renew { elapsed_us, nodes } }
    4 rev 1 since 2: (node, state) => { Self::SetState { node, state } }
    5 rev 1 since 2: (value) => { Self::Deltas(value) }
    6 rev 1 since 2: (value) => { Self::Snapshot(value) }
    7 rev 1 since 2: (name, key) => { Self::PutTenant { name, key } }
    8 rev 1 since 2: (replica, info) => { Self::Announce { replica, info } }
    9 rev 1 since 2: (if_version, set) => { Self::Policy(PolicyCommand::SetConfig { if_version, set }) }
    10 rev 1 since 2: (name, key, api_key, limits) => { Self::Policy(PolicyCommand::CreateTenant { name, key, api_key, limits }) }
    11 rev 1 since 2: (name, api_key, keep) => { Self::Policy(PolicyCommand::RotateKey { name, api_key, keep }) }
    12 rev 1 since 2: (name) => { Self::Policy(PolicyCommand::DeleteTenant { name }) }
    13 rev 1 since 2: (tenant, label, names, ttl_us) => { Self::Policy(PolicyCommand::Pin { tenant, label, names, ttl_us }) }
    14 rev 1 since 2: (pin) => { Self::Policy(PolicyCommand::Unpin { pin }) }
    15 rev 1 since 2: (name, limits) => { Self::Policy(PolicyCommand::ChangeLimits { name, limits }) }
    16 rev 1 since 2: (value) => { Self::Digests(value) }
    17 rev 1 since 2: (replica, checksum) => { Self::Checksum { replica, checksum } }
    18 rev 1 since 2: (replica, name, address) => { Self::Members(MemberChange::Add { replica, name, address }) }
    19 rev 1 since 2: (replica) => { Self::Members(MemberChange::Promote { replica }) }
    20 rev 1 since 2: (replica) => { Self::Members(MemberChange::Remove { replica }) }
    21 rev 1 since 2: (old, new) => { Self::Members(MemberChange::Replace { old, new }) }
    22 rev 1 since 2: (replica, member) => { Self::Enroll { replica, member } }
    23 rev 1 since 2: (node) => { Self::Forget { node } }
}

crate::kinds! {
    Entry extends Command;
    // This kind cannot wait for the version that it sets. `Cluster::next_version` guards it instead.
    24 rev 1 since 2: (to) => { Self::RaiseVersion { to } }
    25 rev 1 since 3: (tenant, bytes) => { Self::SetStorageQuota { tenant, bytes } }
    26 rev 1 since 3: (eviction) => { Self::Evicted(eviction) }
    // The first entry of this kind raises the cluster version. `Cluster::encode_change` guards it.
    27 rev 1 since 4: (tenant, values) => { Self::SetTenantSettings { tenant, values } }
    30 rev 1 since 4: (change) => { Self::Adapters(change) }
    31 rev 1 since 6: (model, change) => { Self::Weights(model, change) }
    32 rev 1 since 7: (report) => { Self::Usage(report) }
    33 rev 1 since 7: (tenant, change) => { Self::Keys(tenant, change) }
}

crate::kinds! {
    Answer;
    1 rev 1 since 2: () => { Self::Done }
    2 rev 1 since 2: (value) => { Self::Refused(value) }
    3 rev 1 since 2: (node, epoch) => { Self::Joined { node, epoch } }
    4 rev 1 since 2: (expired, stale) => { Self::Renewed { expired, stale } }
    5 rev 1 since 2: (value) => { Self::Deltas(value) }
    6 rev 1 since 2: (value) => { Self::Snapshot(value) }
    7 rev 1 since 2: (value) => { Self::Tenant(value) }
    8 rev 1 since 2: () => { Self::Policy(PolicyAnswer::Done) }
    9 rev 1 since 2: (version, changes) => { Self::Policy(PolicyAnswer::Config { version, changes }) }
    10 rev 1 since 2: (pin) => { Self::Policy(PolicyAnswer::Pinned { pin }) }
    11 rev 1 since 2: (value) => { Self::Policy(PolicyAnswer::Refused(value)) }
    12 rev 1 since 2: (value) => { Self::Policy(PolicyAnswer::Limits(value)) }
    13 rev 1 since 2: (value) => { Self::Digests(value) }
    14 rev 1 since 2: (value) => { Self::Held(value) }
}
