//! Session admission on a real cluster with three gateways, and what the metrics, `millctl` and the autoscaler see of it.
//!
//! A session stays in the working set while its turn runs. So the agents here stream long answers from a mock engine that decodes slowly,
//! and no step of the test has to finish before a session's pause ends.

use std::net::SocketAddr;

use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::http::{self, Header, Reply, bearer};
use millrace_e2e::{WAIT_MAX, eventually, process, prompt};
use serde_json::{Value, json};
use tokio::task::JoinSet;

const COMPLETIONS: &str = "/v1/completions";
const NODES: u32 = 2;
const POOL_BLOCKS: u32 = 4096;
const BLOCK_TOKENS: usize = 16;
/// The full blocks of an agent's first prompt. A new session has three times as many, so the pools still have blocks for
/// other requests when it does not fit.
const HISTORY_TOKENS: usize = 520 * BLOCK_TOKENS;
/// An answer of this length takes minutes.
const LONG_ANSWER_TOKENS: usize = 3000;

/// A conversation. Those with different numbers have no prefix in common.
#[derive(Clone)]
struct Conversation {
    model: String,
    number: usize,
    prompt_tokens: usize,
    service_tier: &'static str,
    headers: Vec<Header>,
}

impl Conversation {
    fn new(cluster: &Cluster, number: usize, prompt_tokens: usize) -> Self {
        Self { model: cluster.model.clone(), number, prompt_tokens, service_tier: "default", headers: Vec::new() }
    }

    fn with_session_id(self) -> Self {
        let id = format!("agent-{}", self.number);
        self.with(("x-session-id", id))
    }

    fn with(mut self, header: Header) -> Self {
        self.headers.push(header);
        self
    }

    fn body(&self, max_tokens: usize) -> Value {
        json!({"model": self.model, "prompt": prompt(self.number, self.prompt_tokens), "max_tokens": max_tokens, "ignore_eos": true,
            "service_tier": self.service_tier})
    }

    async fn ask(&self, at: SocketAddr) -> Reply {
        let response = http::open_with(at, "POST", COMPLETIONS, self.body(1).to_string(), &self.headers).await.unwrap();
        response.whole().await.unwrap()
    }

    /// Begins a turn that runs until the result is dropped.
    async fn stream(&self, at: SocketAddr) -> JoinSet<()> {
        let mut body = self.body(LONG_ANSWER_TOKENS);
        body["stream"] = json!(true);
        let mut response = http::open_with(at, "POST", COMPLETIONS, body.to_string(), &self.headers).await.unwrap();
        let first = response.piece().await;
        assert_eq!(response.status, 200, "session {}: {first:?}", self.number);
        JoinSet::from_iter([async move { while let Ok(Some(_)) = response.piece().await {} }])
    }
}

/// The cluster's working set in one gateway's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WorkingSet {
    sessions: usize,
    tokens: usize,
    limit_tokens: usize,
    capacity_tokens: usize,
}

impl WorkingSet {
    async fn at(gateway: SocketAddr) -> Result<Self, String> {
        let read = async |name: &str| http::metric(gateway, &format!("millrace_working_set_{name}"), "").await;
        Ok(Self {
            sessions: read("sessions").await? as usize,
            tokens: read("tokens").await? as usize,
            limit_tokens: read("limit_tokens").await? as usize,
            capacity_tokens: read("capacity_tokens").await? as usize,
        })
    }

    /// Waits until all gateways report the same working set, which `holds`.
    async fn agreed(gateways: &[SocketAddr], holds: impl Fn(&Self) -> bool) -> Self {
        eventually("the gateways agree on the working set", WAIT_MAX, async || {
            let mut all = Vec::new();
            for gateway in gateways {
                all.push(Self::at(*gateway).await?);
            }
            if all.iter().all(|own| *own == all[0] && holds(own)) { Ok(all[0]) } else { Err(format!("{all:?}")) }
        })
        .await
    }
}

