//! Speculative decoding in a cluster: the answers are those of a cluster without it, also when the decode node is killed.

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{http, tiny_model};
use serde_json::json;

use crate::e2e::migration::kill_a_decode_node;

#[tokio::test(flavor = "multi_thread")]
async fn answers_are_those_of_plain_decoding_across_a_migration() {
    let plan = || Plan { coordinators: 1, prefill: 1, decode: 2, route: "split", ..Plan::of(tiny_model()) };
    let plain = Cluster::start_with(plan(), &["--speculative-tokens", "0"]).await;
    let body = |(temperature, penalty): (f32, f32)| {
        json!({"model": plain.model, "prompt": [5, 9, 14, 5, 9], "temperature": temperature, "top_k": 3, "seed": 4, "max_tokens": 200,
            "frequency_penalty": penalty, "ignore_eos": true, "return_token_ids": true, "stream": true,
            "millrace_timings": true, "stream_options": {"include_usage": true}})
    };
    let mut asked = Asked::undisturbed(plain.http, "/v1/completions", [(0.0, 0.0), (0.5, 0.0), (0.5, 0.01)].map(body).into()).await;
    let speculated = |cluster: &Cluster| {
        let log = |node| std::fs::read_to_string(cluster.dir().join(format!("logs/decode-{node}.log"))).unwrap();
        [1, 2].map(log).concat().contains("speculative decoding")
    };
    assert!(!speculated(&plain));
    drop(plain);

    let cluster = Cluster::start_with(plan(), &["--draft-model", tiny_model().to_str().unwrap()]).await;
    asked.at = cluster.http;
    kill_a_decode_node(&cluster, &asked, 10).await;
    assert!(speculated(&cluster), "no draft was verified");
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_timings_and_metrics_count_drafts_across_a_transfer_and_a_migration() {
    let env = vec![("MILLRACE_CHECKSUM_ACCEPTANCE".into(), "1".into())];
    let plan = Plan { coordinators: 1, prefill: 1, decode: 2, route: "split", env, ..Plan::checksum(3_000) };
    let config = ["--speculative-config.method", "deepseek_mtp", "--speculative-config.num_speculative_tokens", "2"];
    let cluster = Cluster::start_with(plan, &config).await;
    let body = json!({"model": cluster.model, "prompt": [5, 9, 14], "max_tokens": 200, "ignore_eos": true, "return_token_ids": true,
        "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true}});
    let asked = Asked::undisturbed(cluster.http, "/v1/completions", vec![body]).await;
    let counts = |timings: &serde_json::Value| ["draft_tokens", "accepted_draft_tokens"].map(|key| timings[key].as_u64().unwrap());
    // The first token of each node has no draft, and 66 steps give three each.
    assert_eq!(counts(&asked.answers[0].timings), [132, 132]);
    for (name, label, count) in [
        ("drafts_total", "", 66.0),
        ("draft_tokens_total", "", 132.0),
        ("accepted_tokens_total", "", 132.0),
        ("accepted_tokens_per_pos_total", "position=\"1\"", 66.0),
    ] {
        assert_eq!(http::metric(cluster.http, &format!("vllm:spec_decode_num_{name}"), label).await, Ok(count), "{name}");
    }
    let timings = &kill_a_decode_node(&cluster, &asked, 30).await[0].timings;
    let [drafted, accepted] = counts(timings);
    assert!(drafted == accepted && (128..=132).contains(&drafted), "{timings}");
}
