//! Plans with several tenants, and what `simulate` and `run` make of them.

use std::collections::HashSet;
use std::process::Command;

use millload::plan::Plan;
use millload::record::Record;
use millload::report::Results;
use millload::server::Script;
use tempfile::{TempDir, tempdir};

use crate::planner::{read_json, run};

const CHAT: &str = "chat: random --rate 20 --requests 60 --prompt 200 --output 20";
const BATCH: &str = "batch: random --arrivals closed --users 3 --requests 90 --prompt 200 --output 20";
const AGENTS: &str = "agents: agents --arrivals closed --users 2 --requests 40 --turns 4 --think-ms 10";

/// Returns the error, if there is one.
fn mix(dir: &TempDir, words: &[&str]) -> Result<Plan, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_millload"));
    let ran = command.current_dir(dir).args(["plan", "-o", "plan", "mix", "--ramp-up=0"]).args(words).output().unwrap();
    if ran.status.success() {
        Ok(Plan::load(&dir.path().join("plan")).unwrap())
    } else {
        Err(String::from_utf8(ran.stderr).unwrap())
    }
}

/// The most requests of a class that were in flight together.
fn most_in_flight(records: &[Record], class: u16) -> usize {
    let own = || records.iter().filter(|record| record.class == class);
    own().map(|at| own().filter(|other| (other.due_ns..other.end_ns).contains(&at.due_ns)).count()).max().unwrap()
}

#[test]
fn tenants_with_the_same_workload_share_no_prefix() {
    let same = "prefix --groups 1 --requests 5 --seed 7";
    let plan = mix(&tempdir().unwrap(), &[&format!("a: {same}"), &format!("b: {same}")]).unwrap();
    let prefixes = HashSet::<_>::from_iter(plan.requests.iter().map(|request| (request.class, plan.prompt(request, &[])[0])));
    assert_eq!((prefixes.len(), HashSet::<_>::from_iter(prefixes.iter().map(|(_, first)| first)).len()), (2, 2));
}

#[test]
fn a_wrong_tenant_is_named() {
    for (words, cause) in [
        (&["random --rate 5"][..], "expected TENANT: WORKLOAD"),
        (&["Chat: random"], "is no tenant's name"),
        (&["a: random", "a: random"], "named twice"),
        (&["a:"], "expected a workload"),
        (&["a: random --rates 5"], "--rates"),
        (&["a: random --vocabulary=3..9"], "--vocabulary holds for all tenants"),
        (&["a: random --class x:1:ttft=1s --class y:1:ttft=2s"], "a tenant has one SLO"),
    ] {
        let error = mix(&tempdir().unwrap(), words).unwrap_err();
        assert!(error.contains(cause), "{words:?}: {error}");
    }
}

#[test]
fn the_simulator_keeps_each_tenants_closed_loop_and_reports_each_tenant() {
    let dir = tempdir().unwrap();
    mix(&dir, &[CHAT, BATCH, AGENTS]).unwrap();
    let said = run(&dir, 0, "simulate plan --model llama-8b --tenant-slo chat:ttft=2s --tenant-slo batch:tpot=1ms -o out");
    assert!(said.contains("SLO met"), "{said}");

    let records = Results::load(&dir.path().join("out")).unwrap().records;
    assert_eq!(records.iter().filter(|record| record.class != 1).filter(|record| record.ok()).count(), 100);
    let each = read_json(&dir.path().join("out/result.json"))["tenants"]["each"].take();
    let [agents, batch, chat] = [0, 1, 2].map(|at| &each[at]);
    assert_eq!([&agents["name"], &chat["requests"]], [&serde_json::json!("agents"), &serde_json::json!(60)]);
    assert_eq!([&chat["slo_attainment"], &batch["slo_attainment"]], [1.0, 0.0]);
    assert!(agents["hit_rate"].as_f64() > Some(0.5) && chat["hit_rate"] == 0.0, "{each}");
    let shares: f64 = [agents, batch, chat].iter().map(|tenant| tenant["share"].as_f64().unwrap()).sum();
    assert!((shares - 1.0).abs() < 1e-9, "{each}");
    assert_eq!([1, 2].map(|class| most_in_flight(&records, class)), [3, 2]);

    // A report gives the same shares from the records' engine times, or from result.json if the records have none.
    let reported = || {
        run(&dir, 0, "report out --plan plan -o again");
        let again = read_json(&dir.path().join("again/result.json"))["tenants"]["each"].take();
        let is_same =
            |at: usize, field: &str| (again[at][field].as_f64().unwrap() - each[at][field].as_f64().unwrap()).abs() < 1e-9;
        assert!((0..3).all(|at| is_same(at, "engines") && is_same(at, "share")), "{again}");
    };
    assert!(records.iter().filter(|record| record.ok()).all(|record| record.engine_us.is_some()));
    reported();
    let old_lines =
        records.iter().map(|record| serde_json::to_string(&Record { engine_us: None, ..record.clone() }).unwrap() + "\n");
    std::fs::write(dir.path().join("out/requests.jsonl"), String::from_iter(old_lines)).unwrap();
    reported();

    assert!(run(&dir, 2, "simulate plan --model llama-8b --no-tenants --tenant-weight chat=2").contains("cannot be used with"));
    assert!(run(&dir, 2, "size plan --model llama-8b --devices 2").contains("closed loop"));
}

#[test]
fn a_run_keeps_each_closed_loop_and_needs_a_key_for_each_tenant() {
    let dir = tempdir().unwrap();
    mix(&dir, &["chat: random --rate 200 --requests 10 --prompt 20 --output 2", &BATCH.replace("20", "4")]).unwrap();
    let (_server, url) = crate::serve(Script::default());
    let command = format!("run plan --url {url} --allow-lag --quiet -o out --tenant-keys keys");

    for (keys, cause) in [
        ("chat=a\n", "no key for the tenant batch"),
        ("chat=a\nsecret\n", "line 2"),
        ("other=secret\n", "no such"),
        ("chat=\"secret\n", "line 1: expected one key"),
    ] {
        std::fs::write(dir.path().join("keys"), keys).unwrap();
        let said = run(&dir, 2, &command);
        assert!(said.contains(cause) && !said.contains("secret"), "{said}");
    }

    std::fs::write(dir.path().join("keys"), "# keys\r\nchat = \"a\"\r\n\r\nbatch=b").unwrap();
    run(&dir, 0, &command);
    let records = Results::load(&dir.path().join("out")).unwrap().records;
    assert_eq!((records.iter().filter(|record| record.ok()).count(), most_in_flight(&records, 1)), (100, 3));
}
