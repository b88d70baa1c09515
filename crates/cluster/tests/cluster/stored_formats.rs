//! What every release stored, from the pinned bytes of `tests/data/formats.txt`, and the rules that a replay of it follows.

use std::collections::BTreeSet;

use millrace_cluster::cluster::usage::{Account, Quantity};
use millrace_cluster::cluster::{
    API_KEYS_MAX, Answer, ApiKeyDigest, Checksum, Cluster, ClusterVersion, Command, Entry, LoggedEntry, PolicyAnswer,
    PolicyCommand, Setting, TenantSetting,
};
use millrace_types::identity::TenantKey;
use millrace_types::ids::ReplicaId;
use millrace_types::message::Role;

const PINNED: &str = include_str!("../../../../tests/data/formats.txt");
/// The kinds of the pinned commands, in the order of the log that led to the pinned snapshots.
const LOG_KINDS: [u8; 23] = [7, 1, 3, 5, 6, 16, 4, 18, 19, 22, 8, 17, 20, 10, 9, 15, 11, 13, 14, 12, 2, 23, 21];

/// The bytes of the lines that start with `prefix`.
fn pinned(prefix: &str) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    for line in PINNED.lines().filter(|line| line.starts_with(prefix)) {
        let hex = line.rsplit(' ').next().unwrap();
        found.push((0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect());
    }
    assert!(!found.is_empty(), "no line starts with {prefix:?}");
    found
}

/// The pinned entries of one kind, in the order of the log.
fn entries(version: u8, kind: u8) -> Vec<Vec<u8>> {
    let mut entries = pinned(&format!("entry v{version} {kind:02}.1"));
    entries.sort_by_key(|bytes| {
        let entry = Entry::decode(bytes).unwrap();
        let is_decode_node = matches!(&entry, Entry::Command(Command::Join(join)) if join.role == Role::Decode);
        (is_decode_node, format!("{entry:?}"))
    });
    entries
}

fn apply(cluster: &mut Cluster, bytes: &[u8]) -> Answer {
    let answer = cluster.apply_logged(cluster.applied() + 1, &LoggedEntry::decode(bytes).unwrap());
    cluster.check();
    answer
}

fn apply_kinds(cluster: &mut Cluster, version: u8, kinds: &[u8]) {
    for bytes in kinds.iter().flat_map(|kind| entries(version, *kind)) {
        apply(cluster, &bytes);
    }
}

/// An entry in format 5, which differs from the current one in its first byte unless it is a usage report.
fn in_format_5(entry: impl Into<Entry>) -> Vec<u8> {
    let mut bytes = entry.into().encode();
    bytes[0] = 5;
    bytes
}

/// The state after the pinned commands of format 4.
fn at_version_2() -> Cluster {
    let mut cluster = Cluster::new();
    apply_kinds(&mut cluster, 2, &LOG_KINDS);
    cluster
}

fn restored(label: &str) -> Cluster {
    Cluster::restore(&pinned(label)[0]).unwrap()
}

#[track_caller]
fn assert_is_snapshot(replayed: &Cluster, label: &str, version: u8) {
    let restored = restored(label);
    assert_eq!(restored.version().number(), version);
    assert_eq!(restored.checksum(), replayed.checksum());
    assert!(restored.snapshot() == replayed.snapshot(), "the replay differs from {label}");

    let rewritten = Cluster::restore(&restored.snapshot()).unwrap();
    assert_eq!(rewritten.version(), restored.version(), "the rest of an old log may follow");
}

/// The setting with this number, which only a stored entry can name.
fn stored_setting(number: u8) -> TenantSetting {
    rkyv::from_bytes::<TenantSetting, rkyv::rancor::Error>(&[number]).unwrap()
}

#[test]
fn every_old_entry_reads_as_an_entry_of_today() {
    let current = BTreeSet::from_iter(pinned("entry v8"));
    let converted = BTreeSet::from_iter(pinned("entry ").iter().map(|bytes| Entry::decode(bytes).unwrap().encode()));
    let missing = Vec::from_iter(converted.difference(&current).map(|bytes| hex(bytes)));
    assert!(converted == current, "not pinned: {missing:?}");

    for kind in LOG_KINDS {
        let read = |version| Vec::from_iter(entries(version, kind).iter().map(|bytes| Entry::decode(bytes).unwrap()));
        assert_eq!(read(2), read(3));
    }
}

