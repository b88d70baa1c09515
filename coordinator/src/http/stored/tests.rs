//! Gateways that share a directory.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use clap::Parser;
use futures_util::FutureExt;
use millrace_api::adapters::stored::{Finished, Request, ResponseId};
use millrace_api::adapters::{Api, thread};
use millrace_api::response_store::ResponseStoreArgs;
use millrace_types::identity::Owner;
use object_store::aws::AmazonS3Builder;
use serde_json::{Value, json};

use super::objects::check_credentials;
use super::quota::{Counted, Quotas, Standing};
use super::record::{Kind, Links};
use super::resolve;
use super::store::{Access, Space, Store};
use super::threads::{self, Resolved};
use crate::http::error::ApiError;
use crate::http::parsing::Parsing;

const CLUSTER: Owner = Owner(1);
const TENANT: Owner = Owner(2);
const DAY: Duration = Duration::from_secs(24 * 3600);

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    store: ResponseStoreArgs,
}

struct Shared(tempfile::TempDir);

impl Shared {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn gateway(&self, flags: &[&str]) -> Arc<Store> {
        let line = ["x", "--response-store", self.0.path().to_str().unwrap()];
        Store::open(&Line::parse_from(line.iter().chain(flags)).store).unwrap().unwrap()
    }

    fn file(&self, tenant: Owner, id: u128) -> PathBuf {
        self.0.path().join(Space { cluster: CLUSTER, tenant }.folder().as_ref()).join(ResponseId(id).to_string())
    }

    fn age(&self, tenant: Owner, id: u128, age: Duration) {
        std::fs::File::open(self.file(tenant, id)).unwrap().set_modified(SystemTime::now() - age).unwrap();
    }
}

fn access(store: &Arc<Store>, tenant: Owner) -> Access {
    Access::new(store.clone(), Space { cluster: CLUSTER, tenant }, Parsing::new(1, millrace_host::Budget::default()).of("t"))
}

/// Stores response `id`, and returns the texts of its prompt.
async fn answer(access: Access, id: u128, body: Value) -> Result<Vec<String>, ApiError> {
    let mut request = Request::read(body.as_object().unwrap().clone())?.unwrap();
    let ((history, links), mut whole) = (resolve(&access, &mut request).await?, Vec::new());
    request.body(&history, &mut whole);
    let output = json!({"role": "assistant", "content": [{"text": format!("a{id}")}], "id": format!("msg_{id:032x}00000000")});
    let links = links.unwrap_or(Links::first(ResponseId(id)));
    access.put(ResponseId(id), links, request.items, Finished::new(json!({"output": [output], "tools": body["tools"]}))).await?;
    let whole: Value = serde_json::from_slice(&whole).unwrap();
    Ok(whole["input"].as_array().unwrap().iter().map(|item| item["content"][0]["text"].as_str().unwrap().into()).collect())
}

/// Response `id` of a chain that begins with 1.
async fn turn(store: &Arc<Store>, id: u128) -> Result<Vec<String>, ApiError> {
    let body = json!({"input": format!("q{id}"), "previous_response_id": (id > 1).then(|| ResponseId(id - 1))});
    answer(access(store, TENANT), id, body).await
}

#[tokio::test]
async fn any_gateway_continues_a_long_chain_until_one_of_its_responses_is_deleted() {
    let shared = Shared::new();
    let gateways = [shared.gateway(&[]), shared.gateway(&[])];
    let mut want = Vec::new();
    for id in 1..=70 {
        want.push(format!("q{id}"));
        assert_eq!(turn(&gateways[id as usize % 2], id).await.unwrap(), want);
        want.push(format!("a{id}"));
    }
    assert_eq!(turn(&shared.gateway(&[]), 71).await.unwrap()[..140], want, "with nothing cached");
    let size = |id| std::fs::metadata(shared.file(TENANT, id)).unwrap().len();
    assert!(size(70) <= size(6) + 16, "a record does not grow with its chain");

    assert!(!access(&gateways[0], Owner(3)).delete(ResponseId(5)).await.unwrap(), "another tenant's");
    assert!(access(&gateways[0], TENANT).delete(ResponseId(5)).await.unwrap());
    let refused = turn(&gateways[1], 72).await.unwrap_err();
    assert!(refused.code == "previous_response_not_found" && refused.message.contains(&ResponseId(5).to_string()), "{refused:?}");
    let reader = access(&gateways[1], TENANT);
    let (items, gap) = reader.history(&reader.record(ResponseId(71)).await.unwrap().unwrap().turn.links).await.unwrap();
    assert_eq!((items.len(), gap), (2 * 65, Some(ResponseId(5))));
}

