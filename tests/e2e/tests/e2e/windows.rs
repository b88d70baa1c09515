//! Sliding-window models in real clusters: what is held and sent, and that answers keep their ids when pages are left out.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use futures_util::future::join_all;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, read};
use millrace_e2e::stream::{Answer, End, complete};
use millrace_e2e::{WAIT_MAX, http};
use serde_json::{Value, json};

use crate::e2e::tiers::{cached, hits};
use crate::fixtures::{data as model, records};

/// Every tiny model has three layers, and pages of 16 tokens.
const LAYERS: u64 = 3;

fn plan(name: &str, kv_blocks: u32) -> Plan {
    Plan { coordinators: 1, prefill: 1, decode: 1, kv_blocks, route: "split", ..Plan::of(model(name)) }
}

/// The reference row with a prompt of so many tokens.
fn row(name: &str, tokens: usize) -> Row {
    read(&model(name).join("golden.jsonl")).into_iter().find(|row| row.prompt_ids.len() == tokens).unwrap()
}

fn other_prompt(number: u32, tokens: u32) -> Vec<u32> {
    (0..tokens).map(|at| 3 + (at * at * 7 + at * number + number) % 290).collect()
}

async fn ask(cluster: &Cluster, prompt: &[u32], max_tokens: usize, salt: &str) -> Answer {
    ask_with_priority(cluster, prompt, max_tokens, salt, 0).await
}

async fn ask_with_priority(cluster: &Cluster, prompt: &[u32], max_tokens: usize, salt: &str, priority: i32) -> Answer {
    let body = json!({
        "model": cluster.model, "prompt": prompt, "max_tokens": max_tokens, "ignore_eos": true, "temperature": 0, "cache_salt": salt,
        "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true},
        "priority": priority,
    });
    let answer = complete(cluster.http, "/v1/completions", &body).await;
    assert_eq!(answer.end, End::Whole);
    answer
}

async fn check(cluster: &Cluster, row: &Row, salt: &str) -> Answer {
    let answer = ask(cluster, &row.prompt_ids, row.output_ids.len(), salt).await;
    row.check(&answer.ids).unwrap();
    answer
}

/// Asks a reference row with `said` tokens of its answer as the prompt, so that the reference says how it goes on.
async fn next_turn(cluster: &Cluster, row: &Row, said: usize) -> Answer {
    let (said, rest) = row.output_ids.split_at(said);
    let answer = ask(cluster, &[&row.prompt_ids[..], said].concat(), rest.len(), "turns").await;
    row.check(&[said, &answer.ids[..]].concat()).unwrap();
    answer
}

/// What `millctl model show` says of a model, and of its own kind of attention.
async fn shown(name: &str) -> [Value; 2] {
    let path = model(name).display().to_string();
    let shown = millrace_e2e::process::run("millctl", &["model", "show", &path, "--kv-dtype", "f32", "-o", "json"], WAIT_MAX).await;
    let shown: Value = serde_json::from_str(&shown.stdout).unwrap();
    let own = shown["kv"].as_array().unwrap().iter().find(|kv| kv["own"] == true).unwrap().clone();
    [shown, own]
}

/// The size of each record below a directory.
fn record_sizes(path: &Path) -> Vec<u64> {
    records(path).iter().map(|(_, bytes)| bytes.len() as u64).collect()
}

