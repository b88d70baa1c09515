//! What operators decide, seen from outside on a whole cluster: tenants share nothing and are held to their limits, settings reach every
//! gateway and outlive a restart, pins outlive pressure, eviction empties, verification finds nothing wrong.
#![allow(clippy::unwrap_used)]

use std::net::SocketAddr;

use futures_util::future::join_all;
use millrace_e2e::cluster::{Cluster, Plan, gateway};
use millrace_e2e::http::{self, Reply, bearer};
use millrace_e2e::process;
use millrace_e2e::stream::{Answer, End, Events};
use millrace_e2e::{WAIT_MAX, eventually, prompt};
use serde_json::{Value, json};

const COMPLETIONS: &str = "/v1/completions";
/// Blocks of each node's pool.
const POOL: u32 = 96;
/// Full blocks of [`prompt`], and its tokens.
const BLOCKS: u64 = 6;
const TOKENS: usize = 100;
/// Streams of a tenant that is deleted: together they take seconds.
const STREAMS: usize = 40;

fn list(prompt: &[u32]) -> String {
    prompt.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

async fn code(cluster: &Cluster, line: &str) -> Option<i32> {
    cluster.millctl(&line.split_whitespace().collect::<Vec<_>>()).await.code
}

async fn ask(cluster: &Cluster, at: SocketAddr, prompt: &[u32], key: Option<&str>) -> Reply {
    let body = json!({"model": cluster.model, "prompt": prompt, "max_tokens": 2, "temperature": 0});
    http::post_with(at, COMPLETIONS, body.to_string(), key.map(bearer)).await.unwrap()
}

/// Asks, and how many tokens were cached.
async fn cached(cluster: &Cluster, prompt: &[u32], key: Option<&str>) -> u64 {
    let answer = ask(cluster, cluster.http, prompt, key).await.ok();
    answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

/// Leading blocks of a prompt on the node that has most of them.
async fn held(cluster: &Cluster, prompt: &[u32], tenant: &str) -> u64 {
    let found = cluster.ctl(&format!("cache lookup --tenant {tenant} --tokens {}", list(prompt))).await;
    let nodes = found["nodes"].as_array().unwrap();
    nodes.iter().filter_map(|node| node["cached_blocks"].as_u64()).max().unwrap_or(0)
}

async fn until_held(cluster: &Cluster, prompt: &[u32], tenant: &str, blocks: u64) {
    eventually("the index knows", WAIT_MAX, async || match held(cluster, prompt, tenant).await {
        held if held == blocks => Ok(()),
        held => Err(format!("{held} of {blocks} blocks")),
    })
    .await;
}

/// Where each replica's own gateway listens.
async fn gateways(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.rests().await.members.iter().filter_map(gateway).collect()
}

async fn tenants_share_nothing(cluster: &Cluster) -> String {
    let made = cluster.ctl("tenants create acme --allow-unauthenticated").await;
    let key = made["key"].as_str().unwrap().to_owned();
    assert_eq!(code(cluster, "tenants create acme").await, Some(6), "it exists");
    assert_eq!(code(cluster, "tenants show nobody").await, Some(5));
    for at in gateways(cluster).await {
        eventually("the key is known everywhere", WAIT_MAX, async || match ask(cluster, at, &[3], Some(&key)).await.status {
            200 => Ok(()),
            status => Err(status.to_string()),
        })
        .await;
    }
    let shared = prompt(0, TOKENS);
    assert_eq!(cached(cluster, &shared, None).await, 0);
    until_held(cluster, &shared, "default", BLOCKS).await;
    assert_eq!(held(cluster, &shared, "acme").await, 0, "the same prompt has other names");
    assert_eq!(cached(cluster, &shared, Some(&key)).await, 0, "nothing of another tenant's is reused");
    until_held(cluster, &shared, "acme", BLOCKS).await;
    // The gateway that is asked may know a moment later than the one that told.
    eventually("its own are", WAIT_MAX, async || match cached(cluster, &shared, Some(&key)).await {
        tokens if tokens == BLOCKS * 16 => Ok(()),
        tokens => Err(format!("{tokens} tokens")),
    })
    .await;
    let refused = ask(cluster, cluster.http, &shared, Some("mlr-wrong")).await;
    assert_eq!((refused.status, &refused.error().unwrap()["code"]), (401, &json!("invalid_api_key")));
    key
}

async fn limits_are_held(cluster: &Cluster, key: &str) {
    let at = gateways(cluster).await[0];
    cluster.ctl("tenants set acme --prompt-tokens-per-minute 150").await;
    let limit = |reply: &Reply, name: &str| reply.headers.get(name).and_then(|v| v.to_str().ok()).map(str::to_owned);
    let first = eventually("the limit is known", WAIT_MAX, async || {
        let reply = ask(cluster, at, &prompt(1, TOKENS), Some(key)).await;
        if limit(&reply, "x-ratelimit-limit-tokens").is_some() { Ok(reply) } else { Err(reply.text) }
    })
    .await;
    assert_eq!(limit(&first, "x-ratelimit-limit-tokens").as_deref(), Some("150"));
    let second = ask(cluster, at, &prompt(1, TOKENS), Some(key)).await;
    assert_eq!((second.status, &second.error().unwrap()["code"]), (429, &json!("rate_limit_exceeded")));
    assert!(limit(&second, "retry-after").is_some_and(|s| (1..=60).contains(&s.parse::<u32>().unwrap())), "{second:?}");
    assert_eq!(ask(cluster, at, &prompt(1, TOKENS), None).await.status, 200, "others are not held to it");
    cluster.ctl("tenants set acme --prompt-tokens-per-minute 0 --answer-tokens-max 1").await;
    eventually("the other limit is known", WAIT_MAX, async || {
        let reply = ask(cluster, at, &prompt(1, TOKENS), Some(key)).await;
        if (reply.status, &reply.error()?["param"]) == (400, &json!("max_tokens")) { Ok(()) } else { Err(reply.text) }
    })
    .await;
    cluster.ctl("tenants set acme --answer-tokens-max 0").await;
}

/// Every gateway refuses requests without a key, also one that was away when that was decided.
async fn settings_reach_everybody(cluster: &Cluster) {
    assert_eq!(code(cluster, "config set slo.ttft_ms=fast").await, Some(2));
    assert_eq!(code(cluster, "config set no.such=1").await, Some(5));
    let planned = cluster.ctl("config set auth.required=true --dry-run").await;
    assert_eq!((&planned["changes"][0]["old"], &planned["changes"][0]["new"]), (&json!(false), &json!(true)));
    assert_eq!(ask(cluster, cluster.http, &[3], None).await.status, 200, "a dry run changes nothing");
    let changed = cluster.ctl("config set auth.required=true request.tokens_max=5000").await;
    assert_eq!(changed["version"], 1);
    assert_eq!(code(cluster, "config set --if-version 0 slo.ttft_ms=9").await, Some(6), "somebody was faster");
    let refuses = async |at: SocketAddr| match http::send(at, "GET", "/v1/models", "").await {
        Ok(reply) if reply.status == 401 => Ok(()),
        other => Err(format!("{other:?}")),
    };
    for at in gateways(cluster).await {
        eventually("every gateway knows", WAIT_MAX, async || refuses(at).await).await;
    }
    let status = cluster.rests().await;
    let follower = status.members.iter().find(|member| member.role == millrace_admin::members::MemberRole::Follower).unwrap();
    assert!(process::signal("KILL", follower.pid.unwrap()));
    let back = eventually("it is back", WAIT_MAX, async || {
        let now = cluster.status().await?;
        let again =
            now.members.iter().find(|member| member.name == follower.name && member.pid != follower.pid && member.reachable);
        again.and_then(gateway).ok_or_else(|| format!("{now:?}"))
    })
    .await;
    eventually("it knows what was decided", WAIT_MAX, async || refuses(back).await).await;
    // The killed one may have been dialed as the leader for a moment still.
    cluster.rests().await;
    let differs = cluster.ctl("config diff --fresh").await;
    let keys: Vec<&str> = differs["changes"].as_array().unwrap().iter().filter_map(|change| change["key"].as_str()).collect();
    assert_eq!(keys, ["request.tokens_max", "auth.required"]);
    cluster.ctl("config set auth.required= request.tokens_max=30").await;
    eventually("an answer without a length of its own keeps to it", WAIT_MAX, async || {
        let body = json!({"model": cluster.model, "prompt": prompt(1, 20), "ignore_eos": true});
        let answer = http::send(cluster.http, "POST", COMPLETIONS, body.to_string()).await?;
        if answer.text.contains("\"completion_tokens\":10") { Ok(()) } else { Err(answer.text) }
    })
    .await;
    cluster.ctl("config set request.tokens_max=").await;
    for at in gateways(cluster).await {
        eventually("and back", WAIT_MAX, async || match ask(cluster, at, &prompt(1, TOKENS), None).await.status {
            200 => Ok(()),
            status => Err(status.to_string()),
        })
        .await;
    }
}

/// What is pinned stays while everything else of its age is pushed out.
async fn pins_outlive_pressure(cluster: &Cluster) {
    let (kept, gone) = (prompt(0, TOKENS), prompt(2, TOKENS));
    cached(cluster, &gone, None).await;
    until_held(cluster, &gone, "default", BLOCKS).await;
    until_held(cluster, &kept, "default", BLOCKS).await;
    let pinned = cluster.ctl(&format!("cache pin --label agent --tokens {}", list(&kept))).await;
    assert_eq!(pinned["blocks"], BLOCKS);
    let pinned = |node: &Value| node["blocks"]["pinned"].as_u64();
    cluster.until("nodes list", |list| list["nodes"].as_array().unwrap().iter().filter_map(pinned).sum::<u64>() >= BLOCKS).await;
    // The router need not use every node, so each is the only usable one in turn.
    let names = ["prefill-1", "prefill-2", "decode-1", "decode-2"];
    for (first, only) in (10..).step_by(10).zip(names) {
        let tell_others = async |verb: &str| {
            for name in names.into_iter().filter(|name| *name != only) {
                cluster.ctl(&format!("nodes {verb} {name}")).await;
            }
        };
        tell_others("cordon").await;
        for number in first..first + 10 {
            assert_eq!(ask(cluster, cluster.http, &prompt(number, 300), None).await.status, 200);
        }
        tell_others("uncordon").await;
    }
    until_held(cluster, &gone, "default", 0).await;
    assert_eq!(held(cluster, &kept, "default").await, BLOCKS, "the pinned prompt is whole");
    assert_eq!(cached(cluster, &kept, None).await, BLOCKS * 16);
    let pins = cluster.ctl("cache pins").await;
    assert_eq!((&pins["pins"][0]["label"], &pins["pins"][0]["blocks"]), (&json!("agent"), &json!(BLOCKS)));
}

async fn eviction_empties_and_verification_finds_nothing(cluster: &Cluster) {
    cluster.rests().await;
    let first = cluster.ctl("cache verify").await;
    let count =
        |found: &Value, what: &str| -> u64 { found["nodes"].as_array().unwrap().iter().map(|n| n[what].as_u64().unwrap()).sum() };
    assert!(count(&first, "recorded") > 0, "{first}");
    let is_known = |found: &Value| found["nodes"].as_array().unwrap().iter().all(|node| node["names"] == "equal");
    cluster.until("cache verify", |found| is_known(found) && count(found, "sound") == count(found, "blocks")).await;
    let planned = cluster.ctl("cache evict --all --dry-run").await;
    let dropped = cluster.ctl("cache evict --all").await;
    assert_eq!((planned["dropped"].as_u64() > Some(0), &planned["dropped"]), (true, &dropped["dropped"]));
    assert_eq!(held(cluster, &prompt(0, TOKENS), "default").await, BLOCKS, "pinned blocks stay");
    let pin = cluster.ctl("cache pins").await["pins"][0]["pin"].to_string();
    cluster.ctl(&format!("cache unpin {pin}")).await;
    assert_eq!(code(cluster, &format!("cache unpin {pin}")).await, Some(5));
    eventually("nothing is left", WAIT_MAX, async || {
        cluster.ctl("cache evict --all").await;
        let stat = cluster.ctl("cache stat").await;
        if stat["blocks"] == 0 { Ok(()) } else { Err(format!("{stat}")) }
    })
    .await;
    cluster.ctl("cache verify").await;
}

async fn what_is_asked_most_is_known(cluster: &Cluster) {
    let often = prompt(77, TOKENS);
    for _ in 0..12 {
        assert_eq!(ask(cluster, cluster.http, &often, None).await.status, 200);
    }
    let top = cluster.until("cache top-prefixes", |top| top["gateways"] == 3).await;
    let first = &top["prefixes"][0];
    assert_eq!((&first["blocks"], &first["tenant"]), (&json!(BLOCKS), &json!("default")), "{top}");
    // Counts may have been halved once meanwhile.
    assert!(first["count"].as_u64() >= Some(6), "{top}");
}

/// The running requests of a tenant that is deleted end with an error that says so, and its key ends.
async fn a_deleted_tenant_is_gone(cluster: &Cluster, key: &str) {
    let open = async |n| {
        let body = json!({"model": cluster.model, "prompt": prompt(n, 40), "max_tokens": 470, "ignore_eos": true, "stream": true});
        let mut events = Events::ask(cluster.http, COMPLETIONS, &body, Some(bearer(key)));
        events.begin().await.unwrap();
        events
    };
    assert_eq!(code(cluster, "tenants delete acme").await, Some(2), "not without --yes");
    let running = join_all((0..STREAMS).map(open)).await;
    cluster.ctl("tenants delete acme --yes").await;
    let mut ended = 0;
    for events in running {
        match events.collect(Answer::default()).await.end {
            End::Error(error) if error["code"] == "tenant_deleted" => ended += 1,
            End::Whole => {} // it was faster
            other => panic!("{other:?}"),
        }
    }
    assert!(ended > 0, "all {STREAMS} were faster");
    for at in gateways(cluster).await {
        eventually("its key has ended", WAIT_MAX, async || match ask(cluster, at, &[3], Some(key)).await.status {
            401 => Ok(()),
            status => Err(status.to_string()),
        })
        .await;
    }
    assert_eq!(code(cluster, "tenants delete default --yes").await, Some(2));
    cluster.rests().await;
}

#[tokio::test]
async fn ci_operators_decide() {
    let cluster = Cluster::start(Plan { kv_blocks: POOL, ..Plan::checksum(500) }).await;
    let key = tenants_share_nothing(&cluster).await;
    limits_are_held(&cluster, &key).await;
    settings_reach_everybody(&cluster).await;
    pins_outlive_pressure(&cluster).await;
    eviction_empties_and_verification_finds_nothing(&cluster).await;
    what_is_asked_most_is_known(&cluster).await;
    a_deleted_tenant_is_gone(&cluster, &key).await;
}