#[tokio::test]
async fn references_find_input_and_output_items_wherever_they_are_in_a_record() {
    let shared = Shared::new();
    let (store, long) = (shared.gateway(&[]), "x".repeat(20_000));
    let input = [&long[..], "last"].map(|text| json!({"role": "user", "content": text}));
    answer(access(&store, TENANT), 1, json!({"input": input})).await.unwrap();
    let refer = |number: &str| json!({"id": format!("msg_{:032x}{number}", 1)});
    let body = json!({"input": [refer("80000001"), refer("00000000")]});
    assert_eq!(answer(access(&store, TENANT), 2, body.clone()).await.unwrap(), ["last", "a1"]);
    assert_eq!(answer(access(&store, Owner(3)), 3, body).await.unwrap_err().code, "item_not_found");
    assert_eq!(answer(access(&store, TENANT), 3, json!({"input": [refer("00000001")]})).await.unwrap_err().code, "item_not_found");
}

#[tokio::test]
async fn format_1_is_read_and_other_formats_and_damage_are_named() {
    let shared = Shared::new();
    let (store, path) = (shared.gateway(&[]), shared.file(TENANT, 1));
    let record = concat!(
        r#"{"format":1,"links":{"root":"resp_00000000000000000000000000000001","depth":0,"earlier":[]},"output_items":1,"input_items":1}"#,
        "\n",
        r#"{"id":"b","role":"assistant","content":[{"text":"a1"}]}"#,
        "\n",
        r#"{"id":"a","role":"user","content":[{"text":"q1"}]}"#,
        "\n{}\n"
    );
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&path, record).unwrap();
    assert_eq!(turn(&store, 2).await.unwrap(), ["q1", "a1", "q2"]);
    for (bytes, words) in [(&record[..record.len() - 1], "is damaged"), ("{\"format\":2}\n", "has format 2")] {
        std::fs::write(&path, bytes).unwrap();
        assert!(turn(&store, 2).await.unwrap_err().message.contains(words), "{words}");
    }
    assert!(access(&store, TENANT).delete(ResponseId(1)).await.unwrap() && !path.exists());
}

/// Whether response 1 can be read before and after the first sweep of a gateway with these flags.
async fn outlasts_a_start(shared: &Shared, flags: &[&str]) -> bool {
    let store = shared.gateway(flags);
    let is_served = async || access(&store, TENANT).record(ResponseId(1)).await.unwrap().is_some();
    let was_served = is_served().await;
    store.scan(CLUSTER).await.unwrap();
    store.sweep_due(CLUSTER, || [TENANT].into()).await;
    was_served && is_served().await
}

#[tokio::test]
async fn a_start_without_a_ttl_keeps_the_last_one() {
    let shared = Shared::new();
    turn(&shared.gateway(&[]), 1).await.unwrap();
    shared.age(TENANT, 1, 40 * DAY);
    assert!(outlasts_a_start(&shared, &[]).await, "a release that recorded no TTL may have had a longer one");
    assert!(outlasts_a_start(&shared, &[]).await);

    assert!(outlasts_a_start(&shared, &["--response-ttl=365d"]).await);
    assert!(outlasts_a_start(&shared, &["--response-quota=1"]).await, "nor does a smaller quota delete anything");
    shared.age(TENANT, 1, 366 * DAY);
    assert!(!outlasts_a_start(&shared, &[]).await);
    assert!(!shared.file(TENANT, 1).exists());
}

