//! The gateways' queues on real clusters: tenants' weights, a light tenant beside a flood, and the queue's bound.
//!
//! Nodes have four rows and a mock engine that sleeps, so they are full with few requests and their speed hardly depends on the host.

use std::net::SocketAddr;
use std::time::Duration;

use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::http::{self, Header, Reply, bearer};
use millrace_e2e::{WAIT_MAX, eventually, prompt};
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const COMPLETIONS: &str = "/v1/completions";

async fn start(coordinators: u32, token_us: u64) -> Cluster {
    Cluster::start_with(Plan { coordinators, prefill: 0, decode: 1, ..Plan::checksum(token_us) }, &["--max-num-seqs", "4"]).await
}

/// A tenant's client.
#[derive(Clone)]
struct Client {
    at: SocketAddr,
    model: String,
    key: Header,
}

impl Client {
    async fn of(cluster: &Cluster, name_and_limits: &str) -> Self {
        let key = bearer(&cluster.tenant(name_and_limits).await);
        Self { at: cluster.http, model: cluster.model.clone(), key }
    }

    /// A request that finds nothing cached, unless its salt was used before.
    async fn ask(&self, salt: String, (prompt_tokens, max_tokens): (usize, usize)) -> Reply {
        let body = json!({"model": self.model, "prompt": prompt(0, prompt_tokens), "max_tokens": max_tokens, "ignore_eos": true,
            "cache_salt": salt, "millrace_timings": true});
        http::post_with(self.at, COMPLETIONS, body.to_string(), Some(self.key.clone())).await.unwrap()
    }

    /// Sends requests from so many connections until the result is dropped.
    fn flood(
        &self,
        connections: usize,
        lengths: (usize, usize),
        replied: impl Fn(Reply) + Clone + Send + Sync + 'static,
    ) -> JoinSet<()> {
        let connection = |connection| {
            let (client, replied) = (self.clone(), replied.clone());
            async move {
                for number in 0..=u64::MAX {
                    replied(client.ask(format!("{connection} {number}"), lengths).await);
                }
            }
        };
        (0..connections).map(connection).collect()
    }
}

