//! Roles and deadlines on real clusters of mock engines: every node of a wrong split gets work, and no placement alters a token.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{WAIT_MAX, eventually, http, process, prompt};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const COMPLETIONS: &str = "/v1/completions";
/// The engines sleep this long for each token, so the machine's load hardly changes their pace.
const TOKEN_US: u64 = 2_000;

/// Mean tokens of a prompt and of an answer.
type Mix = (usize, usize);
const LONG_ANSWERS: Mix = (8, 48);

fn body(model: &str, number: usize, (prompt_tokens, answer_tokens): Mix) -> Value {
    json!({
        "model": model, "prompt": prompt(number, prompt_tokens), "max_tokens": answer_tokens, "temperature": 0, "ignore_eos": true,
        "cache_salt": number.to_string(),
    })
}

/// Clients that each send one request after another, until they are dropped.
struct Clients {
    /// Tokens of the finished requests. Each cost an engine the same time.
    tokens: Arc<AtomicUsize>,
    tasks: JoinSet<()>,
}

impl Clients {
    fn start(cluster: &Cluster, count: usize, mix: Mix) -> Self {
        let (tokens, numbers, mut tasks) = (Arc::<AtomicUsize>::default(), Arc::<AtomicUsize>::default(), JoinSet::new());
        for _ in 0..count {
            tasks.spawn(Self::run(cluster.http, cluster.model.clone(), mix, [numbers.clone(), tokens.clone()]));
        }
        Self { tokens, tasks }
    }

    async fn run(at: SocketAddr, model: String, (prompt, answer): Mix, [numbers, tokens]: [Arc<AtomicUsize>; 2]) {
        loop {
            // Unequal lengths, or the requests would end in waves.
            let number = numbers.fetch_add(1, Relaxed);
            let [prompt, answer] = [prompt, answer].map(|mean| (mean / 2 + mean * (number * 7 % 17) / 16).max(2));
            _ = http::send(at, "POST", COMPLETIONS, body(&model, number, (prompt, answer)).to_string()).await.unwrap().ok();
            tokens.fetch_add(prompt + answer - 1, Relaxed);
        }
    }

    fn tokens(&mut self) -> usize {
        assert!(self.tasks.try_join_next().is_none(), "a request has failed");
        self.tokens.load(Relaxed)
    }

    async fn reach(&mut self, least: usize) {
        let look = async || Some(self.tokens()).filter(|tokens| *tokens >= least).ok_or_else(|| "too few tokens".to_owned());
        eventually("requests are answered", WAIT_MAX, look).await;
    }
}

/// Waits until each of the four nodes has been the `worker` of a finished request.
/// The simulator checks the throughput that this gives.
async fn all_nodes_work((prefill, decode): (u32, u32), mix: Mix, worker: fn(&Value) -> Option<&str>) {
    let cluster = Cluster::start(Plan { coordinators: 1, prefill, decode, ..Plan::checksum(TOKEN_US) }).await;
    let mut clients = Clients::start(&cluster, 32, mix);
    clients.reach(2_000).await;
    let is_done = |decision: &&Value| decision["observed"]["outcome"] == "done";
    let workers = |listed: &Value| {
        BTreeSet::from_iter(listed["decisions"].as_array().unwrap().iter().filter(is_done).filter_map(worker)).len()
    };
    cluster.until("route decisions --limit 100", |listed| workers(listed) == 4).await;
    clients.tokens();
}

#[tokio::test(flavor = "multi_thread")]
async fn three_prefill_nodes_all_decode_long_answers() {
    all_nodes_work((3, 1), LONG_ANSWERS, |decision| decision["decode"].as_str().or(decision["prefill"].as_str())).await;
}

