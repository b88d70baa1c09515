//! Nothing waits beside idle capacity, and `doctor` names what is wrong.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::launch::Launch;
use millrace_e2e::matrix::Matrix;
use millrace_e2e::stream::{Answer, End, Events};
use millrace_e2e::{WAIT_MAX, eventually, http, parts, prompt, repository, tiny_model, turns};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const COMPLETIONS: &str = "/v1/completions";

fn alone(decode: u32, token_us: u64) -> Plan {
    Plan { coordinators: 1, prefill: 0, decode, restart: false, ..Plan::checksum(token_us) }
}

fn body(cluster: &Cluster, number: usize, max_tokens: usize) -> Value {
    json!({"model": cluster.model, "prompt": prompt(number, 2), "max_tokens": max_tokens, "temperature": 0, "ignore_eos": true,
"return_token_ids": true, "stream": true, "stream_options": {"include_usage": true}})
}

/// Waits until `doctor` says all of `words` about the cluster in `dir`.
async fn doctor_says(dir: &std::path::Path, words: &[&str]) {
    eventually(&format!("doctor says {words:?}"), WAIT_MAX, async || {
        let said = Launch::new("millctl").words("doctor").flag("--dir", dir).run().await.stdout;
        if words.iter().all(|word| said.contains(word)) { Ok(()) } else { Err(said) }
    })
    .await;
}

/// When each event of a stream came.
async fn arrivals(at: SocketAddr, body: Value) -> (Answer, Vec<Instant>) {
    let (mut events, mut answer, mut times) = (Events::open(at, COMPLETIONS, &body).await.unwrap(), Answer::default(), Vec::new());
    while let Some(event) = events.next().await.unwrap() {
        answer.add(event);
        times.resize(answer.ids.len(), Instant::now());
    }
    (answer, times)
}