async fn until_metric(cluster: &Cluster, name: &str, label: &str, holds: impl Fn(f64) -> bool) {
    eventually(name, WAIT_MAX, async || {
        let value = http::metric(cluster.http, name, label).await?;
        if holds(value) { Ok(()) } else { Err(value.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backlogged_tenants_get_service_within_a_tenth_of_their_weights_through_three_gateways() {
    const WARM_UP: usize = 300;
    const COUNTED: usize = 600;
    let cluster = start(3, 200).await;
    let clients = [Client::of(&cluster, "gold --weight 3").await, Client::of(&cluster, "plain").await];
    assert_eq!([&cluster.ctl("tenants show gold").await["weight"], &cluster.ctl("tenants show plain").await["weight"]], [3, 1]);
    assert_eq!(cluster.millctl(&["tenants", "set", "gold", "--weight", "0"]).await.code, Some(2));
    for client in &clients {
        let known = async || Some(client.ask(String::new(), (8, 1)).await.status).filter(|s| *s == 200).ok_or("no key".into());
        eventually("the key works", WAIT_MAX, known).await;
    }

    // Unlike requests: equal numbers of them would not be equal service.
    let (sender, mut replies) = mpsc::unbounded_channel();
    let _floods = [(0, (16, 24)), (1, (40, 4))].map(|(tenant, lengths)| {
        let sender = sender.clone();
        clients[tenant].flood(60, lengths, move |reply| _ = sender.send((tenant, reply)))
    });
    let (mut charged, mut measured) = ([0.0; 2], [0.0; 2]);
    for number in 0..WARM_UP + COUNTED {
        let (tenant, reply) = tokio::time::timeout(WAIT_MAX, replies.recv()).await.unwrap().unwrap();
        let timings = reply.ok()["millrace"].take();
        if number >= WARM_UP {
            charged[tenant] += timings["charged_us"].as_f64().unwrap();
            measured[tenant] += timings["engine_us"].as_f64().unwrap();
        }
    }

    // Weights divide the predicted time. The measured time also has the host's delays, of which a long answer meets more.
    let ratio = charged[0] / charged[1];
    let measured_share = measured[0] / (measured[0] + measured[1]);
    println!("service: charged {ratio:.2} to 1, measured share {measured_share:.3}");
    assert!((2.7..=3.3).contains(&ratio), "{charged:?}");
    assert!((0.65..=0.85).contains(&measured_share), "{measured:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_light_tenant_overtakes_a_flood_which_cannot_fill_the_queue() {
    let cluster = start(1, 1500).await;
    let (light, heavy) = (Client::of(&cluster, "light").await, Client::of(&cluster, "heavy").await);
    let _ = light.ask("alone".into(), (400, 1)).await.ok();

    // In the order of arrival, each of the light tenant's requests would wait until 24 others have ended. The simulator checks its TTFT.
    let (sender, ended) = mpsc::unbounded_channel();
    let flood = heavy.flood(32, (16, 450), move |reply| _ = sender.send(reply.ok()));
    until_metric(&cluster, "vllm:num_requests_waiting", "", |waiting| waiting >= 24.0).await;
    for number in 0..5 {
        let before = ended.len();
        let _ = light.ask(format!("beside {number}"), (400, 1)).await.ok();
        assert!(ended.len() - before <= 8, "it waited for {} requests, over two rounds of the node's rows", ended.len() - before);
    }

    // A tenant that is far behind does not even wait for a row.
    let quiet = Client::of(&cluster, "quiet").await;
    let _ = quiet.ask("far behind".into(), (16, 1)).await.ok();
    assert!(http::metric(cluster.http, "millrace_queue_light_total", "").await.unwrap() >= 1.0);

    cluster.ctl("config set request.running_max=64").await;
    let (sender, mut refusals) = mpsc::unbounded_channel();
    let mut more = JoinSet::new();
    for number in 0..40 {
        let (heavy, sender) = (heavy.clone(), sender.clone());
        more.spawn(async move { sender.send(heavy.ask(format!("more {number}"), (16, 450)).await) });
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let refused = tokio::time::timeout(WAIT_MAX, refusals.recv()).await.unwrap().unwrap();
    assert_eq!((refused.status, &refused.json()["error"]["code"]), (429, &json!("capacity")));
    assert!(refused.headers.contains_key("retry-after"));
    eventually("the tenant's queue is shown", WAIT_MAX, async || {
        let queued =
            http::metric_with(cluster.http, "millrace_tenant_queued", r#"tenant="heavy""#, Some(heavy.key.clone())).await?;
        if queued > 0.0 { Ok(()) } else { Err(queued.to_string()) }
    })
    .await;
    let _ = light.ask("at the bound".into(), (16, 1)).await.ok();

    drop((flood, more));
    until_metric(&cluster, "millrace_requests_running", "", |running| running == 0.0).await;
    assert_eq!(http::metric(cluster.http, "millrace_queue_waiting", "").await, Ok(0.0));
    cluster.rests().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_an_operator_sees_each_tenants_slo_its_share_and_what_its_requests_wait_for() {
    let cluster = start(1, 1500).await;
    let (chat, batch) = (Client::of(&cluster, "chat --slo ttft=90s").await, Client::of(&cluster, "batch").await);
    let set = cluster.ctl("tenants set chat --slo ttft=100s,tpot=30s").await;
    assert_eq!([&set["slo_ttft_ms"], &set["slo_tpot_ms"]], [100_000, 30_000]);
    for wrong in ["ttft=601s", "ttft=1", "e2e=1s"] {
        assert_eq!(cluster.millctl(&["tenants", "set", "chat", "--slo", wrong]).await.code, Some(2), "{wrong}");
    }

    let flood = batch.flood(8, (16, 450), |_| {});
    let waits_for_a_slot = async || {
        let listed = cluster.ctl("requests list --tenant batch").await;
        let expected = json!({"reason": "batch_slot", "node": "decode-1"});
        let is_listed = listed["requests"].as_array().unwrap().iter().any(|request| request["waiting_for"] == expected);
        let doctor = cluster.millctl(&["doctor"]).await.stdout;
        if is_listed && doctor.contains("for a batch slot, the oldest for") { Ok(()) } else { Err(format!("{listed}\n{doctor}")) }
    };
    eventually("a wait is shown", WAIT_MAX, waits_for_a_slot).await;

    let _ = chat.ask("beside".into(), (40, 2)).await.ok();
    let has_both_tenants = async || {
        let top = cluster.millctl(&["top", "--once", "--interval", "0.1"]).await.stdout;
        let row = |name: &str| Vec::from_iter(top.lines().find(|line| line.starts_with(name)).unwrap_or("").split_whitespace());
        let share = |name: &str| row(name).get(2).and_then(|share| share.parse::<f64>().ok());
        let has_attainment = row("chat ").last() == Some(&"100.0") && row("batch ").last() == Some(&"-");
        if has_attainment && share("batch ") > share("chat ") { Ok(()) } else { Err(top.clone()) }
    };
    eventually("top shows the tenants", WAIT_MAX, has_both_tenants).await;

    assert_eq!(cluster.ctl("tenants set chat --slo default").await["slo_ttft_ms"], 0);
    drop(flood);
    cluster.rests().await;
}
