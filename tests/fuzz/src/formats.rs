//! Format stability: golden bytes of every kind at every protocol version, and the rules for adding kinds.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use millrace_core::cluster::{AdapterChange, Answer, Cluster, Command, Entry, RegisteredAdapter, decode_answer};
use millrace_core::ids::{AttemptId, Generation};
use millrace_core::kinds::{AlignedVec, Kinds, Tag};
use millrace_core::message::{Adapter, AdapterDigest, CellsHeader, Frame, Message};
use millrace_core::version::Version;
use millrace_node::frame::{Assembler, FrameKind, encode_at, encode_cells_header, encode_frame, encode_kind};

use crate::samples;

const GOLDEN: &str = include_str!("../../data/formats.txt");

/// Asserts that the golden lines that start with `what` are exactly `encoded`.
fn assert_golden(what: &str, encoded: impl IntoIterator<Item = (String, Vec<u8>)>) {
    let lines = encoded.into_iter().map(|(label, bytes)| format!("{what} {label} {}\n", HEXLOWER.encode(&bytes)));
    let lines: BTreeSet<String> = lines.collect();
    let golden: BTreeSet<String> = GOLDEN.split_inclusive('\n').filter(|line| line.starts_with(what)).map(String::from).collect();
    let changed: String = golden.difference(&lines).map(String::as_str).collect();
    assert!(changed.is_empty(), "these encodings changed; add a revision instead:\n{changed}");
    let new: String = lines.difference(&golden).map(String::as_str).collect();
    assert!(new.is_empty(), "append to tests/data/formats.txt:\n{new}");
}

