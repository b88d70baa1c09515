//! Clients that stay connected and do not read their streams.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::stream::{End, complete};
use millrace_e2e::{WAIT_MAX, eventually, http, prompt, tiny_model, turns};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};

/// Far more than the buffers between a node and a client hold.
const ANSWER_TOKENS: usize = 30_000;
const RECEIVE_BUFFER_BYTES: usize = 32 << 10;
/// Too seldom to keep up with the answer.
const SIP_INTERVAL: Duration = Duration::from_secs(4);

fn body(cluster: &Cluster, number: usize, max_tokens: usize) -> Value {
    json!({
        "model": cluster.model, "prompt": prompt(number, 20), "max_tokens": max_tokens, "ignore_eos": true, "temperature": 0,
        "return_token_ids": true, "logprobs": 20, "stream": true,
    })
}

/// Sends a request and reads nothing. With HTTP/1.0, the stream has no chunk headers and ends with its connection.
async fn send(at: SocketAddr, body: &Value) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(RECEIVE_BUFFER_BYTES as u32).unwrap();
    let mut stream = socket.connect(at).await.unwrap();
    let body = body.to_string();
    let head = format!("POST /v1/completions HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all((head + &body).as_bytes()).await.unwrap();
    stream
}

async fn running(at: SocketAddr) -> f64 {
    http::metric(at, "millrace_requests_running", "").await.unwrap()
}

fn heap_kib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_client_that_does_not_read_loses_its_request_and_is_told_why() {
    // The node must fill the buffers before the waits end, and the test must sip in time.
    let _turn = turns::alone().await;
    // The model's log probabilities make events of 1 KB, which soon fill the sockets' buffers.
    let plan = Plan { coordinators: 1, prefill: 0, decode: 1, kv_blocks: 4096, ..Plan::of(tiny_model()) };
    let flags = ["--batch-invariant", "--threads=1", "--hf-overrides", r#"{"max_position_embeddings": 32768}"#];
    let cluster = Cluster::start_with(plan, &flags).await;
    let undisturbed = complete(cluster.http, "/v1/completions", &body(&cluster, 0, 16)).await;
    assert_eq!(undisturbed.end, End::Whole);
    let coordinator = cluster.rests().await.members.remove(0);
    let direct = gateway(&coordinator).unwrap();
    let pid = coordinator.pid.unwrap();
    let heap_before_kib = heap_kib(pid);

    // One client, behind the failover proxy, never reads. The other takes a little now and then, and reads the reason later.
    let _silent = send(cluster.http, &body(&cluster, 1, ANSWER_TOKENS)).await;
    let mut sipping = send(direct, &body(&cluster, 2, ANSWER_TOKENS)).await;
    let both_run = async || if running(direct).await == 2.0 { Ok(()) } else { Err("fewer run".into()) };
    eventually("both requests run", WAIT_MAX, both_run).await;

    let mut received = Vec::new();
    let mut last_sip = Instant::now();
    // The node first fills the sockets' buffers and 4 MiB in the gateway for each, which takes most of their tokens.
    eventually("both requests end", 4 * WAIT_MAX, async || {
        if last_sip.elapsed() > SIP_INTERVAL {
            let mut sip = vec![0; 2 * RECEIVE_BUFFER_BYTES];
            let count = sipping.read(&mut sip).await.unwrap();
            received.extend_from_slice(&sip[..count]);
            last_sip = Instant::now();
        }
        let grown_kib = heap_kib(pid).saturating_sub(heap_before_kib);
        assert!(grown_kib < 32 << 10, "the gateway has grown by {grown_kib} KiB");
        let other = complete(cluster.http, "/v1/completions", &body(&cluster, 0, 16)).await;
        assert_eq!((&other.end, &other.ids), (&End::Whole, &undisturbed.ids));
        let running = running(direct).await;
        if running == 0.0 { Ok(()) } else { Err(format!("{running} run")) }
    })
    .await;
    // No node has a sequence or a block in use, although neither client has closed its connection.
    cluster.rests().await;

    tokio::time::timeout(WAIT_MAX, sipping.read_to_end(&mut received)).await.unwrap().unwrap();
    let received = String::from_utf8(received).unwrap();
    let events: Vec<&str> = received.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
    let last: Value = serde_json::from_str(events.last().unwrap()).unwrap();
    assert_eq!(last["error"]["code"], "slow_client", "{last}");
    assert!((1..ANSWER_TOKENS).contains(&(events.len() - 1)), "{} events", events.len());
    assert!(http::metric(direct, "millrace_requests_total", "slow_client").await.unwrap() >= 1.0);
}
