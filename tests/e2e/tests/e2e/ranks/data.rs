//! Data-parallel groups: each rank is a node, and they share the routed experts.

use millrace_checkpoint::Checkpoint;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{full, in_tries, prompt, slice, turns};

use super::hosts::{follow, free_address, host, in_namespaces, ip, words};
use super::*;
use crate::e2e::families;

const DP2: &str = "--data-parallel-size=2";
const DP4: &str = "--data-parallel-size=4";
const DEEPSEEK: &str = "tiny-deepseek-v3";
/// Every rank gets requests, whatever it has cached.
const IN_TURN: &str = "--route=round-robin";

fn rank_of(answer: &Value) -> String {
    answer["millrace"]["decode_node"].as_str().unwrap().into()
}

/// One request while all other ranks are idle, then all at once, so that long prompts meet short ones and decoding sequences.
async fn alone_and_uneven(fleet: &Fleet, model: &str) -> Vec<Value> {
    let rows = golden(model);
    ask(fleet, model, &rows[0]).await;
    join_all(rows.iter().map(|row| ask(fleet, model, row))).await
}

async fn end(fleet: &mut Fleet, node: &str, model: &str) {
    fleet.stop(node, "TERM").await;
    fleet.usable(1, model, 0).await;
}

/// Models take turns on the two backends. The slice says which comes first, apart from which models it chooses; `all` takes both.
async fn check_groups(models: &[&str]) {
    let _turn = turns::busy().await;
    let mut fleet = fleet(models, &[IN_TURN]).await;
    let cases =
        models.iter().enumerate().flat_map(|(index, model)| [(index, model, &[][..]), (index + 1, model, &[DEVICE_POOL][..])]);
    for (_, model, backend) in cases.filter(|(turn, ..)| slice().is_none_or(|slice| slice / 8 % 2 == turn % 2)) {
        start(&mut fleet, "decode-1", model, &[&[DP2, EP][..], backend].concat());
        fleet.usable(1, model, 2).await;
        let ranks: Vec<String> = alone_and_uneven(&fleet, model).await.iter().map(rank_of).collect();
        assert!(ranks.iter().any(|rank| *rank != ranks[0]), "{model}: {ranks:?}");
        end(&mut fleet, "decode-1", model).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn families_with_experts_give_the_reference_ids_on_two_ranks() {
    let sample = crate::tiny::sample();
    let has_experts = |path: &&PathBuf| Checkpoint::open(path).unwrap().spec().has_experts();
    let mut models: Vec<&str> = sample.iter().filter(has_experts).map(|path| families::name(path)).collect();
    // These differ from another model only in their RoPE.
    models.retain(|model| !model.starts_with("tiny-deepseek-v3-"));
    assert!(models.len() >= if full() { 18 } else { 4 }, "{models:?}");
    check_groups(&models).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quantised_experts_give_the_reference_ids() {
    check_groups(&["quantized/fp8-block-deepseek", "quantized/mxfp4-gpt-oss"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_moves_from_tensor_ranks_to_data_parallel_ranks_and_back() {
    let _turn = turns::busy().await;
    let mut fleet = fleet(&[DEEPSEEK], &[]).await;
    for (prefill, decode, nodes) in [(&[TP2][..], &[DP4, EP][..], 5), (&[DP2, TP2, EP, DEVICE_POOL][..], &[TP2][..], 3)] {
        start(&mut fleet, "prefill-1", DEEPSEEK, prefill);
        start(&mut fleet, "decode-1", DEEPSEEK, decode);
        fleet.usable(1, DEEPSEEK, nodes).await;
        ask(&fleet, DEEPSEEK, &golden(DEEPSEEK)[0]).await;
        check(&fleet, DEEPSEEK).await;
        fleet.stop("prefill-1", "TERM").await;
        end(&mut fleet, "decode-1", DEEPSEEK).await;
    }
}

/// The fixture's head drafts right only if all its experts take part. A scored prompt takes several rounds in one step.
#[tokio::test(flavor = "multi_thread")]
async fn a_draft_head_shares_its_experts_too() {
    let (_turn, model) = (turns::busy().await, "drafts/tiny-deepseek-v3-mtp");
    let mut fleet = fleet(&[model], &[IN_TURN]).await;
    let mtp = r#"--speculative-config={"method":"mtp","num_speculative_tokens":1}"#;
    for (flags, nodes) in [(&[DP2, TP2][..], 2), (&[DP4, DEVICE_POOL][..], 4)] {
        start(&mut fleet, "decode-1", model, &[flags, &[EP, mtp][..]].concat());
        fleet.usable(1, model, nodes).await;
        let mut scored = body(model, &golden(model)[3]);
        (scored["prompt_logprobs"], scored["cache_salt"]) = (json!(1), json!("scored"));
        let (answers, scored) = tokio::join!(alone_and_uneven(&fleet, model), complete(&fleet, &scored));
        assert_eq!(scored["choices"][0]["token_ids"], json!(golden(model)[3].output_ids));
        let sum = |field: &str| answers.iter().map(|answer| answer["millrace"][field].as_u64().unwrap()).sum::<u64>();
        assert!(sum("draft_tokens") > 20 && 10 * sum("accepted_draft_tokens") >= 9 * sum("draft_tokens"), "{answers:?}");
        end(&mut fleet, "decode-1", model).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_fails_and_drains_as_a_unit_and_its_streams_keep_their_tokens() {
    let mut fleet = fleet(&[DEEPSEEK], &[IN_TURN]).await;
    start(&mut fleet, "decode-spare", DEEPSEEK, &[]);
    fleet.usable(1, DEEPSEEK, 1).await;
    let body = |number| {
        json!({"model": DEEPSEEK, "prompt": prompt(number, 40), "temperature": 0, "max_tokens": 120, "ignore_eos": true,
            "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true}})
    };
    let asked = Asked::undisturbed(fleet.gateways[0], "/v1/completions", (0..3).map(body).collect()).await;
    for (signal, code, cause) in [("KILL", 1, "SIGKILL"), ("STOP", 1, "silent"), ("TERM", 0, "")] {
        in_tries(signal, 10, async |number| {
            fleet.usable(1, DEEPSEEK, 1).await;
            start(&mut fleet, "decode-1", DEEPSEEK, &[DP2, EP, "--rank-timeout=2"]);
            fleet.usable(1, DEEPSEEK, 3).await;
            let (others, salt) = (children(fleet.pid("decode-1")), format!("{signal} {number}"));
            let answers = asked.interrupt(&salt, (3, 3), (signal, others[0])).await;
            let ended = fleet.exit("decode-1").await;
            assert_eq!(ended.code, Some(code), "{}", ended.stderr);
            if code != 0 {
                ended.assert_refused(&["data-parallel rank 1", cause]);
            }
            all_end(&others).await;
            answers
        })
        .await;
    }
}

/// The times that a process's engine thread has gone to sleep. Older threads of its name are Gloo's, which poll on a timer.
fn engine_sleeps(pid: u32) -> String {
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let all = tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("status")).ok());
    let engine = all.filter(|status| status.starts_with("Name:\tengine\n")).last().unwrap();
    engine.lines().find(|line| line.starts_with("voluntary")).unwrap().into()
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_start_see_and_cordon_a_group_whose_ranks_keep_their_own_prefixes() {
    let plan = Plan { coordinators: 1, prefill: 0, decode: 1, ..Plan::of(path(DEEPSEEK)) };
    let cluster = Cluster::start_with(plan, &["-dp", "2", "-ep"]).await;
    let shown = cluster.ctl("nodes show decode-1:dp1").await["data_parallel"].take();
    assert_eq!((&shown["rank"], &shown["nodes"]), (&json!(1), &json!(["decode-1", "decode-1:dp1"])), "{shown}");
    let spec = Checkpoint::open(&path(DEEPSEEK)).unwrap().spec();
    let routed = spec.weights().into_iter().filter(|weight| weight.name.contains(".experts.")).map(|weight| weight.elements());
    let whole_bytes = 4 * routed.sum::<usize>() as u64;
    let bytes = |field: &str| shown[field].as_u64().unwrap();
    // Matrices this small are padded by a ninth.
    assert!((whole_bytes / 2..whole_bytes * 6 / 10).contains(&bytes("expert_bytes")), "{shown}");
    assert!(bytes("weight_bytes") > bytes("expert_bytes"), "{shown}");
    let page = cluster.millctl(&["nodes", "show", "decode-1"]).await.stdout;
    assert!(["data-parallel rank 0 of 2", "WEIGHTS MIB", "decode-1:dp1"].iter().all(|words| page.contains(words)), "{page}");

    let row = golden(DEEPSEEK).into_iter().max_by_key(|row| row.prompt_ids.len()).unwrap();
    let ask =
        async || http::send(cluster.http, "POST", "/v1/completions", body(&cluster.model, &row).to_string()).await.unwrap().ok();
    let first = rank_of(&ask().await);
    let blocks = row.prompt_ids.len() as u64 / 16;
    cluster.until(&format!("nodes show {first}"), |node| node["blocks"]["cached"].as_u64() >= Some(blocks)).await;
    let again = ask().await;
    assert!(rank_of(&again) == first && cached(&again) > 0, "{again}");
    eventually("the imbalance is measured", WAIT_MAX, async || {
        ask().await;
        let percent = http::metric(cluster.http, "millrace_node_expert_imbalance_percent", "decode-1:dp1").await?;
        if (100.0..=200.0).contains(&percent) { Ok(()) } else { Err(percent.to_string()) }
    })
    .await;

    let pids = [cluster.pid("decode-1", None).await, cluster.pid("decode-1:dp1", None).await];
    eventually("an idle group sleeps", WAIT_MAX, async || {
        let before = pids.map(engine_sleeps);
        cluster.ctl("nodes list").await;
        if pids.map(engine_sleeps) == before { Ok(()) } else { Err(format!("{before:?}")) }
    })
    .await;
    cluster.ctl("nodes cordon decode-1:dp1").await;
    assert_eq!(cluster.ctl("nodes show decode-1").await["state"], "cordoned");
}

#[tokio::test(flavor = "multi_thread")]
async fn adapters_work_unless_they_change_routed_experts_and_other_sizes_are_refused() {
    let mut fleet = fleet(&[DEEPSEEK], &[IN_TURN]).await;
    let adapter = |name: &str| format!("--lora-modules=own={}", path("lora").join(name).display());
    let experts = adapter("tiny-deepseek-v3.all-linear");
    for (model, flags, words) in [
        (DEEPSEEK, &[DP2][..], "needs --enable-expert-parallel"),
        (DEEPSEEK, &[DP2, EP, PP2][..], "--pipeline-parallel-size"),
        (DEEPSEEK, &["--data-parallel-size=64", EP][..], "experts"),
        (DEEPSEEK, &[DP2, EP, &experts][..], "routed experts"),
        (MODEL, &[DP2, EP][..], "dense"),
    ] {
        start(&mut fleet, "decode-odd", model, flags);
        fleet.exit("decode-odd").await.assert_refused(&[words]);
    }
    start(&mut fleet, "decode-1", DEEPSEEK, &[DP2, EP, &adapter(DEEPSEEK)]);
    fleet.usable(1, DEEPSEEK, 2).await;
    let reference = std::fs::read(path("lora").join(DEEPSEEK).join("golden.json")).unwrap();
    let (reference, plain): (Value, _) = (serde_json::from_slice(&reference).unwrap(), golden(DEEPSEEK));
    let logits: Vec<f64> = serde_json::from_value(reference["logits_first"].clone()).unwrap();
    let best = logits.iter().copied().fold(f64::MIN, f64::max);
    let expected = -logits.iter().map(|logit| (logit - best).exp()).sum::<f64>().ln();
    let adapted = json!({"model": "own", "prompt": reference["prompt_ids"], "temperature": 0, "max_tokens": 1, "logprobs": 1});
    let (first, second, _) = tokio::join!(complete(&fleet, &adapted), complete(&fleet, &adapted), ask(&fleet, DEEPSEEK, &plain[1]));
    for answer in [first, second] {
        let logprob = answer["choices"][0]["logprobs"]["token_logprobs"][0].as_f64().unwrap();
        assert!((logprob - expected).abs() < 1e-3, "{expected}: {answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_spans_hosts_and_a_signal_to_one_drains_all() {
    let (mut fleet, leader) = (fleet(&[DEEPSEEK], &[IN_TURN]).await, free_address());
    start(&mut fleet, "decode-1", DEEPSEEK, &words(&host(leader, 0, &[DP4, EP])));
    let follower = follow(&mut fleet, "decode-1", DEEPSEEK, &host(leader, 1, &[DP4, EP, "--name=decode-1"]));
    fleet.usable(1, DEEPSEEK, 4).await;
    alone_and_uneven(&fleet, DEEPSEEK).await;
    assert!(process::signal("TERM", fleet.pid(&follower)));
    for name in [follower.as_str(), "decode-1"] {
        let ended = fleet.exit(name).await;
        assert_eq!(ended.code, Some(0), "{name}: {}", ended.stderr);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and iproute2: make test-namespaces"]
async fn a_data_parallel_rank_runs_in_another_network_namespace_until_the_network_fails() {
    let Some(other) = in_namespaces("a_data_parallel_rank_runs_in") else { return };
    let (mut fleet, leader) = (Fleet::at(1, [192, 0, 2, 1].into()).await, "192.0.2.1:29501".parse().unwrap());
    fleet.coordinator(1, &[&format!("--serve={DEEPSEEK}={}", path(DEEPSEEK).display())]).await;
    start(&mut fleet, "prefill-1", DEEPSEEK, &["--listen=192.0.2.1:0"]);
    let flags = |index: usize| {
        host(leader, index, &[DP2, EP, "--rank-timeout=2", "--name=decode-1", &format!("--listen=192.0.2.{}:0", index + 1)])
    };
    start(&mut fleet, "decode-1", DEEPSEEK, &words(&flags(0)));
    fleet.launcher = ["ip", "netns", "exec", &other].map(String::from).into();
    let follower = follow(&mut fleet, "decode-1", DEEPSEEK, &flags(1));
    fleet.usable(1, DEEPSEEK, 3).await;
    eventually("the other namespace decodes", WAIT_MAX, async || {
        let ranks: Vec<String> = alone_and_uneven(&fleet, DEEPSEEK).await.iter().map(rank_of).collect();
        if ranks.contains(&"decode-1:dp1".into()) { Ok(()) } else { Err(format!("{ranks:?}")) }
    })
    .await;
    ip("link set ranks down");
    fleet.exit("decode-1").await.assert_refused(&["--node-rank 1", "silent"]);
    fleet.exit(&follower).await.assert_refused(&["the leader", "silent"]);
}
