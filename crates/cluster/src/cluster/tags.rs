//! The log tag and field order of each command and answer kind. Released rows never change.

use super::{Answer, Command, Entry, MemberChange, PolicyAnswer, PolicyCommand};

millrace_types::kinds! {
    Command;
    1 rev 1: (value) => { Self::Join(value) }
    2 rev 1: (node, epoch) => { Self::Leave { node, epoch } }
    3 rev 1: (elapsed_us, nodes) => { Self::Renew { elapsed_us, nodes } }
    4 rev 1: (node, state) => { Self::SetState { node, state } }
    5 rev 1: (value) => { Self::Deltas(value) }
    6 rev 1: (value) => { Self::Snapshot(value) }
    7 rev 1: (name, key) => { Self::PutTenant { name, key } }
    8 rev 1: (replica, info) => { Self::Announce { replica, info } }
    9 rev 1: (if_version, set) => { Self::Policy(PolicyCommand::SetConfig { if_version, set }) }
    10 rev 1: (name, key, api_key, limits) => { Self::Policy(PolicyCommand::CreateTenant { name, key, api_key, limits }) }
    11 rev 1: (name, api_key, keep) => { Self::Policy(PolicyCommand::RotateKey { name, api_key, keep }) }
    12 rev 1: (name) => { Self::Policy(PolicyCommand::DeleteTenant { name }) }
    13 rev 1: (tenant, label, names, ttl_us) => { Self::Policy(PolicyCommand::Pin { tenant, label, names, ttl_us }) }
    14 rev 1: (pin) => { Self::Policy(PolicyCommand::Unpin { pin }) }
    15 rev 1: (name, limits) => { Self::Policy(PolicyCommand::ChangeLimits { name, limits }) }
    16 rev 1: (value) => { Self::Digests(value) }
    17 rev 1: (replica, checksum) => { Self::Checksum { replica, checksum } }
    18 rev 1: (replica, name, address) => { Self::Members(MemberChange::Add { replica, name, address }) }
    19 rev 1: (replica) => { Self::Members(MemberChange::Promote { replica }) }
    20 rev 1: (replica) => { Self::Members(MemberChange::Remove { replica }) }
    21 rev 1: (old, new) => { Self::Members(MemberChange::Replace { old, new }) }
    22 rev 1: (replica, member) => { Self::Enroll { replica, member } }
    23 rev 1: (node) => { Self::Forget { node } }
}

millrace_types::kinds! {
    Entry extends Command;
    24 rev 1: (to) => { Self::RaiseVersion { to } }
    25 rev 1: (tenant, bytes) => { Self::SetStorageQuota { tenant, bytes } }
    26 rev 1: (eviction) => { Self::Evicted(eviction) }
    27 rev 1: (tenant, values) => { Self::SetTenantSettings { tenant, values } }
    30 rev 1: (change) => { Self::Adapters(change) }
    31 rev 1: (model, change) => { Self::Weights(model, change) }
    // Kind 32 is read in `legacy`.
    33 rev 1: (tenant, change) => { Self::Keys(tenant, change) }
    34 rev 1: (report) => { Self::Usage(report) }
    35 rev 1: (change) => { Self::Models(change) }
}

millrace_types::kinds! {
    Answer;
    1 rev 1: () => { Self::Done }
    2 rev 1: (value) => { Self::Refused(value) }
    3 rev 1: (node, epoch) => { Self::Joined { node, epoch } }
    4 rev 1: (expired, stale) => { Self::Renewed { expired, stale } }
    5 rev 1: (value) => { Self::Deltas(value) }
    6 rev 1: (value) => { Self::Snapshot(value) }
    7 rev 1: (value) => { Self::Tenant(value) }
    8 rev 1: () => { Self::Policy(PolicyAnswer::Done) }
    9 rev 1: (version, changes) => { Self::Policy(PolicyAnswer::Config { version, changes }) }
    10 rev 1: (pin) => { Self::Policy(PolicyAnswer::Pinned { pin }) }
    11 rev 1: (value) => { Self::Policy(PolicyAnswer::Refused(value)) }
    12 rev 1: (value) => { Self::Policy(PolicyAnswer::Limits(value)) }
    13 rev 1: (value) => { Self::Digests(value) }
    14 rev 1: (value) => { Self::Held(value) }
}
