//! A stop waits for slow storage until the shutdown timeout, and says what it leaves.

use super::rig::{build_shim, history};
use super::*;

/// One run of 128 blocks and 25 MB, which the disk here writes in 12 s.
const RUN_TOKENS: usize = 128 * 256;

async fn with_slow_disk(scratch: &Path, variables: &[(&str, &str)]) -> Cluster {
    let shim = build_shim("bad_disk", scratch);
    let slow = [("LD_PRELOAD", shim.to_str().unwrap()), ("TEST_WRITE_BYTES_PER_S", "2100000")];
    let env = slow.iter().chain(variables).map(|(name, value)| (name.to_string(), value.to_string())).collect();
    let plan = Plan { prefill: 0, env, checksum_us: Some(50), ..plan(1024, "auto") };
    let flags = "--kv-disk-size 1GiB --kv-write-delay 600 --block-size 256 --step-tokens 8192 --prompt-step-ms 0 \
                 --hf-overrides {\"max_position_embeddings\":65536}";
    Cluster::start_with(plan, &flags.split_whitespace().collect::<Vec<_>>()).await
}

fn node_log(cluster: &Cluster) -> String {
    fs::read_to_string(cluster.dir().join("logs/decode-1.log")).unwrap()
}

/// The write takes longer than a tier may be silent, and longer than a coordinator has to stop.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_disk_stays_up_and_gets_the_default_timeout() {
    let scratch = tempfile::tempdir().unwrap();
    let mut cluster = with_slow_disk(scratch.path(), &[]).await;
    let tokens = history(1, RUN_TOKENS);
    let first = ask(&cluster, &tokens).await;
    cluster.restart().await;
    let log = node_log(&cluster);
    assert!(!log.contains("KV storage is down") && !log.contains("unwritten KV blocks"), "{log}");
    assert!(!cluster.log_tail().contains("is killed"));
    let again = ask(&cluster, &tokens).await;
    assert_eq!((hits(&again, "disk"), again.ids), (RUN_TOKENS as u64, first.ids));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_timeout_is_too_short_says_what_it_leaves() {
    let scratch = tempfile::tempdir().unwrap();
    let variables = [("MILLRACE_SHUTDOWN_TIMEOUT", "1"), ("TEST_WRITE_BYTES_PER_S", "500000")];
    let mut cluster = with_slow_disk(scratch.path(), &variables).await;
    let command_line = fs::read_to_string(format!("/proc/{}/cmdline", cluster.pid("decode-1", None).await)).unwrap();
    assert!(command_line.contains("--shutdown-timeout=1\0"), "millctl reads the timeout from there: {command_line}");
    ask(&cluster, &history(1, RUN_TOKENS)).await;
    cluster.restart().await;
    let log = node_log(&cluster);
    let warning = log.lines().find(|line| line.contains("unwritten KV blocks; raise --shutdown-timeout")).expect(&log);
    let number = |key| millrace_e2e::parts::word(warning, key).unwrap().parse::<u64>().unwrap();
    let on_disk = cluster.until("cache stat", |stat| stat["nodes"][0]["disk"]["up"] == true).await["nodes"][0]["disk"].take();
    assert!(warning.contains("WARN") && warning.contains("tier=\"disk\""), "{warning}");
    assert_eq!(number(" blocks=") + on_disk["blocks"].as_u64().unwrap(), 128, "{warning}");
    // 192 KiB of KV, and a header.
    assert_eq!(number(" bytes="), number(" blocks=") * (196 << 10), "{warning}");
}
