//! Sessions in `millload run` and `millload simulate`: their figures, their ids and their retries.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::process::Command;
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use millload::record::{Outcome, Record};
use millload::report::Results;
use millload::server::Script;
use serde_json::json;
use tempfile::TempDir;

use crate::planner::{read_json, run};
use crate::serve;

pub const TOKEN: &str = "200 OK\r\n\r\ndata: {\"choices\":[{\"text\":\"a\",\"finish_reason\":\"length\"}]}\n\n";
const REFUSED_IN_STREAM: &str = "200 OK\r\n\r\n: ping\n\ndata: {\"error\":{\"code\":\"session_capacity\"}}\n\n";
const REFUSED_AFTER_TOKEN: &str =
    "200 OK\r\n\r\ndata: {\"choices\":[{\"text\":\"a\"}]}\n\ndata: {\"error\":{\"code\":\"capacity\"}}\n\n";

/// A request as a server saw it.
pub struct Seen {
    at: Instant,
    session_ids: Vec<String>,
    pub head: Vec<String>,
    pub body: serde_json::Value,
}

/// A server that gives these responses in order, one for each connection.
pub fn replies(responses: Vec<&'static str>) -> (String, Receiver<Seen>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        for response in responses {
            let mut stream = BufReader::new(listener.accept().unwrap().0);
            let head: Vec<String> = stream.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
            let values = |name: &str| Vec::from_iter(head.iter().filter_map(|line| line.strip_prefix(name)).map(str::to_owned));
            let mut body = vec![0; values("content-length: ")[0].parse().unwrap()];
            stream.read_exact(&mut body).unwrap();
            let body = serde_json::from_slice(&body).unwrap();
            sender.send(Seen { at: Instant::now(), session_ids: values("x-session-id: "), head, body }).unwrap();
            write!(stream.get_mut(), "HTTP/1.1 {response}").unwrap();
        }
    });
    (url, receiver)
}

pub fn records(dir: &TempDir, words: &str) -> Vec<Record> {
    run(dir, 0, words);
    Results::load(&dir.path().join("results")).unwrap().records
}

/// Runs a plan of one user against [`replies`].
fn run_against(workload: &str, responses: Vec<&'static str>, flags: &str) -> (Vec<Outcome>, Vec<Seen>) {
    let dir = tempfile::tempdir().unwrap();
    let (url, seen) = replies(responses);
    run(&dir, 0, &format!("plan -o plan {workload} --arrivals closed --users 1"));
    let records = records(&dir, &format!("run plan --url {url} --model m --plain --fresh-connections --quiet{flags}"));
    (records.into_iter().map(|record| record.outcome).collect(), seen.try_iter().collect())
}

#[test]
fn run_simulate_and_report_give_the_figures_of_sessions() {
    let dir = tempfile::tempdir().unwrap();
    let (_, url) = serve(Script { ttft_ms: 1.0, ..Script::default() });
    run(&dir, 0, "plan -o plan agents --requests 24 --turns 4 --output 8 --think-ms 1 --arrivals closed --users 2");
    let figures = |words: &str, out: &str| {
        let text = run(&dir, 0, &format!("{words} -o {out}"));
        assert!(text.contains("6 offered, 0 never begun; 6 begun, 6 finished, 0 failed"), "{text}");
        assert!(std::fs::read_to_string(dir.path().join(out).join("report.html")).unwrap().contains("<h2>Sessions</h2>"));
        read_json(&dir.path().join(out).join("result.json"))["sessions"].clone()
    };
    let real = figures(&format!("run plan --url {url} --quiet"), "real");
    let simulated = figures("simulate plan --block-tokens 16", "simulated");
    assert_eq!(figures("report simulated --plan plan", "again"), simulated);
    assert_eq!(real["unbounded_computed_tokens"], simulated["unbounded_computed_tokens"]);
    let ratio = |sessions: &serde_json::Value| {
        sessions["computed_tokens"].as_f64().unwrap() / sessions["unbounded_computed_tokens"].as_f64().unwrap()
    };
    assert!(ratio(&real) > 2.0, "the scripted server caches nothing: {real}");
    assert!((1.0..1.5).contains(&ratio(&simulated)), "{simulated}");
    assert!((16..24).contains(&simulated["steady"]["turns"].as_u64().unwrap()), "{simulated}");

    run(&dir, 0, "plan -o plan random --requests 2");
    run(&dir, 0, "simulate plan -o plain");
    assert_eq!(read_json(&dir.path().join("plain/result.json"))["sessions"], json!(null));
}

