//! The history's file: what it keeps, what it deletes, and what becomes of a damaged one.

use millrace_admin::requests::{Attempt, AttemptTransfer, CacheHit, Phase, RequestsQuery, Transfer, Waited};

use super::*;
use crate::journal::search::Filter;

/// Noon of 10 January 2027.
const NOON_US: u64 = 1_799_582_400_000_000;
const DAY: Duration = Duration::from_hours(24);
const AMPLE: Limits = Limits { bytes_max: 1 << 30, ttl: DAY };
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/data/stored/request-history-1.sqlite");

/// A late request with a KV transfer, which arrives so many seconds after noon.
fn entry(tenant: &str, second: u64) -> Entry {
    let (at_us, number) =
        (NOON_US + second * 1_000_000, u128::from(second + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
    let phase = |name: &str, node: &str, start_us| Phase {
        name: name.into(),
        node: Some(node.into()),
        start_us,
        duration_us: 400_000,
        choice: Some(0),
        attempt: Some(1),
    };
    let attempt = Attempt {
        attempt: 1,
        prefill: "prefill-0".into(),
        decode: "decode-0".into(),
        input_tokens: 101_000,
        output_tokens: 300,
        cached: vec![CacheHit { node: "prefill-0".into(), tier: "disk".into(), tokens: 100_269 }],
        transfer: Some(AttemptTransfer {
            bytes: 1 << 27,
            blocks: 46,
            transfer_us: 400_000,
            exposed_us: 9,
            transport: "quic".into(),
        }),
        outcome: "ok".into(),
        ..Attempt::default()
    };
    let record = RequestRecord {
        id: format!("chatcmpl-{number:032x}"),
        trace_id: format!("{:032x}", !number),
        client_request_id: Some(format!("order-{second}")),
        at_ms: at_us / 1000,
        tenant: tenant.into(),
        model: Some("llama".into()),
        outcome: "ok".into(),
        prefill: Some("prefill-0".into()),
        decode: Some("decode-0".into()),
        choices: 1,
        prompt_tokens: 101_000,
        cached_tokens: 100_269,
        output_tokens: 300,
        kv_bytes: 1 << 27,
        transfers: vec![Transfer { from: "prefill-0".into(), to: "decode-0".into(), bytes: 1 << 27, at_us: 2_500_000 }],
        ttft_us: Some(2_400_000),
        itl_us: Some(20_000),
        total_us: 8_400_000,
        waits: vec![Waited { reason: "kv_blocks".into(), node: Some("decode-0".into()), duration_us: 2_000_000 }],
        slo_ttft_us: Some(1_000_000),
        met_slo: Some(false),
        bottleneck: Some("kv_blocks".into()),
        phases: Some(vec![phase("prefill", "prefill-0", 2_000_000), phase("kv.transfer", "decode-0", 2_100_000)]),
        attempts: Some(vec![attempt]),
        cache_miss: Some(None),
        ..RequestRecord::default()
    };
    Entry { at_us, owner: None, has_failed: false, is_troubled: true, record }
}

struct History {
    file: PathBuf,
    _dir: tempfile::TempDir,
}

impl History {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { file: dir.path().join("history.sqlite"), _dir: dir }
    }

    fn write(&self, limits: Limits, now_us: u64, entries: impl IntoIterator<Item = Entry>) {
        Database::open(&self.file, limits, now_us).unwrap().write(entries.into_iter(), None, now_us).unwrap();
    }

    fn reader(&self) -> Reader {
        Reader::open(&self.file, Instant::now() + DAY).unwrap().unwrap()
    }

    fn find(&self, query: &RequestsQuery) -> Vec<RequestRecord> {
        let mut found = Vec::new();
        self.reader().records(&Filter::of(query), usize::MAX, &mut found).unwrap();
        found.into_iter().map(|(_, record)| record).collect()
    }

    fn of_tenant(&self, tenant: &str) -> Vec<RequestRecord> {
        self.find(&RequestsQuery { tenant: Some(tenant.into()), ..RequestsQuery::default() })
    }
}

#[test]
fn a_record_is_found_whole_by_each_of_its_ids_in_a_new_file_and_in_one_of_format_1() {
    let (new, stored) = (History::new(), History::new());
    new.write(AMPLE, NOON_US, (0..3).map(|second| entry("acme", second)));
    std::fs::copy(FIXTURE, &stored.file).unwrap();
    stored.write(AMPLE, NOON_US, [entry("acme", 3)]);

    let wanted = entry("acme", 1).record;
    for history in [new, stored] {
        for id in [&wanted.id, &wanted.id[wanted.id.len() - 8..], &wanted.trace_id, "order-1"] {
            let query = RequestsQuery { id: Some(id.into()), ..RequestsQuery::default() };
            assert_eq!(history.find(&query), std::slice::from_ref(&wanted), "{id}");
            assert_eq!(history.find(&RequestsQuery { tenant: Some("other".into()), ..query }), []);
        }
    }
}

#[test]
fn a_tenant_does_not_see_the_records_of_a_deleted_one_of_its_name() {
    let history = History::new();
    history.write(AMPLE, NOON_US, [1, 2].map(|owner| Entry { owner: Some(Owner(owner)), ..entry("acme", owner) }));

    let own = history.find(&RequestsQuery { tenant: Some("acme".into()), owner: Some(2), ..RequestsQuery::default() });
    assert_eq!(Vec::from_iter(own.iter().map(|record| record.client_request_id.as_deref())), [Some("order-2")]);
    assert_eq!(history.of_tenant("acme").len(), 2);
}

#[test]
fn a_flood_pushes_out_only_its_own_oldest_records_and_the_file_keeps_its_size() {
    let (history, limits) = (History::new(), Limits { bytes_max: 1 << 20, ..AMPLE });
    history.write(limits, NOON_US, (0..100).map(|second| entry("small", second)));
    for first in (100..20_100).step_by(1000) {
        history.write(limits, NOON_US, (first..first + 1000).map(|second| entry("flood", second)));
    }

    let flood = history.of_tenant("flood");
    assert_eq!(history.of_tenant("small").len(), 100);
    assert!((2000..5000).contains(&flood.len()), "{}", flood.len());
    assert_eq!(flood[0].id, entry("flood", 20_099).record.id);
    assert!(std::fs::metadata(&history.file).unwrap().len() <= limits.bytes_max);
}

#[test]
fn records_expire() {
    let history = History::new();
    history.write(AMPLE, NOON_US, (0..10).map(|second| entry("acme", second)));
    history.write(AMPLE, NOON_US + DAY.as_micros() as u64 + 7_000_000, []);
    assert_eq!(history.of_tenant("acme").len(), 3);
}

#[test]
fn a_damaged_file_is_kept_aside_and_its_time_is_a_gap() {
    let history = History::new();
    std::fs::write(&history.file, [7; 8192]).unwrap();
    history.write(AMPLE, NOON_US, [entry("acme", 0)]);

    assert_eq!(history.of_tenant("acme").len(), 1);
    assert_eq!(std::fs::read(history.file.with_extension("damaged")).unwrap(), [7; 8192]);
    let gaps = history.reader().gaps(&(0..NOON_US)).unwrap();
    assert_eq!(Vec::from_iter(gaps.iter().map(|gap| (&*gap.cause, gap.until_ms))), [("the file was damaged", NOON_US / 1000)]);
}

#[test]
fn the_file_of_a_later_release_is_left_alone() {
    let history = History::new();
    rusqlite::Connection::open(&history.file).unwrap().execute_batch("PRAGMA user_version = 2").unwrap();
    let before = std::fs::read(&history.file).unwrap();

    let error = Database::open(&history.file, AMPLE, NOON_US).err().unwrap();
    assert_eq!(error.to_string(), "a later release wrote the history, in format 2");
    assert_eq!(std::fs::read(&history.file).unwrap(), before);
}