/// Checks that `values` cover `tags`, encode to their golden bytes and decode from them.
fn check_kinds<T: Kinds + Debug + PartialEq>(
    what: &str,
    (values, tags): (&[T], &[Tag]),
    encode: impl Fn(&Cluster, &T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    let tag = |value: &T| value.write(&mut AlignedVec::new());
    let sampled: BTreeSet<Tag> = values.iter().map(tag).collect();
    let mut tags = tags.to_vec();
    tags.sort_unstable();
    assert_eq!(Vec::from_iter(sampled), tags, "each tag is unique, and has a sample");
    let mut encoded = Vec::new();
    for version in Version::MAX.and_older() {
        let cluster = samples::cluster_at(version);
        for value in values.iter().filter(|value| value.allowed_at(version).is_ok()) {
            let (bytes, tag) = (encode(&cluster, value), tag(value));
            assert_eq!(&decode(&bytes), value);
            // Kinds of version 3 keep their bytes in later versions, and so their lines.
            let version = version.number().min(value.since().max(3));
            encoded.push((format!("v{version} {:02}.{}", tag.kind, tag.revision), bytes));
        }
    }
    assert_golden(what, encoded);
}

fn golden(prefix: &str) -> Vec<u8> {
    let line = GOLDEN.lines().find(|line| line.starts_with(prefix)).unwrap();
    HEXLOWER.decode(line.rsplit(' ').next().unwrap().as_bytes()).unwrap()
}

fn received(frame: &[u8]) -> Assembler {
    let mut assembler = Assembler::new(FrameKind::Message);
    assert!(assembler.feed(&mut Bytes::copy_from_slice(frame)).unwrap());
    assembler
}

#[test]
fn messages_match_their_golden_bytes() {
    let encode = |at: &Cluster, message: &Message| encode_at(at.version(), message).unwrap().to_vec();
    check_kinds("message", (&samples::messages(), Message::TAGS), encode, |frame| received(frame).take_message().unwrap());
}

#[test]
fn frames_match_their_golden_bytes() {
    let encode = |at: &Cluster, frame: &Frame| encode_frame(at.version(), frame).unwrap().to_vec();
    let decode = |frame: &[u8]| received(frame).take_kind().unwrap();
    check_kinds("frame", (&[samples::frames(), samples::current_frames()].concat(), Frame::TAGS), encode, decode);
}

#[test]
fn peers_of_older_protocols_get_the_bytes_that_their_release_wrote() {
    let released = samples::messages().into_iter().map(Frame::Message).chain(samples::frames());
    for (frame, version) in released.flat_map(|frame| [Version::V2, Version::V3].map(|version| (frame.clone(), version))) {
        let current = frame.clone().into_current();
        let Ok(bytes) = encode_frame(version, &frame) else {
            assert!(current.min_version() > version && encode_frame(version, &current).is_err(), "{current:?}");
            continue;
        };
        assert!(current.min_version() <= version, "{current:?}");
        assert_eq!(encode_frame(version, &current).unwrap(), bytes, "{current:?}");
        assert_eq!(received(&bytes).decode().unwrap(), current);
        assert_eq!(received(&encode_frame(Version::V4, &current).unwrap()).take_frame().unwrap(), frame);
    }
}

#[test]
fn protocol_2_drops_hints_and_refuses_options_that_change_the_answer() {
    for frame in samples::frames() {
        assert!(encode_frame(Version::V2, &frame).is_err(), "{frame:?}");
        if let Frame::Assign(ticket, mut options) = frame {
            options.logits = Default::default();
            let sent = encode_frame(Version::V2, &Frame::Assign(ticket.clone(), options)).unwrap();
            assert_eq!(received(&sent).take_message().unwrap(), Message::Assign(ticket));
        }
    }
}

#[test]
fn log_entries_match_their_golden_bytes() {
    let adapter = Adapter::new("sql".into(), "/sql".into(), AdapterDigest([7; 32]));
    let added = Entry::Adapters(AdapterChange::Add(RegisteredAdapter::new(Some("acme".into()), "m".into(), adapter)));
    let others = samples::entries().into_iter().chain([added]).chain(weights_entries()).chain(accounting_entries());
    let entries: Vec<_> = samples::commands().into_iter().map(Entry::Command).chain(others).collect();
    let tags = [Command::TAGS, Entry::TAGS].concat();
    check_kinds("entry", (&entries, &tags), |at, entry| at.encode_entry(entry).unwrap(), |bytes| Entry::decode(bytes).unwrap());
}

fn weights_entries() -> [Entry; 2] {
    use millrace_core::cluster::weights::{Cause, ModelKey, WeightsChange};
    let model = ModelKey { name: "m".into(), shape: [1; 32] };
    let replica = millrace_core::ids::ReplicaId(2);
    let declare = WeightsChange::Declare { replica, files: Some([2; 32]), serving: [2; 32] };
    let switch = WeightsChange::Switch { from: Some([2; 32]), to: [3; 32], cause: Cause::Operator };
    [declare, switch].map(|change| Entry::Weights(model.clone(), change))
}

fn accounting_entries() -> [Entry; 3] {
    use millrace_core::cluster::usage::{Account, Amounts, Quantity, Report};
    use millrace_core::cluster::{ApiKeyDigest, KeyChange};
    let mut amounts = Amounts::default();
    amounts.add(Quantity::Requests, 2);
    amounts.add(Quantity::SharedKibSeconds, 9);
    let mut report = Report::default();
    report.reporter = 5;
    report.number = 1;
    report.day = 20_000;
    report.rows = vec![(Account::new("acme", "01ab23cd", "m", true), amounts)];
    let key = ApiKeyDigest([4; 32]);
    [Entry::Usage(report), Entry::Keys("acme".into(), KeyChange::Add(key)), Entry::Keys("acme".into(), KeyChange::Revoke(key))]
}

#[test]
fn a_snapshot_with_usage_matches_its_golden_bytes() {
    let mut cluster = Cluster::new();
    cluster.apply_entry(1, &accounting_entries()[0]);
    let snapshot = cluster.snapshot();
    assert_eq!(Cluster::restore(&snapshot).unwrap().usage(), cluster.usage());
    assert_golden("usage-snapshot", [("v7 -".into(), snapshot)]);
}

#[test]
fn a_snapshot_with_chosen_weights_matches_its_golden_bytes() {
    let mut cluster = Cluster::new();
    for (index, entry) in (1..).zip(weights_entries()) {
        cluster.apply_entry(index, &entry);
    }
    let snapshot = cluster.snapshot();
    assert_eq!(Cluster::restore(&snapshot).unwrap().snapshot(), snapshot);
    assert_golden("weights-snapshot", [("v6 -".into(), snapshot)]);
}

#[test]
fn answers_match_their_golden_bytes() {
    check_kinds("answer", (&samples::answers(), Answer::TAGS), Cluster::encode_answer, |bytes| decode_answer(bytes).unwrap());
}

#[test]
fn snapshots_match_their_golden_bytes() {
    let snapshot = |version| (format!("v{version} -"), samples::cluster_at(version).snapshot());
    assert_golden("snapshot", Version::MAX.for_log().and_older().map(snapshot));
    for version in Version::MAX.for_log().and_older() {
        let restored = Cluster::restore(&golden(&format!("snapshot v{version}"))).unwrap();
        assert_eq!((restored.version(), restored.snapshot()), (version, snapshot(version).1));
    }
}

#[test]
fn a_snapshot_with_quotas_and_evictions_matches_its_golden_bytes() {
    let snapshot = samples::cluster_with_storage().snapshot();
    assert_eq!(Cluster::restore(&snapshot).unwrap().snapshot(), snapshot);
    assert_golden("storage-snapshot", [("v3 -".into(), snapshot)]);
}

#[test]
fn a_snapshot_with_tenant_settings_matches_its_golden_bytes() {
    assert_golden("settings-snapshot", [("v4 -".into(), samples::cluster_with_settings().snapshot())]);
    let restored = Cluster::restore(&golden("settings-snapshot v4")).unwrap();
    assert_eq!(restored.tenant_setting("acme", millrace_core::cluster::TenantSetting::PRIORITY_GRANT), 5);
}

#[test]
fn the_kv_stream_header_matches_its_golden_bytes() {
    let (attempt, generation) = (samples::attempt(), Generation(7));
    let header = CellsHeader { attempt, generation, layer: 4, layers: 1, block: 3, blocks: 2, digests: vec![5, 6] };
    assert_golden("kv-header", [("v2 -".into(), encode_cells_header(&header).unwrap().to_vec())]);
}

/// Part of [`Message`] as a later release might have it: reordered, with a much larger kind and a revised one.
#[derive(Debug, PartialEq, rkyv::Archive)]
#[allow(clippy::large_enum_variant, reason = "that is what is tested")]
#[rkyv(attr(allow(clippy::large_enum_variant, dead_code)))]
enum Later {
    Large([u8; 1024]),
    CancelWithReason(AttemptId, String),
    Cancel(AttemptId),
    Ping,
}

millrace_core::kinds! {
    Later;
    15 rev 1 since 2: (attempt) => { Self::Cancel(attempt) }
    15 rev 2 since 200: (attempt, reason) => { Self::CancelWithReason(attempt, reason) }
    32 rev 1 since 2: () => { Self::Ping }
    900 rev 1 since 3: (bytes) => { Self::Large(bytes) }
}

#[test]
fn adding_a_larger_kind_changes_no_old_bytes() {
    assert!(size_of::<rkyv::Archived<Later>>() > size_of::<rkyv::Archived<Message>>());
    for (line, message) in [("message v3 15.1", Later::Cancel(samples::attempt())), ("message v3 32.1", Later::Ping)] {
        assert_eq!(received(&golden(line)).take_kind::<Later>().unwrap(), message);
        assert_eq!(encode_kind(Version::V3, &message).unwrap(), golden(line));
    }
    let large = encode_kind(Version::V3, &Later::Large([7; 1024])).unwrap();
    assert_eq!(received(&large).take_kind::<Later>().unwrap(), Later::Large([7; 1024]));
    let error = received(&large).decode().unwrap_err().to_string();
    assert!(error.contains("unknown kind 900 revision 1"), "{error}");
}

#[test]
fn a_new_revision_waits_for_its_version() {
    let error = encode_kind(Version::V3, &Later::CancelWithReason(samples::attempt(), "timeout".into())).unwrap_err().to_string();
    assert!(error.contains("needs protocol version 200, but version 3 is in use"), "{error}");
}

#[test]
fn the_cluster_version_rises_only_when_every_member_supports_it() {
    let (mut cluster, old, new) = (Cluster::new(), Some(Version::V2), Some(Version::V3));
    for members in [&[new, new, old][..], &[new, new, None], &[]] {
        assert_eq!(cluster.next_version(members.iter().copied()), None, "{members:?}");
    }
    cluster.apply_entry(1, &cluster.next_version([new; 3]).unwrap());
    cluster.apply_entry(2, &Entry::RaiseVersion { to: 2 });
    assert_eq!((cluster.version(), cluster.next_version([new; 3])), (Version::V3, None));
}

#[test]
fn protocol_4_leaves_the_log_readable_for_protocol_3() {
    let members = [Some(Version::V4); 3];
    assert_eq!(Cluster::new().next_version(members), Some(Entry::RaiseVersion { to: 3 }));
    assert_eq!(samples::cluster_at(Version::V3).next_version(members), None);
}

#[test]
fn state_of_a_newer_release_is_refused_by_name() {
    let entry = Cluster::new().encode_entry(&Entry::RaiseVersion { to: 200 }).unwrap();
    assert!(Entry::decode(&entry).unwrap_err().to_string().starts_with("the cluster version is 200"));
    assert!(Entry::decode(&[5, 2, 0, 9, 0]).unwrap_err().to_string().starts_with("unknown kind 2 revision 9"));
    let mut snapshot = samples::cluster_at(Version::MAX).snapshot();
    snapshot[0] += 1;
    assert!(Cluster::restore(&snapshot).unwrap_err().to_string().starts_with(&format!("format {}", snapshot[0])));
}