#[test]
fn each_session_sends_its_own_id_unless_a_flag_says_otherwise() {
    let ids = |workload: &str, flags: &str| {
        let (outcomes, seen) = run_against(&format!("{workload} --requests 4"), vec![TOKEN; 4], flags);
        assert_eq!(outcomes, vec![Outcome::Ok; 4]);
        Vec::from_iter(seen.iter().map(|seen| seen.session_ids.join(",")))
    };
    let sessions = "sessions --turns 2 --think-ms 1";
    let sent = ids(sessions, "");
    assert!(sent[0] == sent[1] && sent[2] == sent[3] && sent[0] != sent[2] && !sent.contains(&String::new()), "{sent:?}");
    assert_eq!(ids(sessions, " --no-session-ids"), [""; 4]);
    assert_eq!(ids(sessions, " --header x-session-id=mine"), ["mine"; 4]);
    assert_eq!(ids("random", ""), [""; 4]);
}

#[test]
fn sweep_search_and_experiment_take_the_flags_for_clients() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o plan sessions --requests 2 --turns 1 --arrivals constant --rate 100");
    for command in ["sweep plan --rates 100", "search plan --from 100 --steps 1"] {
        for (flags, ids_of_requests) in [("", &[1, 1, 1][..]), (" --no-session-ids --max-retries 0", &[0, 0])] {
            let (url, seen) = replies(vec!["429 No\r\n\r\n", TOKEN, TOKEN]);
            let words = format!("{command} --url {url} --model m --plain --fresh-connections --quiet{flags}");
            // The exit code depends on the generator's lag.
            let output = Command::new(env!("CARGO_BIN_EXE_millload")).current_dir(&dir).args(words.split(' ')).output().unwrap();
            assert_eq!(Vec::from_iter(seen.try_iter().map(|seen| seen.session_ids.len())), ids_of_requests, "{output:?}");
        }
    }
    let text = run(&dir, 2, "experiment plan --weights absent --no-session-ids --max-retries 0");
    assert!(text.contains("--weights absent: there is no such file"), "{text}");
}

#[test]
fn a_turn_waits_for_retry_after_and_outlives_a_refusal_in_its_stream() {
    let responses = vec!["429 No\r\nretry-after: 1\r\n\r\n", REFUSED_IN_STREAM, TOKEN];
    let (outcomes, seen) = run_against("sessions --requests 1 --turns 1", responses, "");
    assert_eq!((outcomes, seen.len()), (vec![Outcome::Ok], 3));
    assert!(seen[1].at - seen[0].at >= Duration::from_secs(1));
    assert_eq!(seen[2].session_ids, seen[0].session_ids);
}

#[test]
fn a_final_refusal_and_one_after_a_token_are_not_retried() {
    let responses = vec!["429 No\r\nx-should-retry: false\r\n\r\n", REFUSED_AFTER_TOKEN];
    let (outcomes, _) = run_against("sessions --requests 2 --turns 1", responses, "");
    assert_eq!(outcomes, [Outcome::Status(429), Outcome::Event("capacity".into())]);
}

#[test]
fn a_simulated_client_waits_for_retry_after() {
    let dir = tempfile::tempdir().unwrap();
    run(&dir, 0, "plan -o plan random --requests 40 --rate 200 --prompt 4000 --output 4");
    let once = records(&dir, "simulate plan --slo ttft=400");
    let retried = records(&dir, "simulate plan --slo ttft=400 --max-retries 1");
    let saved: Vec<_> = once.iter().zip(&retried).filter(|(once, retried)| !once.ok() && retried.ok()).collect();
    assert!(!saved.is_empty());
    for (refused, served) in saved {
        assert!(served.first_ns >= refused.end_ns + 1_000_000_000, "{refused:?} {served:?}");
    }
}

#[test]
fn simulated_gateways_get_session_ids_unless_a_flag_says_otherwise() {
    let dir = tempfile::tempdir().unwrap();
    run(
        &dir,
        0,
        "plan -o plan sessions --requests 300 --turns 5 --prompt 3000 --output 8 --think-ms 500 --arrivals closed --users 60",
    );
    let small = "simulate plan --kv-blocks 1000 --kv-host-size 0";
    let with_ids = records(&dir, small);
    assert!(with_ids != records(&dir, &format!("{small} --no-session-ids")));
}