/// Seven streams have eight rows, so one of the drained node's can move. A frozen stream would let all others finish first.
#[tokio::test(flavor = "multi_thread")]
async fn a_drain_into_full_nodes_stops_no_stream() {
    const TOKENS: usize = 80;
    let cluster = Cluster::start_with(alone(2, 20_000), &["--max-num-seqs=4", "--speculative-tokens=0"]).await;
    let streams: Vec<_> = (0..7).map(|n| tokio::spawn(arrivals(cluster.http, body(&cluster, n, TOKENS)))).collect();
    let running = |status: &Value| {
        status["nodes"].as_array().unwrap().iter().map(|node| node["running"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    let status = cluster.until("cluster status", |status| running(status).iter().sum::<u64>() == 7).await;
    let full = running(&status).iter().position(|count| *count == 4).unwrap();
    let drained = Instant::now();
    cluster.ctl(&format!("nodes drain {}", status["nodes"][full]["name"].as_str().unwrap())).await;
    let streams: Vec<_> = join_all(streams).await.into_iter().map(Result::unwrap).collect();
    assert!(streams.iter().all(|(answer, times)| answer.end == End::Whole && times.len() == TOKENS && times[TOKENS - 1] > drained));
    let mut gaps: Vec<_> = streams.iter().flat_map(|(_, times)| times.windows(2)).filter(|gap| gap[1] > drained).collect();
    gaps.sort_by_key(|gap| gap[1] - gap[0]);
    let (usual, longest) = (gaps[gaps.len() / 2], gaps[gaps.len() - 1]);
    println!("the longest gap is {:.2} times the usual one", (longest[1] - longest[0]).div_duration_f64(usual[1] - usual[0]));
    let meanwhile = |(_, times): &(Answer, Vec<Instant>)| times.iter().filter(|at| (longest[0]..longest[1]).contains(*at)).count();
    assert!(streams.iter().map(meanwhile).max().unwrap() < TOKENS / 4, "one stream stood still while another went on");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_request_with_many_inputs_is_admitted_once() {
    let cluster = Cluster::start_with(alone(1, 1000), &["--max-num-batched-tokens=256"]).await;
    let complete = async |prompt: Value| {
        let body = json!({"model": cluster.model, "prompt": prompt, "max_tokens": 2});
        http::send(cluster.http, "POST", COMPLETIONS, body.to_string()).await.unwrap().ok()
    };
    for n in 0..6 {
        complete(prompt(n, 40 + 30 * n).into()).await;
    }
    // One input takes 0.2 s, and all of them 4.8 s.
    cluster.ctl("config set slo.ttft_ms=2000").await;
    let answer = complete((10..34).map(|n| prompt(n, 200)).collect()).await;
    assert_eq!(answer["choices"].as_array().unwrap().len(), 24);
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_hung_engine_a_slow_one_and_an_slo_that_cannot_be_met() {
    let blocked = tempfile::tempdir().unwrap();
    let env = vec![("MILLRACE_CHECKSUM_BLOCK_DIR".into(), blocked.path().display().to_string())];
    let cluster = Cluster::start_with(Plan { env, ..alone(2, 10_000) }, &["--max-num-seqs=1", "--speculative-tokens=0"]).await;
    let node = cluster.rests().await.nodes.remove(0);
    let file = blocked.path().join(node.pid.to_string());
    Asked::undisturbed(cluster.http, COMPLETIONS, (0..2).map(|n| body(&cluster, n, 60)).collect()).await;

    cluster.ctl("config set slo.tpot_ms=2").await;
    doctor_says(&cluster.dir(), &["slo.tpot_ms=2 can never be met", "millctl config set slo.tpot_ms="]).await;
    cluster.ctl("config set slo.tpot_ms=").await;

    std::fs::write(&file, "").unwrap();
    let (at, bodies) = (cluster.http, [0, 1].map(|n| body(&cluster, n, 400)));
    let load = bodies.map(|body| {
        tokio::spawn(async move {
            loop {
                arrivals(at, body.clone()).await;
            }
        })
    });
    doctor_says(&cluster.dir(), &[&format!("the engine of {} has made no progress", node.name), "restart"]).await;

    // The gap is shorter than a step, so that every step waits. `doctor` does not call a node slow whose fastest steps are as its peers'.
    let throttle = async {
        loop {
            std::fs::remove_file(&file).unwrap();
            tokio::time::sleep(Duration::from_millis(8)).await;
            std::fs::write(&file, "").unwrap();
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    };
    let (dir, slow) = (cluster.dir(), format!("{} is slow", node.name));
    let words = [slow.as_str(), "millctl nodes drain"];
    tokio::select! { () = doctor_says(&dir, &words) => {}, () = throttle => {} }
    load.iter().for_each(tokio::task::JoinHandle::abort);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_stream_leaves_a_node_that_has_become_slow() {
    let blocked = tempfile::tempdir().unwrap();
    let env = vec![("MILLRACE_CHECKSUM_BLOCK_DIR".into(), blocked.path().display().to_string())];
    let cluster = Cluster::start_with(Plan { env, ..alone(2, 10_000) }, &["--max-num-seqs=1", "--speculative-tokens=0"]).await;
    Asked::undisturbed(cluster.http, COMPLETIONS, (0..2).map(|n| body(&cluster, n, 60)).collect()).await;
    cluster.ctl("config set slo.tpot_ms=100").await;
    cluster.rests().await;
    let stream = tokio::spawn(arrivals(cluster.http, body(&cluster, 2, 450)));
    let decoding = |status: &Value| {
        status["nodes"].as_array().unwrap().iter().find(|node| node["running"] == 1).map(|node| node["pid"].clone())
    };
    let slow = decoding(&cluster.until("cluster status", |status| decoding(status).is_some()).await).unwrap();
    let file = blocked.path().join(slow.to_string());
    let throttle = async {
        loop {
            std::fs::write(&file, "").unwrap();
            tokio::time::sleep(Duration::from_millis(400)).await;
            std::fs::remove_file(&file).unwrap();
            tokio::time::sleep(Duration::from_millis(8)).await;
        }
    };
    let has_moved = |status: &Value| decoding(status).is_some_and(|pid| pid != slow);
    tokio::select! { _ = cluster.until("cluster status", has_moved) => {}, () = throttle => {} }
    drop(std::fs::remove_file(&file));
    let (answer, times) = stream.await.unwrap();
    assert!(answer.end == End::Whole && times.len() == 450);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_send_kv_is_avoided_and_named() {
    let _turn = turns::shared().await;
    let plan = parts::Plan { model: tiny_model(), checksum_us: Some((500, 0)), kv_blocks: 256, step_tokens: 512 };
    let matrix = Matrix::of(&plan).await.unwrap();
    let sender = matrix.parts.find("prefill-1");
    matrix.parts.relays.set(|weather| weather.lanes_lost_of = sender);
    let load = |first: usize| {
        let matrix = &matrix;
        async move {
            for number in (first..).step_by(4) {
                let (answer, _) = arrivals(matrix.parts.http, matrix.body(number, 300, 2)).await;
                assert_eq!(answer.end, End::Whole, "the other prefill node is sound");
            }
        }
    };
    let words = ["prefill-1 cannot send KV to decode-", "let UDP pass"];
    tokio::select! { () = doctor_says(matrix.parts.dir(), &words) => {}, _ = join_all((0..4).map(load)) => {} }
}

/// An S3 server that says that it is full, or nothing.
async fn broken_s3(listener: TcpListener, hangs: Arc<AtomicBool>) {
    const FULL: &str = "<Error><Code>XMinioStorageFull</Code></Error>";
    while let Ok((mut stream, _)) = listener.accept().await {
        let hangs = hangs.load(Relaxed);
        tokio::spawn(async move {
            let reply = format!("HTTP/1.1 507 Full\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{FULL}", FULL.len());
            if stream.read(&mut [0; 1]).await.is_ok() && !hangs {
                drop(stream.write_all(reply.as_bytes()).await);
            }
            drop(stream.read_to_end(&mut Vec::new()).await);
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_names_a_full_response_store_and_a_hanging_one() {
    let (listener, hangs) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::new(AtomicBool::new(false)));
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(broken_s3(listener, hangs.clone()));
    let env = [("AWS_ENDPOINT_URL", url.as_str()), ("AWS_ACCESS_KEY_ID", "id"), ("AWS_SECRET_ACCESS_KEY", "secret")];
    let env = env.map(|(name, value)| (name.into(), value.into())).into();
    let plan = Plan { env, model: repository().join("tests/data/reranker-qwen3"), ..alone(1, 0) };
    let cluster = Cluster::start_with(plan, &["--response-store=s3://bucket"]).await;
    doctor_says(&cluster.dir(), &["the response store is full", "prune-responses"]).await;
    hangs.store(true, Relaxed);
    doctor_says(&cluster.dir(), &["the response store hangs", "check its mount"]).await;
}