/// The pages that the KV transfer of an uncached prompt moves.
async fn moved_pages(cluster: &Cluster, name: &str, prompt: &[u32]) -> u64 {
    let [_, own] = shown(name).await;
    let page_bytes = own["block_bytes"].as_u64().unwrap() / LAYERS;
    let answer = ask(cluster, prompt, 8, "transfer").await;
    assert_eq!(answer.ids.len(), 8);
    answer.timings["handover"]["bytes"].as_u64().unwrap_or_else(|| panic!("no KV transfer: {}", answer.timings)) / page_bytes
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_at_eight_windows_a_quarter_is_held_and_sent() {
    for (name, window, full_layers) in [("tiny-gemma3", 24, 1), ("tiny-mistral", 32, 0)] {
        // Each pool has the full layers' pages of the whole sequence and a quarter of the others, rounded up to whole blocks.
        let (tokens, blocks) = (8 * window, u64::from(8 * window / 16));
        let allowed = blocks * full_layers + blocks / 4 * (LAYERS - full_layers);
        let cluster = Cluster::start(plan(name, (allowed + full_layers).div_ceil(LAYERS) as u32)).await;
        let pages = moved_pages(&cluster, name, &other_prompt(1, tokens)).await;
        assert!(pages <= allowed && pages > blocks * full_layers, "{name}: {pages} pages moved, {allowed} are allowed");
        assert_eq!(http::metric(cluster.http, "millrace_migrations", "").await, Ok(0.0));
        check(&cluster, &row(name, 100), "reference").await;
        cluster.rests().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pool_wire_and_storage_take_at_most_a_tenth_more_than_the_true_bytes() {
    let on_one_cpu = ["tiny-gemma3", "tiny-mistral", "tiny-gemma4-edge", "tiny-nemotron-h", "tiny-glm-moe-dsa", "tiny-deepseek-v4"];
    // The ranks of each node, and whether they have device pools.
    let others = [("tiny-gemma3", "2", false), ("tiny-gemma3", "1", true), ("tiny-deepseek-v4", "2", true)];
    for (name, ranks, on_device) in on_one_cpu.map(|name| (name, "1", false)).into_iter().chain(others) {
        let ([shown, _], prompt) = (shown(name).await, other_prompt(4, 481));
        let number = |value: &Value| value.as_u64().unwrap_or(0);
        let (block_tokens, per_token) =
            (number(&shown["block_tokens"]), |kind| number(&shown["pages"][format!("{kind}_token_bytes")]));
        let lasting = per_token("full") * 481u64.next_multiple_of(block_tokens);
        let optional = per_token("window") * number(&shown["window_kept_tokens"]) + per_token("state") * 2 * block_tokens;
        let allowed = (lasting + optional) * 11 / 10;
        // The records of a short chain keep every state that the pool has.
        let allowed_shared = allowed + per_token("state") * 481;
        let (shared, size) = (tempfile::tempdir().unwrap(), allowed.to_string());
        let mut flags = vec!["--kv-disk-size", "16MiB", "--kv-shared", shared.path().to_str().unwrap(), "--kv-cache-size", &size];
        flags.extend(["--tensor-parallel-size", ranks]);
        let env = on_device.then(|| ("MILLRACE_LIBTORCH_DECODER".into(), "true".into())).into_iter().collect();
        let mut cluster = Cluster::start_with(Plan { env, ..plan(name, 0) }, &flags).await;
        let first = ask(&cluster, &prompt, 4, "").await;
        assert!((lasting / 2 + 1..=allowed).contains(&number(&first.timings["handover"]["bytes"])), "{name}: {}", first.timings);
        cluster.restart().await;
        cluster.rests().await;
        let counted = cluster.ctl("cache stat").await;
        for node in counted["nodes"].as_array().unwrap() {
            let sizes = record_sizes(&cluster.dir().join("kv").join(node["name"].as_str().unwrap()));
            assert_eq!(node["disk"]["bytes"], sizes.iter().sum::<u64>(), "{name}");
        }
        for path in [&cluster.dir().join("kv/prefill-1"), shared.path()] {
            let sizes = record_sizes(path);
            assert!(
                // A disk keeps windows in records of their own.
                (sizes.len() as u64 == 480 / block_tokens || path != shared.path())
                    && sizes.iter().sum::<u64>() <= if path == shared.path() { allowed_shared } else { allowed },
                "{name}: {sizes:?}, {allowed}"
            );
        }
        let again = ask(&cluster, &prompt, 4, "").await;
        assert_eq!((&again.ids, hits(&again, "disk")), (&first.ids, 480 / block_tokens * block_tokens), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn deepseek_v4_fills_its_context_in_the_bytes_that_are_shown() {
    let name = "tiny-deepseek-v4";
    let [_, own] = shown(name).await;
    let cluster = Cluster::start_with(plan(name, 0), &["--kv-cache-size", &own["context_bytes"].to_string()]).await;
    assert_eq!(ask(&cluster, &other_prompt(1, 370), 141, "").await.ids.len(), 141);
}

/// The pool has three windows. Each sequence needs two as it enters its second block, so one must give way.
#[tokio::test(flavor = "multi_thread")]
async fn deepseek_v4_keeps_its_ids_when_it_is_preempted() {
    let name = "tiny-deepseek-v4";
    let [_, own] = shown(name).await;
    let alone = Plan { prefill: 0, route: "auto", ..plan(name, 0) };
    let size = (own["context_bytes"].as_u64().unwrap() * 3 / 2).to_string();
    let cluster = Cluster::start_with(alone, &["--kv-cache-size", &size, "--threads", "1"]).await;
    let prompts = [other_prompt(1, 20), other_prompt(2, 20)];
    // The gateway would keep the second request waiting for blocks. With a granted priority, both reach the node.
    cluster.ctl("tenants set default --priority-grant 1").await;
    let together = join_all(prompts.iter().map(|prompt| ask_with_priority(&cluster, prompt, 150, "together", -1))).await;
    cluster.until("cluster status", |status| status["nodes"][0]["preemptions"].as_u64() > Some(0)).await;
    for (prompt, answer) in prompts.iter().zip(together) {
        assert_eq!(answer.ids, ask(&cluster, prompt, 150, "alone").await.ids);
    }
}

/// The first prompt's records have windows before its end only. A second prompt that leaves it earlier adds those before that point.
#[tokio::test(flavor = "multi_thread")]
async fn a_record_gets_its_window_when_a_prompt_branches_there() {
    let (name, shared) = ("tiny-gemma3", tempfile::tempdir().unwrap());
    for (tier, flags) in [("disk", ["--kv-disk-size", "16MiB"]), ("shared", ["--kv-shared", shared.path().to_str().unwrap()])] {
        let mut cluster = Cluster::start_with(Plan { prefill: 0, route: "auto", ..plan(name, 64) }, &flags).await;
        let common = other_prompt(5, 400);
        let leaving_at = |tokens: usize, number| [&common[..tokens], &other_prompt(number, 20)].concat();
        ask(&cluster, &common, 4, "").await;
        assert_eq!(cached(&ask(&cluster, &leaving_at(130, 6), 4, "").await), 128);
        cluster.restart().await;
        cluster.rests().await;
        // No record has the windows before token 256, so the load ends at the last point that has.
        let third = ask(&cluster, &leaving_at(260, 7), 4, "").await;
        assert_eq!((cached(&third), hits(&third, tier)), (128, 128), "{tier}");
        assert_eq!(third.ids, ask(&cluster, &leaving_at(260, 7), 4, "fresh").await.ids);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_session_stores_its_newest_state_and_a_grid() {
    for (name, tier, on_device) in
        [("tiny-qwen3-5", "disk", false), ("tiny-gemma3", "shared", false), ("tiny-lfm2", "shared", true)]
    {
        let shared = tempfile::tempdir().unwrap();
        let storage = if tier == "disk" { ["--kv-disk-size", "256MiB"] } else { ["--kv-shared", shared.path().to_str().unwrap()] };
        let flags = [storage, ["--hf-overrides", r#"{"max_position_embeddings":8192}"#], ["--kv-cache-size", "64MiB"]].concat();
        let env = on_device.then(|| ("MILLRACE_LIBTORCH_DECODER".into(), "true".into())).into_iter().collect();
        let mut cluster = Cluster::start_with(Plan { prefill: 0, route: "auto", env, ..plan(name, 0) }, &flags).await;
        let block_tokens = shown(name).await[0]["block_tokens"].as_u64().unwrap();
        let (mut history, mut last) = (other_prompt(1, 4500), Answer::default());
        for turn in 0..12 {
            let known = history.len() as u64 / block_tokens * block_tokens;
            history.extend(other_prompt(turn + 2, 70));
            last = ask(&cluster, &history, 20, "").await;
            assert!(turn == 0 || cached(&last) >= known, "{name}: {}", last.usage);
        }
        cluster.restart().await;
        cluster.rests().await;

        let stored = records(&if tier == "disk" { cluster.dir() } else { shared.path().to_owned() });
        // Most records are blocks, which a disk keeps in two directories: by layer and not. Windows have another size.
        let of_size = |size: usize| stored.iter().filter(|(_, bytes)| bytes.len() == size).count();
        let windows = stored.len() - stored.iter().map(|(_, bytes)| of_size(bytes.len())).max().unwrap();
        assert!((2..=7).contains(&windows), "{name}: {windows} windows are stored");
        let again = ask(&cluster, &history, 20, "").await;
        assert_eq!(
            (hits(&again, tier), &again.ids),
            ((history.len() as u64 - 1) / block_tokens * block_tokens, &last.ids),
            "{name}"
        );
        let branch = [&history[..4400], &other_prompt(20, 30)].concat();
        let early = ask(&cluster, &branch, 8, "").await;
        assert_eq!(cached(&early), 4096u64.next_multiple_of(block_tokens), "{name}");
        assert_eq!(early.ids, ask(&cluster, &branch, 8, "fresh").await.ids);
    }
}

/// `tiny-gemma3-softcap` has a window of half a block.
#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_in_pools_that_whole_blocks_would_not_fit() {
    for name in ["tiny-mixtral", "tiny-gemma3-softcap"] {
        // The longest row takes 14 blocks.
        let cluster = Cluster::start(Plan { route: "auto", ..plan(name, 9) }).await;
        let rows = read(&model(name).join("golden.jsonl"));
        for _cold_then_cached in 0..2 {
            join_all(rows.iter().map(|row| check(&cluster, row, "all"))).await;
        }
        cluster.rests().await;
        let first = row(name, 200);
        check(&cluster, &first, "turns").await;
        cluster.rests().await;
        assert!(cached(&next_turn(&cluster, &first, 12).await) >= 192, "{name}");
        cluster.rests().await;
        assert_eq!(cluster.ctl("cache verify").await["clean"], true);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_history_comes_back_from_a_peer_and_from_disk() {
    for name in ["tiny-gemma3", "tiny-mistral"] {
        let mut cluster = Cluster::start_with(plan(name, 10), &["--kv-disk-size", "16MiB"]).await;
        let mut history = other_prompt(2, 40);
        history.extend(ask(&cluster, &history, 180, "").await.ids);
        let lookup = format!("cache lookup --tokens {}", json!(history).to_string().trim_matches(['[', ']']));
        cluster.until(&lookup, |found| found["nodes"].as_array().unwrap().iter().any(|node| node["cached_blocks"] == 13)).await;
        let fetched = ask(&cluster, &history, 8, "").await;
        assert_eq!((cached(&fetched), hits(&fetched, "peer")), (208, 176), "{name}");
        assert_eq!(fetched.ids, ask(&cluster, &history, 8, "uncached").await.ids);

        let first = row(name, 200);
        check(&cluster, &first, "turns").await;
        cluster.restart().await;
        cluster.rests().await;
        let second = next_turn(&cluster, &first, 4).await;
        assert_eq!((cached(&second), hits(&second, "disk")), (192, 192), "{name}");
        // The prefill node's records of this history have no windowed pages between the first prompt and the end.
        let early = [&history[..130], &other_prompt(3, 20)].concat();
        assert_eq!(ask(&cluster, &early, 8, "").await.ids, ask(&cluster, &early, 8, "fresh").await.ids);
        assert_eq!(ask(&cluster, &history, 8, "").await.ids, fetched.ids);
    }
}

/// The CUDA decoder, on the CPU: it sends and receives only windows.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_device_pool_transfers_only_windows() {
    let name = "tiny-gemma3";
    let cluster = Cluster::start(Plan { env: vec![("MILLRACE_LIBTORCH_DECODER".into(), "true".into())], ..plan(name, 32) }).await;
    let first = row(name, 200);
    assert_eq!(moved_pages(&cluster, name, &first.prompt_ids).await, 13 + 2 * 3);
    check(&cluster, &first, "turns").await;
    assert!(cached(&next_turn(&cluster, &first, 12).await) >= 192);
    check(&cluster, &row(name, 100), "turns").await;
}
