//! Speculative decoding in a cluster: the answers are those of a cluster without it, also when the decode node is killed.

use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{http, in_tries, process, tiny_model};
use serde_json::json;

#[tokio::test(flavor = "multi_thread")]
async fn answers_are_those_of_plain_decoding_across_a_migration() {
    let plan = || Plan { coordinators: 1, prefill: 1, decode: 2, route: "split", ..Plan::of(tiny_model()) };
    let plain = Cluster::start_with(plan(), &["--speculative-tokens", "0"]).await;
    let body = |(temperature, penalty): (f32, f32)| {
        json!({"model": plain.model, "prompt": [5, 9, 14, 5, 9], "temperature": temperature, "top_k": 3, "seed": 4, "max_tokens": 200,
            "frequency_penalty": penalty, "ignore_eos": true, "return_token_ids": true, "stream": true,
            "stream_options": {"include_usage": true}})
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
    in_tries("a migration", 20, async |number| {
        cluster.rests().await;
        let (victim, salt) = (cluster.pid(["decode-1", "decode-2"][number % 2], None).await, format!("try {number}"));
        let (ready, running): (Vec<_>, Vec<_>) = (0..3).map(|n| asked.start(n, &salt, 10)).unzip();
        drop(join_all(ready).await);
        process::kill(victim).await;
        asked.same(&salt, running).await;
        match http::metric(cluster.http, "millrace_migrations", "").await? > 0.0 {
            true => Ok(()),
            false => Err("no answer migrated".into()),
        }
    })
    .await;
    assert!(speculated(&cluster), "no draft was verified");
}
