//! `--data-connections`, from `millctl local up` to the nodes.

use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{http, prompt, tiny_model};
use serde_json::json;

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn kv_crosses_several_data_connections_unchanged() {
        let plan = |route| Plan { coordinators: 1, prefill: 1, decode: 1, route, ..Plan::of(tiny_model()) };
        let whole = Cluster::start(plan("whole")).await;
        let body = |n| {
            json!({"model": whole.model, "prompt": prompt(n, 150), "temperature": 0, "max_tokens": 8, "ignore_eos": true,
            "millrace_timings": true, "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true}})
        };
        let mut asked = Asked::undisturbed(whole.http, "/v1/completions", (0..3).map(body).collect()).await;
        drop(whole);

        let cluster = Cluster::start_with(plan("split"), &["--data-connections", "3"]).await;
        asked.at = cluster.http;
        asked.same("split", (0..3).map(|n| asked.start(n, "split", 0).1).collect()).await;
        assert!(http::metric(cluster.http, "millrace_kv_moved_bytes", "").await.unwrap() > 0.0);
        let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.pid("prefill-1", None).await)).unwrap();
        let names = threads.filter_map(|thread| std::fs::read_to_string(thread.unwrap().path().join("comm")).ok());
        assert_eq!(names.filter(|name| name.starts_with("lane-")).count(), 3);

        for count in ["0", "33", "many"] {
            let refused = cluster.millctl(&["local", "up", "--model", "unused", "--data-connections", count]).await;
            assert!(refused.stderr.contains("expected 1 to 32 data connections"), "{refused:?}");
        }
    }
}
