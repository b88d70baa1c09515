//! Format stability: golden bytes of every frame, entry and answer, and the rules for adding kinds.

use std::collections::BTreeSet;
use std::fmt::Debug;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use millrace_cluster::cluster::{AdapterChange, Answer, Command, Entry, RegisteredAdapter, decode_answer};
use millrace_net::frame::{Assembler, FrameKind, encode_cells_header, encode_frame, encode_kind};
use millrace_types::ids::{AttemptId, Generation};
use millrace_types::kinds::{AlignedVec, Kinds, Tag};
use millrace_types::message::{Adapter, AdapterDigest, CellsHeader, Frame, PROTOCOL};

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

/// Checks that `values` cover `tags`, encode to the golden bytes of cluster version `version`, and decode from them.
///
/// The tests of `millrace-cluster` read the golden bytes of older versions, and those of snapshots.
fn check_kinds<T: Kinds + Debug + PartialEq>(
    what: &str,
    version: u8,
    (values, tags): (&[T], &[Tag]),
    encode: impl Fn(&T) -> Vec<u8>,
    decode: impl Fn(&[u8]) -> T,
) {
    let tag = |value: &T| value.write(&mut AlignedVec::new());
    let sampled: BTreeSet<Tag> = values.iter().map(tag).collect();
    let mut tags = tags.to_vec();
    tags.sort_unstable();
    assert_eq!(Vec::from_iter(sampled), tags, "each tag is unique, and has a sample");

    let mut encoded = Vec::new();
    for value in values {
        let bytes = encode(value);
        assert_eq!(&decode(&bytes), value);
        encoded.push((format!("{:02}.{}", tag(value).kind, tag(value).revision), bytes));
    }
    assert_golden(&format!("{what} v{version}"), encoded);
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
fn frames_match_their_golden_bytes() {
    let frames = samples::frames();
    let tag = |frame: &Frame| frame.write(&mut AlignedVec::new());
    let sampled: BTreeSet<Tag> = frames.iter().map(tag).collect();
    let mut tags = Frame::TAGS.to_vec();
    tags.sort_unstable();
    assert_eq!(Vec::from_iter(sampled), tags, "each tag is unique, and has a sample");

    let mut encoded = Vec::new();
    for frame in &frames {
        let bytes = encode_frame(frame).unwrap().to_vec();
        assert_eq!(&received(&bytes).decode().unwrap(), frame);
        let Tag { kind, revision } = tag(frame);
        encoded.push((format!("v{PROTOCOL} {kind:02}.{revision}"), bytes));
    }
    assert_golden("frame", encoded);
}

#[test]
fn log_entries_match_their_golden_bytes() {
    let adapter = Adapter::new("sql".into(), "/sql".into(), AdapterDigest([7; 32]));
    let added = Entry::Adapters(AdapterChange::Add(RegisteredAdapter::new(Some("acme".into()), "m".into(), adapter)));
    let others = samples::entries().into_iter().chain([added]).chain(weights_entries()).chain(accounting_entries());
    let others = others.chain(model_entries());
    let entries: Vec<_> = samples::commands().into_iter().map(Entry::Command).chain(others).collect();
    let tags = [Command::TAGS, Entry::TAGS].concat();
    check_kinds("entry", 8, (&entries, &tags), Entry::encode, |bytes| Entry::decode(bytes).unwrap());
}

fn weights_entries() -> [Entry; 2] {
    use millrace_cluster::cluster::weights::{Cause, ModelKey, WeightsChange};
    let model = ModelKey { name: "m".into(), shape: [1; 32] };
    let replica = millrace_types::ids::ReplicaId(2);
    let declare = WeightsChange::Declare { replica, files: Some([2; 32]), serving: [2; 32] };
    let switch = WeightsChange::Switch { from: Some([2; 32]), to: [3; 32], cause: Cause::Operator };
    [declare, switch].map(|change| Entry::Weights(model.clone(), change))
}

fn model_entries() -> [Entry; 4] {
    use millrace_cluster::cluster::models::{AddedModel, ModelChange};
    let files = [9; 32];
    let model = AddedModel {
        name: "embed".into(),
        files,
        dtype: "bf16".into(),
        kv_dtype: "int8".into(),
        block_tokens: 32,
        max_model_len: Some(8192),
        chat_template: Some("{{ a }}".into()),
        source: "org/embed@main".into(),
        has_local_node: true,
    };
    let changes = [
        ModelChange::Upload { files, offset: 0, bytes: b"files".into() },
        ModelChange::Add(model),
        ModelChange::Remove { name: "m".into(), is_on_command_line: true },
        ModelChange::Restore { name: "other".into() },
    ];
    changes.map(Entry::Models)
}

fn accounting_entries() -> [Entry; 3] {
    use millrace_cluster::cluster::usage::{Account, Amounts, Quantity, Report};
    use millrace_cluster::cluster::{ApiKeyDigest, KeyChange};
    let mut amounts = Amounts::default();
    amounts.add(Quantity::Requests, 2);
    amounts.add(Quantity::SharedKibSeconds, 9);
    let account = Account { tenant: "acme".into(), owner: None, key: "01ab23cd".into(), model: "m".into(), is_flex: true };
    let report = Report { reporter: 5, number: 1, day: 20_000, rows: vec![(account, amounts)] };
    let key = ApiKeyDigest([4; 32]);
    [Entry::Usage(report), Entry::Keys("acme".into(), KeyChange::Add(key)), Entry::Keys("acme".into(), KeyChange::Revoke(key))]
}

#[test]
fn answers_match_their_golden_bytes() {
    check_kinds("answer", 3, (&samples::answers(), Answer::TAGS), Answer::encode, |bytes| decode_answer(bytes).unwrap());
}

#[test]
fn the_kv_stream_header_matches_its_golden_bytes() {
    let (attempt, generation) = (samples::attempt(), Generation(7));
    let header = CellsHeader { attempt, generation, layer: 4, layers: 1, block: 3, blocks: 2, digests: vec![5, 6] };
    assert_golden("kv-header", [(format!("v{PROTOCOL} -"), encode_cells_header(&header).unwrap().to_vec())]);
}

/// Part of [`Frame`] as a later release might have it: reordered, with a much larger kind and a revised one.
#[derive(Debug, PartialEq)]
#[allow(clippy::large_enum_variant, reason = "that is what is tested")]
enum Later {
    Large([u8; 1024]),
    CancelWithReason(AttemptId, String),
    Cancel(AttemptId),
    Ping,
}

millrace_types::kinds! {
    Later;
    15 rev 1: (attempt) => { Self::Cancel(attempt) }
    15 rev 2: (attempt, reason) => { Self::CancelWithReason(attempt, reason) }
    32 rev 1: () => { Self::Ping }
    900 rev 1: (bytes) => { Self::Large(bytes) }
}

#[test]
fn adding_a_larger_kind_changes_no_old_bytes() {
    for (line, message) in [("frame v8 15.1", Later::Cancel(samples::attempt())), ("frame v8 32.1", Later::Ping)] {
        assert_eq!(received(&golden(line)).take_kind::<Later>().unwrap(), message);
        assert_eq!(encode_kind(&message).unwrap(), golden(line));
    }
    let large = encode_kind(&Later::Large([7; 1024])).unwrap();
    assert_eq!(received(&large).take_kind::<Later>().unwrap(), Later::Large([7; 1024]));
    let error = received(&large).decode().unwrap_err().to_string();
    assert!(error.contains("unknown kind 900 revision 1"), "{error}");
}
