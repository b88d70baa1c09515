//! A history that the cluster holds is not computed again. The scripts of `tests/sim` have more cases.

use millrace_e2e::{repository, turns};

use super::rig::{Rig, Setup, history};
use super::*;

const FIRST: &str = "decode-1";

#[tokio::test(flavor = "multi_thread")]
async fn deleting_other_tenants_does_not_end_a_load() {
    let mut rig = Rig::mock().await;
    rig.add(FIRST, "--checksum-engine 0 --kv-blocks 10000 --step-tokens 8192 --prompt-step-ms 0 --kv-disk disk").await;
    let tokens = history(1, 8000);
    rig.ask(&tokens).await;
    // The event loop needs several turns to delete 4,400 blocks.
    for tenant in ["evicted", "deleted"] {
        let key = rig.tenant(tenant).await;
        for number in 2..6 {
            rig.ask_as(key.clone(), &history(number, 17_600)).await;
        }
    }
    rig.stop(FIRST).await;
    // The load takes 5 s, and computing would take 16 s.
    rig.add(FIRST, "--checksum-engine 2000 --kv-blocks 750 --kv-disk disk --kv-read-rate 400KB").await;
    let delete = async {
        rig.until_metric(FIRST, "tier_read_bytes_total", |bytes| bytes > 0).await;
        rig.ctl("cache evict --tenant evicted").await;
        rig.ctl("tenants delete deleted --yes").await;
    };
    let (loaded, ()) = tokio::join!(rig.ask(&tokens), delete);
    assert_eq!(hits(&loaded, "disk"), 8000);
    rig.until("cache stat", |stat| stat["nodes"][0]["disk"]["blocks"] == 500).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_tokens_are_computed_while_a_history_with_windows_or_states_loads() {
    for (model, tier) in [("tiny-gemma3", "disk"), ("tiny-qwen3-5", "shared")] {
        // Only large records are read in slices.
        let mut rig = Rig::new(Setup { model, dtype: "f32", route: "auto", block_size: "256" }).await;
        rig.add(FIRST, &format!("--kv-cache-size 64MiB --kv-{tier} kv --kv-read-rate 2MB")).await;
        let stored = history(1, 4096);
        rig.ask(&stored).await;
        rig.restart(FIRST).await;
        let turn = [stored, prompt(2, 300)].concat();
        let loaded = rig.ask(&turn).await;
        assert_eq!((hits(&loaded, tier), &loaded.ids), (4096, &rig.ask_uncached(&turn).await.ids), "{model}");
        assert_eq!(rig.metric(FIRST, "fetch_overlapped_steps_total", "").await, 1, "{model}");
        assert_eq!(rig.metric(FIRST, "fetch_stopped_steps_total", "").await, 0, "{model}");
    }
}

/// Runs `tests/load/dozen.py`, at an eighth of its size unless every case was asked for.
#[tokio::test]
async fn a_dozen_agents_keep_their_histories() {
    let _turn = turns::alone().await;
    let short = "--scale 8 --time-scale 0.25 --rounds 3 --arms plain throttled+branches+restart";
    let mut dozen = tokio::process::Command::new("python3");
    dozen.current_dir(repository()).args(["-B", "tests/load/dozen.py", "--bin"]).arg(process::binary("millctl").parent().unwrap());
    if !millrace_e2e::full() {
        dozen.args(short.split(' '));
    }
    let output = dozen.kill_on_drop(true).output().await.unwrap();
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{printed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_spreads_more_histories_than_one_successor_holds() {
    const TOKENS: usize = 9600;
    let _turn = turns::alone().await;
    let mut rig = Rig::mock().await;
    let nodes = [FIRST, "decode-2", "decode-3", "decode-4"];
    for node in nodes {
        // Each has three histories and room for one more. It may retain only half of its pool.
        rig.add(node, "--checksum-engine 0 --kv-blocks 2800 --step-tokens 8192").await;
    }
    let histories = Vec::from_iter((0..12).map(|number| history(number, TOKENS)));
    for (node, own) in nodes.into_iter().zip(histories.chunks(3)) {
        rig.steer_to(node).await;
        for tokens in own {
            // A second turn makes it a session.
            rig.ask(&tokens[..TOKENS - 32]).await;
            rig.ask(tokens).await;
        }
    }
    for node in nodes {
        rig.ctl(&format!("nodes uncordon {node}")).await;
        rig.until(&format!("nodes show {node}"), |shown| shown["usable"] == true).await;
    }
    rig.stop(FIRST).await;
    let kept_blocks = (histories.len() * TOKENS / 16) as u64;
    rig.until("cache stat", |stat| stat["blocks"] == kept_blocks).await;
    for tokens in &histories[..3] {
        assert_eq!(cached(&rig.ask(tokens).await), TOKENS as u64);
    }
}
