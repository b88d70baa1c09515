//! The wire tag and field order of each message kind. Released rows never change.

use super::Message;

crate::kinds! {
    Message;
    1 rev 1 since 2: (value) => { Self::Hello(value) }
    2 rev 1 since 2: (value) => { Self::Refuse(value) }
    3 rev 1 since 2: (value) => { Self::Raft(value) }
    4 rev 1 since 2: (id, command) => { Self::Forward { id, command } }
    5 rev 1 since 2: (id, result) => { Self::Forwarded { id, result } }
    6 rev 1 since 2: (value) => { Self::Join(value) }
    7 rev 1 since 2: (node, epoch) => { Self::Joined { node, epoch } }
    8 rev 1 since 2: (reason, retry) => { Self::JoinRefused { reason, retry } }
    9 rev 1 since 2: (node, epoch, load) => { Self::Heartbeat { node, epoch, load } }
    10 rev 1 since 2: (value) => { Self::Delta(value) }
    11 rev 1 since 2: (epoch, seq) => { Self::DeltaApplied { epoch, seq } }
    12 rev 1 since 2: (epoch) => { Self::WantSnapshot { epoch } }
    13 rev 1 since 2: (value) => { Self::Snapshot(value) }
    14 rev 1 since 2: (value) => { Self::Assign(value) }
    15 rev 1 since 2: (value) => { Self::Cancel(value) }
    16 rev 1 since 2: (value) => { Self::Token(value) }
    17 rev 1 since 2: (value) => { Self::Failed(value) }
    18 rev 1 since 2: (value) => { Self::Handover(value) }
    19 rev 1 since 2: (value) => { Self::Open(value) }
    20 rev 1 since 2: (value) => { Self::Granted(value) }
    21 rev 1 since 2: (attempt, kind, detail) => { Self::Declined { attempt, kind, detail } }
    22 rev 1 since 2: (attempt, bytes) => { Self::Credit { attempt, bytes } }
    23 rev 1 since 2: (value) => { Self::Fin(value) }
    24 rev 1 since 2: (attempt) => { Self::Received { attempt } }
    25 rev 1 since 2: (attempt, kind, detail) => { Self::Abort { attempt, kind, detail } }
    26 rev 1 since 2: (node, epoch) => { Self::Leave { node, epoch } }
    27 rev 1 since 2: (id, json) => { Self::Query { id, json } }
    28 rev 1 since 2: (id, result) => { Self::Answer { id, result } }
    29 rev 1 since 2: (value) => { Self::CacheOrder(value) }
    30 rev 1 since 2: (value) => { Self::CacheReport(value) }
    31 rev 1 since 2: (value) => { Self::CacheDigest(value) }
    32 rev 1 since 2: () => { Self::Ping }
    33 rev 1 since 2: (value) => { Self::Log(value) }
    34 rev 1 since 2: (value) => { Self::NoMember(value) }
    35 rev 1 since 2: (value) => { Self::Replicas(value) }
    36 rev 1 since 2: (attempt, generation) => { Self::Resume { attempt, generation } }
    37 rev 1 since 2: (value) => { Self::Resumed(value) }
    38 rev 1 since 2: (node, epoch) => { Self::Drain { node, epoch } }
    39 rev 1 since 2: (port) => { Self::Lanes { port } }
    40 rev 1 since 2: (value) => { Self::NotNow(value) }
}