/// The node's entry in the cluster's status, once it has `role`.
async fn has_role(cluster: &Cluster, name: &str, role: &str) -> Value {
    let look = async || {
        let ended = cluster.millctl(&["nodes", "show", name, "-o", "json"]).await;
        let node: Value = serde_json::from_str(&ended.stdout).map_err(|_| ended.stderr.clone())?;
        if node["role"] == role { Ok(node) } else { Err(node.to_string()) }
    };
    eventually(&format!("{name} has the {role} role"), WAIT_MAX, look).await
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_follow_the_load_need_no_leader_and_change_no_token() {
    let plan = Plan { prefill: 2, decode: 1, restart: false, ..Plan::checksum(TOKEN_US) };
    let cluster = Cluster::start_with(plan, &["--pin-roles", "decode"]).await;
    let stream = |number| {
        let mut body = body(&cluster.model, number, (40 + 8 * number, 96));
        (body["stream"], body["stream_options"]) = (json!(true), json!({"include_usage": true}));
        body
    };
    let asked = Asked::undisturbed(cluster.http, COMPLETIONS, (0..4).map(stream).collect()).await;
    let round = async |salt: String| asked.same(&salt, (0..4).map(|n| asked.start(n, &salt, 0).1).collect()).await;
    let changes = async {
        let clients = Clients::start(&cluster, 24, LONG_ANSWERS);
        has_role(&cluster, "prefill-2", "decode").await;
        let lent = has_role(&cluster, "prefill-1", "decode").await;
        assert_eq!((&lent["kind"], &lent["role_pinned"]), (&json!("prefill"), &json!(false)));
        let explained = cluster.millctl(&["route", "explain", "--tokens", "5,6,7"]).await.stdout;
        assert!(explained.contains("prefill-1 is a prefill node, and has had the decode role for"), "{explained}");
        // Demand is a moving average, so it follows later than the roles.
        eventually("more decode nodes are recommended", WAIT_MAX, async || {
            let nodes = http::metric(cluster.http, "millrace_pool_recommended_nodes", "role=\"decode\"").await.unwrap();
            if nodes >= 2.0 { Ok(()) } else { Err(nodes.to_string()) }
        })
        .await;

        let status = cluster.status().await.unwrap();
        let leader = status.members.iter().find(|member| Some(&member.name) == status.leader.as_ref()).unwrap();
        drop(clients);
        process::kill(leader.pid.unwrap()).await;
        let _clients = Clients::start(&cluster, 24, LONG_ANSWERS);
        assert!(has_role(&cluster, "prefill-1", "decode").await["role_changes"].as_u64() >= lent["role_changes"].as_u64());
    };
    let rounds = async {
        for number in 0..=u64::MAX {
            round(format!("round {number}")).await;
        }
    };
    tokio::select! {
        () = changes => round("after the changes".into()).await,
        () = rounds => {}
    }
    cluster.ctl("config set slo.ttft_ms=600000 slo.tpot_ms=60000").await;
    round("by deadline".into()).await;
    has_role(&cluster, "prefill-1", "prefill").await;
    let pinned = has_role(&cluster, "decode-1", "decode").await;
    assert_eq!((&pinned["role_pinned"], &pinned["role_changes"]), (&json!(true), &json!(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_beyond_the_ttft_slo_is_refused_unless_the_operator_serves_late() {
    for (flags, refuses) in [(&[][..], true), (&["--serve-late"], false)] {
        let cluster = Cluster::start_with(Plan { coordinators: 1, prefill: 0, decode: 1, ..Plan::checksum(TOKEN_US) }, flags).await;
        Clients::start(&cluster, 2, (32, 8)).reach(400).await;
        cluster.ctl("config set slo.ttft_ms=2000").await;
        // Each prompt takes 0.2 s or more.
        let mut burst = JoinSet::new();
        for number in 100..124 {
            burst.spawn(http::send(cluster.http, "POST", COMPLETIONS, body(&cluster.model, number, (100, 2)).to_string()));
        }
        let answers: Vec<_> = burst.join_all().await.into_iter().map(Result::unwrap).collect();
        let refused: Vec<_> = answers.iter().filter(|answer| answer.status != 200).collect();
        assert!(refused.iter().all(|answer| answer.status == 429 && answer.json()["error"]["code"] == "objective"), "{refused:?}");
        assert_eq!((!refused.is_empty(), refused.len() < answers.len()), (refuses, true), "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pinned_prefill_node_never_decodes() {
    let plan = Plan { coordinators: 1, prefill: 1, decode: 1, ..Plan::checksum(TOKEN_US) };
    let cluster = Cluster::start_with(plan, &["--pin-roles"]).await;
    Clients::start(&cluster, 8, LONG_ANSWERS).reach(800).await;
    let listed = cluster.ctl("route decisions --limit 100").await;
    let decisions = listed["decisions"].as_array().unwrap();
    let decodes = |decision: &Value| decision["decode"].as_str().or(decision["prefill"].as_str()) == Some("decode-1");
    assert!(decisions.len() > 8 && decisions.iter().all(decodes), "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_requests_use_one_of_the_nodes_that_share_cores() {
    let plan = Plan { coordinators: 1, prefill: 1, decode: 2, ..Plan::of(millrace_e2e::tiny_model()) };
    let cluster = Cluster::start_with(plan, &["--threads", "0"]).await;
    Clients::start(&cluster, 4, (8, 4)).reach(200).await;
    let listed = cluster.ctl("route decisions --limit 10").await;
    let decisions = listed["decisions"].as_array().unwrap();
    let is_same = |decision: &Value| decision["decode"].is_null() && decision["prefill"] == decisions[0]["prefill"];
    assert!(decisions.len() == 10 && decisions.iter().all(is_same), "{listed}");
}