#[tokio::test]
async fn a_sweep_removes_what_has_expired_or_lost_its_tenant_and_counts_the_rest() {
    let (shared, gone, new) = (Shared::new(), Owner(3), Owner(4));
    let first = shared.gateway(&[]);
    first.scan(CLUSTER).await.unwrap();
    for (tenant, id) in [(TENANT, 1), (TENANT, 2), (gone, 1), (new, 1)] {
        answer(access(&first, tenant), id, json!({"input": "q"})).await.unwrap();
    }
    shared.age(TENANT, 1, 31 * DAY);
    shared.age(gone, 1, DAY);
    assert!(access(&first, TENANT).record(ResponseId(1)).await.unwrap().is_none(), "it has expired before it is swept");
    let left = || [(TENANT, 1), (TENANT, 2), (gone, 1), (new, 1)].map(|(tenant, id)| shared.file(tenant, id).exists());

    let second = shared.gateway(&["--response-quota=8KiB"]);
    second.scan(Owner(9)).await.unwrap();
    second.sweep_due(Owner(9), HashSet::new).await;
    assert_eq!(left(), [true; 4], "another cluster's");
    second.scan(CLUSTER).await.unwrap();
    second.sweep_due(CLUSTER, || [TENANT].into()).await;
    assert_eq!(left(), [false, true, false, true], "a tenant that it has never seen may be new");
    let store = async |id| answer(access(&second, TENANT), id, json!({"input": "q"})).await.map(drop).map_err(|error| error.code);
    assert_eq!([store(3).await, store(4).await], [Ok(()), Err("store_quota_exceeded")]);
    assert!(access(&second, TENANT).delete(ResponseId(3)).await.unwrap());
    assert_eq!(store(4).await, Ok(()));

    first.sweep_due(CLUSTER, || [TENANT].into()).await;
    assert_eq!(left(), [false, true, false, false], "this one has seen it");
}

#[tokio::test]
async fn a_response_does_not_wait_for_its_tenants_calls_that_hang() {
    let shared = Shared::new();
    let access = access(&shared.gateway(&[]), TENANT);
    let turns = access.turns.clone();
    let mut hanging = Vec::new();
    while let Some(turn) = turns.fetch().now_or_never() {
        hanging.push(turn);
    }
    assert_eq!(answer(access, 1, json!({"input": "q"})).await.unwrap_err().code, "store_unavailable");
}

#[test]
fn a_tenant_is_counted_again_when_much_was_written_but_not_at_once() {
    let (mut quotas, start) = (Quotas::new(80 << 10, DAY), Instant::now());
    let at = |seconds| start + Duration::from_secs(seconds);
    quotas.reserve(start, TENANT, 1).unwrap();
    quotas.begin_sweep(TENANT);
    quotas.end_sweep(TENANT, at(0)..at(1), Some(Counted { bytes: 60 << 10, ..Counted::default() }));
    assert_eq!(quotas.due(at(100), |_| true), []);
    quotas.reserve(start, TENANT, 11 << 10).unwrap();
    assert_eq!((quotas.due(at(20), |_| true), quotas.due(at(21), |_| true)), (vec![], vec![(TENANT, Standing::Exists)]));
    assert_eq!(quotas.reserve(start, TENANT, 10 << 10), Err(80 << 10));
}

/// Looks only at the settings; no client is built.
#[test]
fn s3_needs_keys_or_the_operators_word() {
    let with = |id: &str, secret: &str| AmazonS3Builder::new().with_access_key_id(id).with_secret_access_key(secret);
    for lacking in [AmazonS3Builder::new(), AmazonS3Builder::new().with_access_key_id("a"), with("", "")] {
        assert!(check_credentials(&lacking, false).unwrap_err().to_string().contains("--response-store-instance-credentials"));
        assert!(check_credentials(&lacking, true).is_ok());
    }
    assert!(check_credentials(&with("a", "b"), false).is_ok());
    assert!(Store::open(&Line::parse_from(["x", "--response-ttl=1d"]).store).is_err(), "a limit without a store");
}

const SPACE: Space = Space { cluster: CLUSTER, tenant: TENANT };

impl Shared {
    /// Makes every object of the tenant older.
    fn pass(&self, time: Duration) {
        let mut open = vec![self.0.path().to_owned()];
        while let Some(path) = open.pop() {
            match std::fs::read_dir(&path) {
                Ok(entries) => open.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => {
                    let file = std::fs::File::open(path).unwrap();
                    file.set_modified(file.metadata().unwrap().modified().unwrap() - time).unwrap();
                }
            }
        }
    }
}

async fn retrieve(store: &Arc<Store>, id: u128) -> Option<Value> {
    let access = access(store, TENANT);
    let record = access.record(ResponseId(id)).await.unwrap()?;
    Some(serde_json::from_slice(&access.response(&record).await.unwrap()).unwrap())
}