async fn start() -> Cluster {
    let env = vec![("MILLRACE_CHECKSUM_TIMING".into(), "llama-8b,time-scale=40,prompt-scale=0.005".into())];
    let plan = Plan { prefill: 0, decode: NODES, kv_blocks: POOL_BLOCKS, env, ..Plan::checksum(0) };
    Cluster::start_with(plan, &["--step-tokens=8192", "--hf-overrides", r#"{"max_position_embeddings": 32768}"#]).await
}

async fn until_metric(at: SocketAddr, name: &str, expected: f64) {
    eventually(name, WAIT_MAX, async || {
        let value = http::metric(at, name, "").await?;
        if value == expected { Ok(()) } else { Err(value.to_string()) }
    })
    .await;
}

/// The check `sessions` of `millctl doctor`.
async fn doctor(cluster: &Cluster) -> Value {
    let ended = cluster.millctl(&["doctor", "-o", "json"]).await;
    let report: Value = serde_json::from_str(&ended.stdout).unwrap();
    let found = report["checks"].as_array().unwrap().iter().find(|check| check["name"] == "sessions");
    found.unwrap_or_else(|| panic!("{ended:?}")).clone()
}

/// The session waits for as long as its own TTFT SLO allows.
async fn assert_refused(session: &Conversation, at: SocketAddr) {
    let reply = session.clone().with(("x-millrace-ttft-ms", "1000".into())).ask(at).await;
    assert_eq!(reply.status, 429, "{reply:?}");
    let error = reply.error().unwrap();
    assert_eq!(error["code"], "session_capacity", "{error}");
    assert!(error["message"].as_str().unwrap().contains("KV caches are full"), "{error}");
    assert!(reply.headers["retry-after"].to_str().unwrap().parse::<u32>().unwrap() >= 1, "{reply:?}");
    until_metric(at, "millrace_sessions_refused_total", 1.0).await;
}

/// The stream begins while it waits.
async fn assert_a_client_that_leaves_is_counted(cluster: &Cluster, session: &Conversation, at: SocketAddr) {
    let stream = session.stream(at).await;
    until_metric(at, "millrace_sessions_waiting", 1.0).await;
    drop(stream);
    until_metric(at, "millrace_sessions_abandoned_total", 1.0).await;
    let id = eventually("the request is listed", WAIT_MAX, async || {
        let listed = cluster.ctl("requests list --troubled").await;
        let cancelled = listed["requests"].as_array().unwrap().iter().find(|request| request["outcome"] == "cancelled");
        cancelled.map(|request| request["id"].as_str().unwrap().to_owned()).ok_or_else(|| listed.to_string())
    })
    .await;
    let shown = cluster.millctl(&["requests", "show", &id]).await.ok();
    assert!(shown.contains("session.admission") && shown.contains("older sessions"), "{shown}");
    let finding = doctor(cluster).await;
    assert!(finding["detail"].as_str().unwrap().contains("1 client gave up"), "{finding}");
    let report = cluster.ctl("cache report").await;
    assert!(report["models"][0]["warnings"].to_string().contains("working_set_full"), "{report}");
}

/// One session waits, and one was refused.
async fn assert_operators_see_overload(cluster: &Cluster, gateways: &[SocketAddr], full: WorkingSet) {
    let WorkingSet { tokens, limit_tokens, capacity_tokens, .. } = full;
    let usage =
        format!("{tokens} tokens, {} % of the limit of {limit_tokens} (capacity {capacity_tokens})", 100 * tokens / limit_tokens);
    let finding = doctor(cluster).await;
    assert_eq!(finding["verdict"], "warn", "{finding}");
    for words in ["1 session waiting", "1 new session refused", "the KV cache has no space", usage.as_str()] {
        assert!(finding["detail"].as_str().unwrap().contains(words), "{words:?} is not in {finding}");
    }
    for command in [&["cluster", "status"][..], &["top", "--once", "--interval=0.1"], &["cache", "stat"]] {
        let text = cluster.millctl(command).await.ok();
        assert!(text.contains(&usage), "{command:?}: {text}");
    }
    let state = http::send(gateways[0], "GET", "/ui/state", "").await.unwrap().ok();
    assert_eq!(state["sessions"][0]["working_set_tokens"], tokens);
    assert_eq!(state["sessions"][0]["waiting"], 1);
    assert_eq!(state["sessions"][0]["refused"], 1);
    for gateway in gateways {
        let recommended = http::metric(*gateway, "millrace_pool_recommended_nodes", r#"role="decode""#).await.unwrap();
        assert!(recommended > f64::from(NODES), "{recommended}");
    }
    let status = cluster.ctl("cluster status").await;
    assert!(status["models"][0]["pools"]["decode"]["needed_for_sessions"].as_u64() > Some(NODES.into()), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_full_working_set_holds_only_new_sessions_at_every_gateway() {
    let cluster = start().await;
    let members = cluster.rests().await.members;
    let mut gateways: Vec<SocketAddr> = members.iter().map(|member| gateway(member).unwrap()).collect();
    let capacity_tokens = (NODES * POOL_BLOCKS) as usize * BLOCK_TOKENS;
    let empty = WorkingSet::agreed(&gateways, |set| set.capacity_tokens == capacity_tokens).await;
    assert_eq!(empty.tokens, 0);

    // The last gateway serves none of the agents.
    let agent = |number| Conversation::new(&cluster, number, HISTORY_TOKENS + 1).with_session_id();
    let session = |number| Conversation::new(&cluster, number, 3 * HISTORY_TOKENS).with_session_id();
    let mut turns = Vec::new();
    let mut full = empty;
    while full.tokens + 2 * HISTORY_TOKENS <= full.limit_tokens {
        turns.push(agent(turns.len()).stream(gateways[turns.len() % 2]).await);
        full = WorkingSet::agreed(&gateways, |set| set.sessions == turns.len()).await;
        assert!(full.tokens >= turns.len() * HISTORY_TOKENS, "{full:?}");
    }
    assert_eq!(doctor(&cluster).await["verdict"], "ok");

    assert_refused(&session(100), gateways[2]).await;
    // Any other session would take a place once it has waited for its price.
    let patient = Conversation { service_tier: "flex", ..session(101) };
    let patient_at = gateways[1];
    let waiting = tokio::spawn(async move { patient.ask(patient_at).await });
    until_metric(patient_at, "millrace_sessions_waiting", 1.0).await;
    assert_operators_see_overload(&cluster, &gateways, full).await;

    // Beside a tenant, the page would have shown the working set only to an admin key.
    let other_tenant = bearer(&cluster.tenant("other").await);
    assert_a_client_that_leaves_is_counted(&cluster, &Conversation { service_tier: "flex", ..session(106) }, gateways[0]).await;

    let subagent = agent(107).with(("x-codex-parent-thread-id", "agent-0".into()));
    let _ = subagent.ask(patient_at).await.ok();
    WorkingSet::agreed(&gateways, |set| set.sessions == full.sessions).await;

    let one_shot = Conversation::new(&cluster, 102, HISTORY_TOKENS);
    let short_chat = Conversation::new(&cluster, 103, 200).with_session_id();
    for request in [one_shot, short_chat, agent(104).with(other_tenant)] {
        let _ = request.ask(patient_at).await.ok();
    }

    WorkingSet::agreed(&gateways, |set| set.sessions == full.sessions).await;

    // The last agent goes on at the gateway that has never seen it, and then stays busy.
    drop(turns.pop());
    let mut last = agent(turns.len());
    last.prompt_tokens += 10 * BLOCK_TOKENS;
    let usage = last.ask(gateways[2]).await.ok()["usage"].take();
    assert_eq!(usage["prompt_tokens_details"]["cached_tokens"], HISTORY_TOKENS);
    last.prompt_tokens += 10 * BLOCK_TOKENS;
    turns.push(last.stream(gateways[0]).await);

    let former = members[2].pid;
    process::kill(former.unwrap()).await;
    cluster.pid(&members[2].name, former).await;
    gateways[2] = eventually("the gateway is ready again", WAIT_MAX, async || {
        let at = gateway(&cluster.status().await?.members[2]).ok_or("no address")?;
        let reply = http::send(at, "GET", "/readyz", "").await?;
        if reply.status == 200 { Ok(at) } else { Err(reply.text) }
    })
    .await;
    WorkingSet::agreed(&gateways, |set| set.capacity_tokens == capacity_tokens && set.sessions == full.sessions).await;
    assert_refused(&session(105), gateways[2]).await;

    assert!(!waiting.is_finished(), "{:?}", waiting.await);
    let refused = cluster.millctl(&["config", "set", "sessions.wait_max_ms=0"]).await;
    assert!(refused.stderr.contains("sessions.wait_max_ms"), "{refused:?}");
    drop(turns);
    let _ = waiting.await.unwrap().ok();
    until_metric(patient_at, "millrace_sessions_waiting", 0.0).await;
    until_metric(patient_at, "millrace_sessions_delayed_total", 1.0).await;
    assert!(http::metric(patient_at, "millrace_sessions_wait_seconds_total", "").await.unwrap() > 0.0);
}
