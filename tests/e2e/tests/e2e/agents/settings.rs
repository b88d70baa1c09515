//! `millctl agent-config` follows the running server. `make test-agents` gives its output to the real agents.

use millrace_e2e::cluster::{Cluster, Plan};
use serde_json::{Value, json};

#[tokio::test(flavor = "multi_thread")]
async fn the_settings_have_the_servers_address_and_limits_but_no_key() {
    let cluster = Cluster::start(Plan { coordinators: 1, prefill: 0, decode: 1, ..Plan::checksum(0) }).await;
    cluster.ctl("config set request.tokens_max=200").await;
    let key = cluster.tenant("guest --output-tokens-max 30").await;
    let printed = cluster.millctl(&["agent-config", "opencode", "--api-key", &key]).await;
    assert!(printed.stderr.contains("warning: agents need at least"), "{}", printed.stderr);
    let settings: Value = serde_json::from_str(&printed.stdout).unwrap();
    let provider = &settings["provider"]["millrace"];
    assert_eq!(provider["options"]["baseURL"], format!("http://{}/v1", cluster.http));
    assert_eq!(provider["models"][&cluster.model], json!({"limit": {"context": 200, "output": 30}}));

    let all = cluster.millctl(&["agent-config", "--api-key", &key]).await.stdout;
    assert_eq!(all.matches(&format!("http://{}", cluster.http)).count(), 4);
    assert!(all.contains("model_context_window = 200\n") && !all.contains(&key), "{all}");
    assert!(all.contains(r#""QWEN_STREAM_MAX_LIFETIME_MS": "0""#), "{all}");

    let unknown = cluster.millctl(&["agent-config", "codex", "--model", "other", "--api-key", &key]).await;
    assert_eq!((unknown.code, unknown.stdout.as_str()), (Some(5), ""));
    assert!(unknown.stderr.contains(&format!("it serves `{}`", cluster.model)), "{}", unknown.stderr);
}