#[tokio::test]
async fn a_chain_and_its_tools_stay_for_as_long_as_its_last_response() {
    let (shared, tools) = (Shared::new(), json!([{"description": "x".repeat(5000)}]));
    let store = shared.gateway(&[]);
    store.scan(CLUSTER).await.unwrap();
    answer(access(&store, TENANT), 1, json!({"input": "q1", "tools": tools})).await.unwrap();
    answer(access(&store, TENANT), 100, json!({"input": "alone"})).await.unwrap();
    for id in 2..=4 {
        shared.pass(20 * DAY);
        store.inspect(SPACE, None).await.unwrap();
        assert_eq!(turn(&shared.gateway(&[]), id).await.unwrap().len() as u128, 2 * id - 1);
    }
    assert_eq!(retrieve(&store, 1).await.unwrap()["tools"], tools);
    assert_eq!(retrieve(&store, 100).await, None);
    shared.pass(31 * DAY);
    assert_eq!(turn(&store, 5).await.unwrap_err().code, "previous_response_not_found");
    let counts = store.inspect(SPACE, None).await.unwrap();
    assert_eq!((counts.removed, counts.bytes), (4, 0));
    assert!(!shared.file(TENANT, 1).parent().unwrap().exists(), "nothing is left");
}

#[tokio::test]
async fn repeated_tools_are_stored_and_counted_once() {
    let (shared, tools) = (Shared::new(), json!([{"description": "磨".repeat(7000)}]));
    let store = shared.gateway(&["--response-quota=64KiB"]);
    for id in 1..=10 {
        answer(access(&store, TENANT), id, json!({"input": "q", "tools": tools})).await.unwrap();
        assert!(std::fs::metadata(shared.file(TENANT, id)).unwrap().len() < 1000);
        assert_eq!(retrieve(&store, id).await.unwrap()["tools"], tools);
    }
    assert!(!store.is_at_quota(TENANT));
    assert_eq!(answer(access(&store, TENANT), 11, json!({"input": "q"})).await.unwrap_err().code, "store_quota_exceeded");
    assert!(store.is_at_quota(TENANT));
    assert_eq!(store.inspect(SPACE, None).await.unwrap().bytes, 10 * 4096 + tools.to_string().len() as u64);
    assert_eq!(store.inspect(SPACE, Some(DAY)).await.unwrap().removed, 0);
    assert_eq!(store.inspect(SPACE, Some(Duration::ZERO)).await.unwrap().removed, 10);
    assert_eq!((store.is_at_quota(TENANT), store.bytes_of(TENANT)), (false, 0));
}

#[tokio::test]
async fn a_referenced_item_is_cached_until_it_is_deleted_or_pruned() {
    let shared = Shared::new();
    let [reader, other] = [shared.gateway(&[]), shared.gateway(&[])];
    let item = async |id: u128| access(&reader, TENANT).items(vec![format!("msg_{id:032x}00000000")]).await.unwrap().remove(0);
    for id in 1..=2 {
        answer(access(&other, TENANT), id, json!({"input": "q"})).await.unwrap();
        assert!(item(id).await.is_some());
    }
    std::fs::write(shared.file(TENANT, 2), "not read again").unwrap();
    assert!(access(&other, TENANT).delete(ResponseId(1)).await.unwrap());
    assert!(item(1).await.is_none() && item(2).await.is_some());
    other.inspect(SPACE, Some(Duration::ZERO)).await.unwrap();
    assert!(item(2).await.is_none());
}

#[tokio::test]
async fn a_response_is_deleted_although_its_tombstone_cannot_be_written_yet() {
    let shared = Shared::new();
    let [first, second] = [shared.gateway(&[]), shared.gateway(&[])];
    for id in 1..=3 {
        turn(&first, id).await.unwrap();
        turn(&second, id).await.unwrap();
    }
    let obstacle = shared.file(TENANT, 1).with_file_name("deleted");
    std::fs::write(&obstacle, "").unwrap();
    assert!(access(&first, TENANT).delete(ResponseId(1)).await.unwrap() && !shared.file(TENANT, 1).exists());
    assert!(first.fault().is_some());
    std::fs::remove_file(obstacle).unwrap();
    assert_eq!(turn(&first, 4).await.unwrap_err().code, "previous_response_not_found");
    first.write_tombstones().await;
    assert_eq!(turn(&second, 4).await.unwrap_err().code, "previous_response_not_found");
}