#[test]
fn a_replay_reaches_the_snapshot_that_its_release_wrote() {
    let mut cluster = at_version_2();
    let mut unraised = cluster.clone();
    apply(&mut unraised, &in_format_5(Entry::RaiseVersion { to: 2 }));
    assert_is_snapshot(&unraised, "snapshot v2", 2);

    apply_kinds(&mut cluster, 2, &[24]);
    assert_is_snapshot(&cluster, "snapshot v3", 3);
    apply_kinds(&mut cluster, 3, &[25, 26]);
    assert_is_snapshot(&cluster, "storage-snapshot v3", 3);
    apply_kinds(&mut cluster, 4, &[27]);
    assert_is_snapshot(&cluster, "settings-snapshot v4", 4);
    assert_eq!(cluster.tenant_setting("acme", TenantSetting::PRIORITY_GRANT), 5);

    let mut cluster = Cluster::new();
    apply_kinds(&mut cluster, 6, &[31]);
    assert_is_snapshot(&cluster, "weights-snapshot v6", 6);

    let mut cluster = Cluster::new();
    apply_kinds(&mut cluster, 7, &[32]);
    assert_is_snapshot(&cluster, "usage-snapshot v7", 7);
}

#[test]
fn a_snapshot_of_today_matches_its_pinned_bytes() {
    for (old, current, version) in [("settings-snapshot v4", "snapshot-11 v4", 4), ("usage-snapshot v7", "snapshot-11 v7", 7)] {
        let cluster = restored(old);
        assert_eq!(hex(&cluster.snapshot()), hex(&pinned(current)[0]));
        assert_is_snapshot(&cluster, current, version);
    }
}

#[test]
fn an_old_report_that_is_proposed_again_counts_once() {
    let mut cluster = restored("usage-snapshot v7");
    let unreported = Entry::decode(&entries(7, 32)[0]).unwrap();
    apply(&mut cluster, &unreported.encode());

    let (day, rows) = &cluster.usage()[0];
    let amounts = &rows[&Account { tenant: "acme".into(), owner: None, key: "01ab23cd".into(), model: "m".into(), is_flex: true }];
    assert_eq!((*day, amounts.get(Quantity::Requests), amounts.get(Quantity::SharedKibSeconds)), (20_000, 2, 9));
}

#[test]
fn old_usage_stays_with_the_tenant_that_had_its_name_at_the_upgrade() {
    let create = |key| Command::PutTenant { name: "acme".into(), key: TenantKey([key; 32]) };
    let row = |key: Option<u8>| Account {
        tenant: "acme".into(),
        owner: key.map(|key| TenantKey([key; 32]).owner()),
        ..Account::default()
    };
    // Whether today's tenant reads an old row, one of the first tenant, and one of the second.
    let reads = |cluster: &Cluster| {
        let restored = Cluster::restore(&cluster.snapshot()).unwrap();
        let own = restored.own_usage("acme", restored.tenant("acme").map(TenantKey::owner));
        assert!(!own.contains(&Account { tenant: "other".into(), ..row(None) }));
        [None, Some(1), Some(2)].map(|key| own.contains(&row(key)))
    };

    let mut cluster = restored("usage-snapshot v7");
    apply(&mut cluster, &in_format_5(create(1)));
    assert_eq!(reads(&cluster), [true, true, false]);

    apply(&mut cluster, &Entry::RaiseVersion { to: ClusterVersion::CURRENT.number() }.encode());
    assert_eq!(reads(&cluster), [true, true, false]);

    apply(&mut cluster, &Command::Policy(PolicyCommand::DeleteTenant { name: "acme".into() }).encode());
    apply(&mut cluster, &create(2).encode());
    assert_eq!(reads(&cluster), [false, false, true]);

    // A request can come before the default tenant is created.
    let early = Account { tenant: "default".into(), ..Account::default() };
    assert!(cluster.own_usage("default", Some(TenantKey([3; 32]).owner())).contains(&early));
}

#[test]
fn only_an_old_join_at_version_2_is_refused_for_its_model() {
    let Entry::Command(Command::Join(mut join)) = Entry::decode(&entries(2, 1)[0]).unwrap() else { panic!("kind 1 is a join") };
    join.name = "other".into();
    join.model.weights[0] ^= 1;
    let join = Command::Join(join);

    let mut cluster = at_version_2();
    assert!(matches!(apply(&mut cluster, &in_format_5(join.clone())), Answer::Refused(reason) if reason.contains("weights")));
    assert_eq!(cluster.version(), ClusterVersion::OLDEST);

    let mut raised = cluster.clone();
    apply_kinds(&mut raised, 2, &[24]);
    assert!(matches!(apply(&mut raised, &in_format_5(join.clone())), Answer::Joined { .. }));

    // This join has overtaken the leader's raise.
    assert!(matches!(apply(&mut cluster, &join.encode()), Answer::Joined { .. }));
    assert_eq!(cluster.version(), ClusterVersion::CURRENT);
}

#[test]
fn any_first_entry_raises_the_version_of_a_restored_backup_for_good() {
    for label in ["snapshot v2", "snapshot v3", "settings-snapshot v4", "weights-snapshot v6", "usage-snapshot v7"] {
        for first in pinned("entry v8") {
            let mut backup = restored(label);
            backup.refound();
            let mut cluster = Cluster::restore(&backup.snapshot()).unwrap();

            apply(&mut cluster, &first);
            assert_eq!(cluster.version(), ClusterVersion::CURRENT);
            apply_kinds(&mut cluster, 2, &[24]);
            assert_eq!(cluster.version(), ClusterVersion::CURRENT);
        }
    }
}

