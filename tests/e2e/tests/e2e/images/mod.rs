//! Images through whole clusters, in f32: transformers' prompts and answers across a KV transfer, from the cache and after failures.

mod input;
mod memory;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use futures_util::future::join_all;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::{http, in_slice, process, repository, turns};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::e2e::fleet::Fleet;

const FAMILIES: [&str; 4] = ["idefics3", "gemma3", "qwen3_vl", "qwen3_5"];
const CHAT: &str = "/v1/chat/completions";

/// A chat, as turns of texts and picture names, and what transformers makes of it.
#[derive(Deserialize)]
struct Golden {
    chat: Vec<Vec<String>>,
    do_image_splitting: Option<bool>,
    prompt_ids: Vec<u32>,
    output_ids: Vec<u32>,
    logprobs: Vec<f64>,
}

fn data(name: &str) -> PathBuf {
    repository().join("tests/data/vision").join(name)
}

fn goldens(folder: &Path) -> Vec<Golden> {
    std::fs::read_to_string(folder.join("golden.jsonl")).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn data_url(file: &[u8]) -> String {
    format!("data:image/png;base64,{}", BASE64.encode(file))
}

fn image_part(url: &str) -> Value {
    json!({"type": "image_url", "image_url": {"url": url}})
}

impl Golden {
    fn body(&self, model: &str, pictures: &Path) -> Value {
        let part = |part: &String| match std::fs::read(pictures.join(part)) {
            Ok(file) => image_part(&data_url(&file)),
            Err(_) => json!({"type": "text", "text": part}),
        };
        let turns = self.chat.iter().zip(["user", "assistant"].iter().cycle());
        let messages: Value =
            turns.map(|(turn, role)| json!({"role": role, "content": turn.iter().map(part).collect::<Value>()})).collect();
        json!({"model": model, "messages": messages, "temperature": 0, "max_tokens": self.output_ids.len(), "ignore_eos": true,
            "return_token_ids": true, "logprobs": true, "millrace_timings": true,
            "mm_processor_kwargs": {"do_image_splitting": self.do_image_splitting}})
    }

    /// Returns the prompt's cached tokens. Resizing and JPEG decoding differ from Pillow's by a level in some pixels.
    async fn check(&self, at: SocketAddr, body: Value, tolerance: f64) -> u64 {
        let (what, answer) = ((&body["model"], &self.chat), http::send(at, "POST", CHAT, body.to_string()).await.unwrap().ok());
        assert_eq!(answer["prompt_token_ids"], json!(self.prompt_ids), "{what:?}");
        assert_eq!(answer["choices"][0]["token_ids"], json!(self.output_ids), "{what:?}");
        for (got, want) in answer["choices"][0]["logprobs"]["content"].as_array().unwrap().iter().zip(&self.logprobs) {
            assert!((got["logprob"].as_f64().unwrap() - want).abs() < tolerance, "{what:?}: {got} for {want}");
        }
        assert!(answer["millrace"]["handover"]["bytes"].as_u64() > Some(0), "{what:?}: no KV transfer: {answer}");
        answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap()
    }
}

async fn fleet(families: &[&str], flags: &[&str]) -> Fleet {
    Fleet::serving(families.iter().map(|family| (*family, data(family))), flags).await
}

/// Starts `prefill-FAMILY` with `flags`, and `decode-FAMILY` with `decode_flags`.
fn start_nodes(fleet: &mut Fleet, family: &str, [flags, decode_flags]: [&[&str]; 2]) {
    for (role, flags) in [("prefill", flags), ("decode", decode_flags)] {
        fleet.node(&format!("{role}-{family}"), (family, data(family).to_str().unwrap()), flags);
    }
}

fn images_encoded(fleet: &Fleet, node: &str) -> usize {
    std::fs::read_to_string(fleet.bed.path(&format!("{node}.log"))).unwrap().matches("image encoded").count()
}

/// The second chat has the first one's picture with another question, and the third another picture of the same size.
async fn check(fleet: &Fleet, family: &str) {
    let rows = goldens(&data(family));
    let ask = async |row: &Golden| row.check(fleet.proxy, row.body(family, &data("pictures")), 0.02).await;
    let cold = [ask(&rows[0]).await, ask(&rows[1]).await, ask(&rows[2]).await];
    assert!(cold[0] == 0 && cold[1] >= 48 && cold[2] == 0, "{family}: cached tokens {cold:?}");
    for _ in 0..2 {
        join_all(rows.iter().map(ask)).await;
    }
    let encoded = ["prefill", "decode"].map(|role| images_encoded(fleet, &format!("{role}-{family}")));
    assert_eq!(encoded, [5, 0], "{family}: each picture is encoded once, by the node that prefills");
}

async fn check_all(families: &[&str], flags: [&[&str]; 2]) {
    let _turn = turns::busy().await;
    let mut fleet = fleet(families, &[]).await;
    families.iter().for_each(|family| start_nodes(&mut fleet, family, flags));
    for family in families {
        fleet.usable(1, family, 2).await;
    }
    join_all(families.iter().map(|family| check(&fleet, family))).await;
}

/// Chunks of 16 tokens end inside images.
#[tokio::test(flavor = "multi_thread")]
async fn the_cuda_backend_gives_them_in_small_chunks() {
    check_all(&FAMILIES, [&["--libtorch-decoder", "--max-num-batched-tokens=16"], &["--libtorch-decoder"]]).await;
}

/// With four stages, each level of DeepStack is added on another rank.
#[tokio::test(flavor = "multi_thread")]
async fn ranks_give_them() {
    check_all(&["gemma3", "qwen3_vl"], [&["--tensor-parallel-size=2"], &["--pipeline-parallel-size=2"]]).await;
    check_all(&["qwen3_vl"], [&["--pipeline-parallel-size=4"], &["--tensor-parallel-size=2"]]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_keep_their_ids_when_the_decode_node_is_killed() {
    for family in FAMILIES {
        let cluster =
            Cluster::start(Plan { coordinators: 1, prefill: 1, decode: 1, route: "split", ..Plan::of(data(family)) }).await;
        // A tenant's images are encoded one after the other, so of several answers only the last would surely be unfinished.
        let rows = &goldens(&data(family))[4..];
        let body = |row: &Golden| {
            let mut body = row.body(&cluster.model, &data("pictures"));
            (body["max_tokens"], body["stream"], body["logprobs"]) = (400.into(), true.into(), false.into());
            body
        };
        let asked = Asked::undisturbed(cluster.http, CHAT, rows.iter().map(body).collect()).await;
        rows.iter().zip(&asked.answers).for_each(|(row, answer)| assert_eq!(answer.ids[..16], row.output_ids, "{family}"));
        crate::e2e::migration::kill_a_decode_node(&cluster, &asked, 3).await;
    }
}

/// This family's positions depend on the image, so the target needs more than the KV.
#[tokio::test(flavor = "multi_thread")]
async fn an_answer_about_an_image_moves_live() {
    let cluster = crate::e2e::migration::start(Plan::of(data("qwen3_vl")), &["--batch-invariant", "--speculative-tokens=0"]).await;
    let mut body = goldens(&data("qwen3_vl"))[4].body(&cluster.model, &data("pictures"));
    (body["max_tokens"], body["stream"], body["logprobs"]) = (200.into(), true.into(), false.into());
    body["millrace_timings"] = true.into();
    crate::e2e::migration::assert_moves_live(&cluster, CHAT, vec![body]).await;
}

/// The next gateway has the files from the proxy's copy of the body, and gives them to a node that has never seen them.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_survives_its_gateway_and_both_its_nodes() {
    let (mut fleet, family) = (Fleet::new(3).await, "qwen3_vl");
    let model = data(family).display().to_string();
    for id in 1..=3 {
        fleet.coordinator(id, &[&format!("--serve={family}={model}")]).await;
    }
    for node in ["prefill-1", "prefill-2", "decode-1"] {
        fleet.node(node, (family, &model), &["--batch-invariant"]);
    }
    for id in 1..=3 {
        fleet.usable(id, family, 3).await;
    }
    let mut body = goldens(&data(family))[4].body(family, &data("pictures"));
    (body["max_tokens"], body["stream"], body["logprobs"]) = (1000.into(), true.into(), false.into());
    let asked = Asked::undisturbed(fleet.proxy, CHAT, vec![body]).await;
    let before = ["prefill-1", "prefill-2"].map(|node| (node, images_encoded(&fleet, node)));
    let (ready, running) = asked.start(0, "disturbed", 3);
    ready.await.unwrap();
    // The answer stands still, so that it is unfinished when both are gone.
    assert!(process::signal("STOP", fleet.pid("decode-1")));
    let used = before.iter().position(|(node, count)| images_encoded(&fleet, node) > *count).unwrap();
    fleet.stop(before[used].0, "KILL").await;
    fleet.stop("coordinator-1", "KILL").await;
    fleet.stop("decode-1", "KILL").await;
    asked.same("after the failover", vec![running]).await;
    let (other, count) = before[1 - used];
    assert_eq!(images_encoded(&fleet, other), count + 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn smolvlm_answers_as_in_transformers() {
    let model = PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache/millrace/models/smolvlm-256m-instruct");
    assert!(model.exists(), "{} is not there; `make setup-test` fetches it", model.display());
    let cluster = Cluster::start(Plan { coordinators: 1, prefill: 1, decode: 1, route: "split", ..Plan::of(model) }).await;
    let folder = repository().join("tests/data/smolvlm");
    // The row of 17 tiles takes as long as all others, so one slice in four has it.
    for row in goldens(&folder).iter().filter(|row| row.prompt_ids.len() < 1000 || in_slice(3, 4)) {
        row.check(cluster.http, row.body(&cluster.model, &folder), 0.02).await;
        let cached = row.check(cluster.http, row.body(&cluster.model, &folder), 0.02).await;
        assert_eq!(cached as usize, (row.prompt_ids.len() - 1) / 16 * 16);
    }
}

mod quick {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn every_tower_gives_the_reference_ids_and_encodes_each_image_once() {
        check_all(&FAMILIES, [&[], &[]]).await;
    }
}
