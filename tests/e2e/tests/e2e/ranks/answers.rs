//! A model gives the reference's ids however it is split, and its KV does not depend on the split.

use millrace_checkpoint::Checkpoint;
use millrace_e2e::turns;
use millrace_types::layout::KvDtype;

use super::*;
use crate::e2e::families;

/// Models whose nodes run at the same time.
const MODELS_AT_ONCE: usize = 2;

/// A model, and the flags of its prefill node and of its decode node.
type Case<'a> = (&'a str, [&'a [&'a str]; 2]);

async fn check_all(cases: &[Case<'_>]) {
    let _turn = turns::busy().await;
    let mut fleet = fleet(&cases.iter().map(|(model, _)| *model).collect::<Vec<_>>(), &[]).await;
    let nodes = |model: &str| ["prefill", "decode"].map(|role| format!("{role}-{model}"));
    for group in cases.chunks(MODELS_AT_ONCE) {
        for (model, flags) in group {
            nodes(model).iter().zip(flags).for_each(|(node, flags)| start(&mut fleet, node, model, flags));
        }
        for (model, _) in group {
            fleet.usable(1, model, 2).await;
        }
        join_all(group.iter().map(|(model, _)| check(&fleet, model))).await;
        for node in group.iter().flat_map(|(model, _)| nodes(model)) {
            fleet.stop(&node, "KILL").await;
        }
    }
}

/// Prefill runs on 2 ranks, or on 3 for a model with 3 heads, and decode on 4 where they divide the model.
#[tokio::test(flavor = "multi_thread")]
async fn families_give_the_reference_ids_on_two_ranks_and_on_four() {
    let models = crate::tiny::sample();
    let case = |path| {
        let sizes = Checkpoint::open(path).unwrap().spec().tensor_sizes(false);
        let prefill: &[&str] = if sizes.contains(&2) { &[TP2] } else { &[TP3] };
        let decode: &[&str] = if sizes.contains(&4) { &[TP4] } else { prefill };
        (families::name(path), [prefill, decode])
    };
    let cases: Vec<Case> = models.iter().map(PathBuf::as_path).map(case).collect();
    assert!(cases.iter().filter(|(_, [_, decode])| *decode == [TP4]).count() >= cases.len() / 5, "{cases:?}");
    check_all(&cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kv_moves_between_stages_experts_backends_and_a_single_rank() {
    check_all(&[
        (MODEL, [&[TP2], &[]]),
        ("tiny-qwen3-moe", [&[TP2, EP], &[PP2, DEVICE_POOL]]),
        ("tiny-deepseek-v3", [&[PP2], &[TP2, EP, DEVICE_POOL]]),
        ("tiny-qwen3-5", [&[TP2, DEVICE_POOL], &[PP2]]),
        ("tiny-nemotron-h", [&[TP2, EP], &[PP2, DEVICE_POOL]]),
        ("tiny-lfm2-moe", [&[TP2, EP, DEVICE_POOL], &[PP2]]),
        ("tiny-phi3-longrope", [&[PP2], &[TP3, PP2]]),
        ("tiny-gemma3", [&[], &[PP2]]),
    ])
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gemma4_moves_its_kv_between_stages_experts_and_backends() {
    check_all(&[
        ("tiny-gemma4-edge", [&[TP2, PP2], &[PP2, DEVICE_POOL]]),
        ("tiny-gemma4-moe-multimodal", [&[PP2], &[TP2, EP, DEVICE_POOL]]),
    ])
    .await;
}

/// A stage may have only recurrent layers, and ranks divide the n-gram table and its state.
#[tokio::test(flavor = "multi_thread")]
async fn sparse_attention_beside_recurrent_layers_moves_its_kv_between_stages_experts_and_backends() {
    check_all(&[
        ("tiny-qwen4-moe-multimodal", [&[PP2], &[TP2, EP, DEVICE_POOL]]),
        ("tiny-glm5-next", [&[TP2, EP], &[PP2, DEVICE_POOL]]),
    ])
    .await;
}

/// Stages pass on a shared indexer's choice, and all residual streams.
#[tokio::test(flavor = "multi_thread")]
async fn sparse_attention_moves_its_kv_between_stages_experts_and_backends() {
    check_all(&[("tiny-glm-moe-dsa", [&[PP2], &[TP2, EP, DEVICE_POOL]]), ("tiny-deepseek-v4", [&[TP2, PP2], &[PP2, DEVICE_POOL]])])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gemma4_hits_kv_of_unlike_and_shared_layers_on_disk() {
    stored_and_hit("tiny-gemma4-edge").await;
    stored_and_hit("tiny-gemma4-moe-multimodal").await;
}

async fn stored_and_hit(model: &str) {
    let block_tokens = Checkpoint::open(&path(model)).unwrap().kv_layout(KvDtype::F32, 16).block_tokens.into();
    let mut fleet = fleet(&[model], &[]).await;
    let (disk, row) = (fleet.bed.path("disk"), golden(model).into_iter().max_by_key(|row| row.prompt_ids.len()).unwrap());
    for (round, split) in [&[TP2][..], &[][..], &[TP4, DEVICE_POOL][..]].into_iter().enumerate() {
        start(&mut fleet, "decode-1", model, &[split, &["--kv-disk", disk.to_str().unwrap(), "--kv-disk-size=64MiB"][..]].concat());
        fleet.usable(1, model, 1).await;
        let answer = ask(&fleet, model, &row).await;
        assert_eq!(
            answer["millrace"]["cache"]["disk_tokens"].as_u64().unwrap_or(0),
            (round.min(1) * row.cacheable(block_tokens)) as u64,
            "{answer}"
        );
        eventually("the disk has the prompt", WAIT_MAX, async || {
            let records = crate::fixtures::records(&disk).len();
            if block_tokens * records >= row.cacheable(block_tokens) { Ok(()) } else { Err(records.to_string()) }
        })
        .await;
        fleet.stop("decode-1", "TERM").await;
        fleet.usable(1, model, 0).await;
    }
}

/// The log probabilities of a prompt, which is scored while it is also answered.
async fn scored(fleet: &Fleet, row: &Row) -> Vec<Value> {
    let mut body = body(MODEL, row);
    (body["prompt_logprobs"], body["cache_salt"]) = (json!(1), json!("scored"));
    let (answer, _) = tokio::join!(complete(fleet, &body), ask(fleet, MODEL, row));
    let positions = answer["choices"][0]["prompt_logprobs"].as_array().unwrap().iter().zip(&row.prompt_ids).skip(1);
    positions.map(|(position, token)| position[token.to_string()]["logprob"].clone()).collect()
}

/// The draft model is the model itself, so its drafts are accepted.
#[tokio::test(flavor = "multi_thread")]
async fn drafts_and_prompt_logprobs_work_on_stages_of_several_ranks() {
    let (mut fleet, draft) = (fleet(&[MODEL], &[]).await, format!("--draft-model={}", path(MODEL).display()));
    let (rows, health) = (golden(MODEL), hosts::free_address());
    let mut scores = Vec::new();
    let probes = format!("--health={health}");
    for flags in [vec![], vec![TP2, PP2, draft.as_str(), probes.as_str()]] {
        start(&mut fleet, "decode-1", MODEL, &flags);
        fleet.usable(1, MODEL, 1).await;
        scores.push(join_all(rows.iter().map(|row| scored(&fleet, row))).await.concat());
        if flags.is_empty() {
            fleet.stop("decode-1", "TERM").await;
            fleet.usable(1, MODEL, 0).await;
        }
    }
    let is_close = |(one, several): (&Value, &Value)| (one.as_f64().unwrap() - several.as_f64().unwrap()).abs() < 1e-3;
    assert!(scores[0].len() > 100 && scores[0].len() == scores[1].len() && scores[0].iter().zip(&scores[1]).all(is_close));
    eventually("drafts are accepted", WAIT_MAX, async || {
        ask(&fleet, MODEL, &rows[0]).await;
        let accepted = http::metric(health, "millrace_node_spec_decode_accepted_tokens_total", "").await?;
        if accepted > 0.0 { Ok(()) } else { Err("none".into()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_the_ranks_and_a_size_that_does_not_fit_is_refused() {
    let mut fleet = fleet(&[MODEL], &[]).await;
    for (flag, words) in
        [("--tensor-parallel-size=7", "--tensor-parallel-size"), ("--pipeline-parallel-size=16", "--pipeline-parallel-size")]
    {
        start(&mut fleet, "decode-odd", MODEL, &[flag]);
        fleet.exit("decode-odd").await.assert_refused(&[words]);
    }
    start(&mut fleet, "decode-1", MODEL, &[TP2]);
    start(&mut fleet, "prefill-1", MODEL, &[]);
    fleet.usable(1, MODEL, 2).await;
    let ranks = json!({"tensor_parallel_size": 2, "pipeline_parallel_size": 1, "expert_parallel": false, "hosts": 1});
    for node in fleet.json("nodes list").await["nodes"].as_array().unwrap() {
        assert_eq!(node["ranks"], if node["name"] == "decode-1" { ranks.clone() } else { Value::Null });
    }
    for (command, words) in [("nodes show decode-1", "2 ranks (tensor parallel 2)"), ("doctor", "decode-1: 2 ranks")] {
        let shown = fleet.millctl(command).await.stdout;
        assert!(shown.contains(words), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_kv_stored_at_one_size_is_hit_at_another() {
    stored_and_hit(MODEL).await;
}