#[test]
fn an_old_rotation_displaces_the_oldest_key() {
    let key = |number: usize| ApiKeyDigest([100 + number as u8; 32]);
    let rotate = |number| Command::Policy(PolicyCommand::RotateKey { name: "acme".into(), api_key: key(number), keep: true });
    let mut cluster = at_version_2();
    for number in 0..2 * API_KEYS_MAX {
        assert_eq!(apply(&mut cluster, &in_format_5(rotate(number))), Answer::Policy(PolicyAnswer::Done));
    }

    // Neither a repeat nor a key that is in use displaces one.
    assert_eq!(apply(&mut cluster, &in_format_5(rotate(2 * API_KEYS_MAX - 1))), Answer::Policy(PolicyAnswer::Done));
    assert!(matches!(apply(&mut cluster, &in_format_5(rotate(API_KEYS_MAX))), Answer::Policy(PolicyAnswer::Refused(_))));
    assert_eq!(cluster.policy().tenant("acme").unwrap().api_keys, Vec::from_iter((API_KEYS_MAX..2 * API_KEYS_MAX).map(key)));
}

#[test]
fn the_default_tenants_old_settings_become_the_clusters() {
    let four = [Setting::PausePrefill, Setting::SessionAdmission, Setting::SessionWaitMax, Setting::FlexScaling];
    let values = |cluster: &Cluster| four.map(|setting| cluster.config().get(setting));
    let set = |tenant: &str, values: &[(u8, u64)]| {
        let values = values.iter().map(|(number, value)| (stored_setting(*number), *value)).collect();
        Entry::SetTenantSettings { tenant: tenant.into(), values }
    };
    let mut cluster = restored("settings-snapshot v4");
    let before = cluster.clone();

    let changed = set("default", &[(3, 1), (4, 1), (5, 45_000), (7, 1), (2, 9)]);
    apply(&mut cluster, &in_format_5(changed.clone()));
    assert_eq!(values(&cluster), [0, 0, 45_000, 0]);
    assert_eq!(cluster.tenant_weight("default"), 9);
    assert_eq!(cluster.config().version(), before.config().version(), "later entries may name that version");

    // An entry of today leaves the numbers with the tenant, which is where an old snapshot has them.
    let mut unconverted = before;
    apply(&mut unconverted, &changed.encode());
    let from_snapshot = Cluster::restore(&in_format_7(&unconverted)).unwrap();
    assert!(from_snapshot.snapshot() == cluster.snapshot(), "the snapshot and the replay differ");

    apply(&mut cluster, &in_format_5(set("acme", &[(3, 0)])));
    apply(&mut cluster, &in_format_5(set("default", &[(4, 0), (5, 0)])));
    assert_eq!(values(&cluster), [0, 1, 480_000, 0]);
}

#[test]
fn the_checksums_in_an_old_log_blame_nobody() {
    let mut cluster = at_version_2();
    let own = cluster.audit().newest().unwrap();
    let checksum = Checksum { method: 2, index: own.index, sum: !own.sum };
    apply(&mut cluster, &in_format_5(Command::Checksum { replica: ReplicaId(1), checksum }));
    assert_eq!(cluster.audit().differs_at(), None);
}

#[test]
fn the_state_of_a_newer_release_is_refused_by_name() {
    let refusal = |bytes: &[u8]| Entry::decode(bytes).unwrap_err().to_string();
    assert!(refusal(&Entry::RaiseVersion { to: 200 }.encode()).starts_with("the cluster version is 200"));
    assert!(refusal(&[6, 2, 0, 9, 0]).starts_with("unknown kind 2 revision 9"));
    assert_eq!(refusal(&[7, 2, 0, 1, 0]), "format 7, where this program reads 4 to 6 in the log and 5 to 11 in snapshots");

    let mut snapshot = Cluster::new().snapshot();
    snapshot[0] += 1;
    assert!(Cluster::restore(&snapshot).unwrap_err().to_string().starts_with("format 12"));
}

/// A state with quotas, but without chosen weights or usage, as a snapshot of format 7.
fn in_format_7(cluster: &Cluster) -> Vec<u8> {
    let snapshot = cluster.snapshot();
    let mut old = vec![7];
    let mut rest = &snapshot[2..];
    for part in 0..7 {
        let len = u32::from_le_bytes(*rest.first_chunk().unwrap());
        let (archive, after) = rest.split_at(4 + len as usize);
        if part < 4 {
            old.extend(archive);
        }
        rest = after;
    }
    old.extend(rest);

    // The top bit of the first length says that the quotas follow.
    old[4] |= 0x80;
    old
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
