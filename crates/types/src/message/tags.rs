//! The wire tag and field order of each frame. A row, and every type in it, changes only with [`PROTOCOL`](super::PROTOCOL).

use super::Frame;
use super::tagged::Tagged;

crate::kinds! {
    Frame;
    1 rev 1: (value) => { Self::Hello(value) }
    2 rev 1: (value) => { Self::Refuse(value) }
    3 rev 1: (value) => { Self::Raft(value) }
    4 rev 1: (id, command) => { Self::Forward { id, command } }
    5 rev 1: (id, result) => { Self::Forwarded { id, result } }
    6 rev 1: (value) => { Self::Join(value) }
    7 rev 1: (node, epoch) => { Self::Joined { node, epoch } }
    8 rev 1: (reason, retry) => { Self::JoinRefused { reason, retry } }
    9 rev 2: (report) => { Self::NodeReport(report) }
    10 rev 1: (value) => { Self::Delta(value) }
    11 rev 1: (epoch, seq) => { Self::DeltaApplied { epoch, seq } }
    12 rev 1: (epoch) => { Self::WantSnapshot { epoch } }
    13 rev 1: (value) => { Self::Snapshot(value) }
    15 rev 1: (value) => { Self::Cancel(value) }
    17 rev 1: (value) => { Self::Failed(value) }
    18 rev 1: (value) => { Self::Handover(value) }
    20 rev 1: (value) => { Self::Granted(value) }
    21 rev 1: (attempt, kind, detail) => { Self::Declined { attempt, kind, detail } }
    22 rev 1: (attempt, bytes) => { Self::Credit { attempt, bytes } }
    23 rev 1: (value) => { Self::Fin(value) }
    24 rev 1: (attempt) => { Self::Received { attempt } }
    25 rev 1: (attempt, kind, detail) => { Self::Abort { attempt, kind, detail } }
    26 rev 1: (node, epoch) => { Self::Leave { node, epoch } }
    27 rev 1: (id, json) => { Self::Query { id, json } }
    28 rev 1: (id, result) => { Self::Answer { id, result } }
    29 rev 1: (value) => { Self::CacheOrder(value) }
    30 rev 1: (value) => { Self::CacheReport(value) }
    31 rev 1: (value) => { Self::CacheDigest(value) }
    32 rev 1: () => { Self::Ping }
    33 rev 1: (value) => { Self::Log(value) }
    34 rev 1: (value) => { Self::NoMember(value) }
    35 rev 1: (value) => { Self::Replicas(value) }
    36 rev 1: (attempt, generation) => { Self::Resume { attempt, generation } }
    37 rev 1: (value) => { Self::Resumed(value) }
    38 rev 1: (node, epoch) => { Self::Drain { node, epoch } }
    39 rev 1: (port) => { Self::Lanes { port } }
    40 rev 1: (value) => { Self::NotNow(value) }
    41 rev 1: (index, names) => { Self::Revoked(index, names) }
    51 rev 1: (attempt, hits) => { Self::Hits(attempt, hits) }
    52 rev 1: (owners) => { Self::Tenants(owners) }
    53 rev 1: (successor, draining) => { Self::Successor(successor, draining) }
    55 rev 1: (id, end) => { Self::Fetching(id, end) }
    56 rev 1: (id) => { Self::FetchEnd(id) }
    65 rev 1: (policy) => { Self::StoragePolicy(policy) }
    67 rev 1: () => { Self::Indexing }
    68 rev 1: (epoch, seq) => { Self::Indexed(epoch, seq) }
    85 rev 1: (asked) => { Self::ImageRequest(asked) }
    86 rev 1: (asked, bytes) => { Self::ImagePiece(asked, bytes) }
    87 rev 1: (attempt, step) => { Self::Trial(attempt, step) }
    89 rev 1: (attempt) => { Self::FirstToken(attempt) }
    90 rev 1: (id) => { Self::SameHead(id) }
    110 rev 1: (attempt, step) => { Self::Migration(attempt, step) }
    111 rev 1: (precopy) => { Self::Precopy(precopy) }
    112 rev 1: (attempt, blocks) => { Self::Precopied(attempt, blocks) }
    113 rev 1: (attempt) => { Self::PrecopyEnd(attempt) }
    130 rev 1: () => { Self::WeightsReady }
    131 rev 1: (query) => { Self::WeightsQuery(query) }
    132 rev 1: (answer) => { Self::WeightsAnswer(answer) }
    133 rev 1: (piece) => { Self::WeightsRead(piece) }
    160 rev 1: () => { Self::ReportCacheUse }
    162 rev 2: (report) => { Self::QueueReport(report) }
    163 rev 1: (weights) => { Self::TenantWeights(weights) }
    164 rev 1: (attempt, tokens) => { Self::Expect(attempt, tokens) }
    170 rev 1: (id, short) => { Self::ShortFetch(id, short) }
    171 rev 1: (id) => { Self::Unwritten(id) }
    172 rev 1: (last, blocks) => { Self::WillWrite(last, blocks) }
    200 rev 1: (order) => { Self::Probe(order) }
    201 rev 1: (report) => { Self::Probed(report) }
    202 rev 1: (bytes) => { Self::ProbeEcho(bytes) }
    220 rev 1: (successors) => { Self::Successors(successors) }
    221 rev 1: (offer, session) => { Self::HistoryOffer(offer, session) }
    222 rev 1: (last, is_whole) => { Self::HistoryTaken(last, is_whole) }
    231 rev 1: (is_standby) => { Self::Standby(is_standby) }
    260 rev 1: (list) => { Self::AdapterList(list) }
    263 rev 1: (digest, file, offset) => { Self::AdapterRead(digest, file, offset) }
    264 rev 1: (piece) => { Self::AdapterPiece(piece) }
    by Tagged;
    70 rev 1: Assignment
    71 rev 1: OpenTransfer
    72 rev 1: FetchRequest
    73 rev 1: ScoredToken
    74 rev 1: NodeDetails
}
