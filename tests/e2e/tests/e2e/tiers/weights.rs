//! Stored KV hits only with the `--dtype` and `--weights` that computed it.

use millrace_e2e::launch::Launch;
use millrace_e2e::testbed::Testbed;

use super::*;

/// Starts the cluster in `bed` with these flags, sends one prompt, and stops it. Returns the cached tokens.
async fn cached_with(bed: &Testbed, storage: &[&str], flags: &str) -> u64 {
    cached_of(bed, storage, flags, 1).await
}

/// The same for the prompt with this number.
async fn cached_of(bed: &Testbed, storage: &[&str], flags: &str, number: usize) -> u64 {
    let launch = Launch::new("millctl")
        .words("local up --http 127.0.0.1:0 --coordinators 1 --prefill 0 --decode 1 --threads 1 --kv-blocks 64 --kv-dtype bf16")
        .flag("--model", crate::fixtures::data("tiny-qwen3"))
        .flag("--dir", bed.path("cluster"))
        .args(storage)
        .words(flags)
        .env([("XDG_STATE_HOME", bed.path("state"))]);
    let mut up = bed.start("millctl", launch).unwrap();
    let at = up.ready().await.trim_start_matches("http://").trim_end_matches('/').parse().unwrap();
    // A node uses its storage once it has opened it.
    eventually("the tier is up", WAIT_MAX, async || {
        let stat = Launch::new("millctl").words("cache stat -o json").flag("--dir", bed.path("cluster")).run().await.json();
        let is_up = ["disk", "shared"].iter().any(|tier| stat["nodes"][0][tier]["up"] == true);
        if is_up { Ok(()) } else { Err(stat.to_string()) }
    })
    .await;
    let body = json!({"model": "tiny-qwen3", "prompt": prompt(number, 300), "max_tokens": 1});
    let answer = http::send(at, "POST", "/v1/completions", body.to_string()).await.unwrap().ok();
    up.stop("TERM").await;
    answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_misses_after_a_change_of_the_weights_format() {
    let bed = Testbed::new().await;
    // The file has f32, which bf16 activations round to bf16 with or without `--weights bf16`.
    for (flags, cached) in [("", 0), ("--weights bf16", 288), ("--weights q8_0", 0), ("--weights q8_0", 288), ("--dtype f32", 0)] {
        assert_eq!(cached_with(&bed, &DISK, flags).await, cached, "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_storage_keeps_the_kv_of_each_weights_format_apart() {
    let bed = Testbed::new().await;
    let shared = bed.path("shared");
    for (flags, cached) in [("--weights q8_0", 0), ("", 0), ("--weights q8_0", 288), ("", 288)] {
        assert_eq!(cached_with(&bed, &["--kv-shared", shared.to_str().unwrap()], flags).await, cached, "{flags:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_node_keeps_its_hits_when_another_format_opens_the_storage_of_0_4_0_first() {
    let bed = Testbed::new().await;
    let shared = bed.path("shared");
    let storage = ["--kv-shared", shared.to_str().unwrap()];
    let cached = async |flags, number| cached_of(&bed, &storage, flags, number).await;
    assert_eq!(cached("--dtype f32", 1).await, 0);
    // That release wrote the same records, and no note.
    std::fs::remove_dir_all(shared.join("shared-v1/weights")).unwrap();
    assert_eq!(cached("--weights q8_0", 2).await, 0);
    for _ in 0..2 {
        assert_eq!(cached("--dtype f32", 1).await, 288);
    }
    assert_eq!(cached("--dtype f32", 2).await, 0, "the other format computed this prompt");
}