#[tokio::test]
async fn one_timeout_covers_a_read_and_its_wait_for_a_turn() {
    let shared = Shared::new();
    let store = shared.gateway(&[]);
    let access = access(&store, TENANT);
    let _hanging: Vec<_> = std::iter::from_fn(|| access.turns.fetch().now_or_never()).collect();
    assert_eq!(access.record(ResponseId(1)).await.err().unwrap().code, "store_unavailable");
    assert_eq!(store.fault().unwrap().state, "hanging");
}

/// Stores turn `id` of a thread, and returns the body that the adapter would get.
async fn thread_turn(access: Access, id: u128, previous: Option<u128>) -> Result<Value, ApiError> {
    let mut body = json!({"messages": [{"role": "user", "content": format!("q{id}")}], "thread": {"type": "create"}});
    match previous {
        Some(previous) => body["thread"] = json!({"type": "continue", "previous_message_id": Api::Messages.response_id(previous)}),
        None => body["system"] = "x".repeat(50_000).into(),
    }
    let access = access.of_kind(Kind::Thread);
    let request = thread::Request::read(body.as_object().unwrap().clone())?.unwrap();
    let Resolved { request, history, links } = threads::resolve(&access, request).await?;
    let mut whole = Vec::new();
    request.body(&history, &mut whole);
    let links = links.unwrap_or(Links::first(ResponseId(id)));
    access.put(ResponseId(id), links, Vec::new(), request.turn.finish(&json!(format!("a{id}")))).await?;
    Ok(serde_json::from_slice(&whole).unwrap())
}

fn contents(body: &Value) -> Vec<&str> {
    body["messages"].as_array().unwrap().iter().map(|message| message["content"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_thread_grows_in_proportion_to_its_turns_and_branches_anywhere() {
    let shared = Shared::new();
    let gateways = [shared.gateway(&[]), shared.gateway(&[])];
    let mut want = Vec::new();
    for id in 1..=70 {
        want.push(format!("q{id}"));
        let body = thread_turn(access(&gateways[id as usize % 2], TENANT), id, (id > 1).then_some(id - 1)).await.unwrap();
        assert_eq!(contents(&body), want);
        assert_eq!(body["system"], "x".repeat(50_000));
        want.push(format!("a{id}"));
    }
    assert_eq!(gateways[0].inspect(SPACE, None).await.unwrap().bytes, 70 * 4096 + 50_002);
    let branch = thread_turn(access(&shared.gateway(&[]), TENANT), 100, Some(2)).await.unwrap();
    assert_eq!(contents(&branch), ["q1", "a1", "q2", "a2", "q100"]);
}

#[tokio::test]
async fn a_thread_is_found_only_as_a_thread_of_its_tenant_until_it_expires_or_is_damaged() {
    let shared = Shared::new();
    let store = shared.gateway(&[]);
    store.scan(CLUSTER).await.unwrap();
    let code = async |tenant, previous| thread_turn(access(&store, tenant), 99, Some(previous)).await.unwrap_err().code;
    turn(&store, 1).await.unwrap();
    turn(&store, 2).await.unwrap();
    turn(&store, 3).await.unwrap();
    assert_eq!(code(TENANT, 1).await, "thread_not_found", "a response");
    thread_turn(access(&store, TENANT), 1, None).await.unwrap();
    for id in 4..=5 {
        shared.pass(20 * DAY);
        store.inspect(SPACE, None).await.unwrap();
        let body = thread_turn(access(&store, TENANT), id, Some(if id == 4 { 1 } else { 4 })).await.unwrap();
        assert_eq!(contents(&body)[..2], ["q1", "a1"], "response 1 is cached under the same number");
    }
    assert!(retrieve(&store, 5).await.is_none() && !access(&store, TENANT).delete(ResponseId(5)).await.unwrap());
    assert_eq!(code(Owner(3), 5).await, "thread_not_found");
    std::fs::write(shared.file(TENANT, 5).with_file_name(Api::Messages.response_id(5)), "damaged").unwrap();
    assert_eq!(code(TENANT, 5).await, "thread_not_found");
    shared.pass(31 * DAY);
    assert_eq!(code(TENANT, 4).await, "thread_not_found");
    assert_eq!(store.inspect(SPACE, None).await.unwrap().bytes, 0);
}
