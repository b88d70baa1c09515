//! Sampling and prompt fields give vLLM's answers, aggregated and disaggregated; log probabilities are those of transformers.

use millrace_e2e::cluster::{Cluster, Plan};
use millrace_e2e::golden::{Row, rows};
use millrace_e2e::{http, real_model, repository};
use serde_json::{Value, json};

use super::{CHAT, COMPLETIONS, events, formats, post, published_model, with};

const LOGPROB_ERROR_MAX: f64 = 2e-3;

async fn cases(cluster: &Cluster) {
    let text = std::fs::read_to_string(repository().join("tests/data/api-cases.jsonl")).unwrap().replace("$MODEL", &cluster.model);
    let mut wrong = Vec::new();
    for case in text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()) {
        let body = case["prefix"].as_str().unwrap_or_default().to_owned() + &case["body"].to_string();
        let reply = http::send(cluster.http, "POST", case["path"].as_str().unwrap(), body).await.unwrap();
        let answer = if case["body"]["stream"] == true { events(&reply.text).into() } else { reply.json() };
        let at = |path: &str| answer.pointer(&format!("/{}", path.replace('.', "/"))).cloned().unwrap_or_default();
        let expected = |kind: &str| case["expect"][kind].as_object().cloned().unwrap_or_default();
        let equal = expected("equals").iter().all(|(path, value)| at(path) == *value);
        let contained = expected("contains")
            .iter()
            .all(|(path, part)| at(path).as_str().is_some_and(|text| text.contains(part.as_str().unwrap())));
        if !(reply.status == 200 && equal && contained) {
            wrong.push(format!("{}: {} {}", case["name"], reply.status, reply.text));
        }
    }
    assert_eq!(text.lines().count(), 30);
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Samples differ, the first is the one that `n: 1` gives, and only the first computes the prompt.
async fn samples_share_one_prefill(cluster: &Cluster) {
    let prompt = "The wheel of the old mill turns slowly. ".repeat(12);
    let body =
        json!({"prompt": prompt, "max_tokens": 8, "temperature": 1.5, "seed": 3, "ignore_eos": true, "millrace_timings": true});
    let four = post(cluster, COMPLETIONS, &with(&body, json!({"n": 4}))).await.ok();
    let texts: std::collections::BTreeSet<_> = (0..4).map(|n| four["choices"][n]["text"].as_str().unwrap()).collect();
    let tokens = four["usage"]["prompt_tokens"].as_u64().unwrap();
    assert_eq!((texts.len(), &four["usage"]["completion_tokens"]), (4, &json!(32)));
    assert_eq!(four["usage"]["prompt_tokens_details"]["cached_tokens"], 0);
    assert_eq!(
        four["millrace"]["prefill"]["cached_tokens"],
        (tokens - 1) / 16 * 16,
        "the last sample found the first one's blocks"
    );
    let one = post(cluster, COMPLETIONS, &body).await.ok();
    assert_eq!((&one["choices"][0]["text"], &one["usage"]["prompt_tokens"]), (&four["choices"][0]["text"], &json!(tokens)));
}

/// A request whose own options allow no token gets a 400, however often it comes, and no node is blamed.
async fn contradictions_are_the_clients_fault(cluster: &Cluster) {
    let messages = json!([{"role": "user", "content": "Hi"}]);
    let body = json!({"messages": messages, "structured_outputs": {"choice": ["yes"]}, "allowed_token_ids": [49]});
    let before = millrace_e2e::cluster::lives(&cluster.rests().await);
    for _ in 0..40 {
        let reply = post(cluster, CHAT, &body).await;
        assert!(reply.status == 400 && reply.text.contains("allow no next token"), "{}", reply.text);
    }
    assert_eq!(millrace_e2e::cluster::lives(&cluster.rests().await), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn fields_give_vllms_answers_disaggregated() {
    let cluster = Cluster::start(Plan { coordinators: 1, decode: 1, route: "split", ..Plan::of(published_model()) }).await;
    cases(&cluster).await;
    samples_share_one_prefill(&cluster).await;
    contradictions_are_the_clients_fault(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fields_give_vllms_answers_aggregated_and_each_api_has_its_format() {
    let env = vec![("MILLRACE_CORS_ORIGINS".into(), formats::ORIGIN.into())];
    let cluster = Cluster::start(Plan { coordinators: 1, prefill: 1, route: "whole", env, ..Plan::of(published_model()) }).await;
    cases(&cluster).await;
    samples_share_one_prefill(&cluster).await;
    formats::all(&cluster).await;
}

/// Holds the positions from `skip` on against the reference's five likeliest tokens. The fifth may be a near tie with the sixth.
fn check_logprobs(row: &Row, logprobs: &Value, skip: usize) {
    for (position, (token, top)) in row.output_ids.iter().zip(&row.top5).enumerate() {
        if logprobs["tokens"][skip + position] != format!("token_id:{token}") {
            return assert!(row.near_tie(position), "{}: token {position}", row.name);
        }
        for (token, want) in &top[..4] {
            let got = logprobs["top_logprobs"][skip + position][format!("token_id:{token}")].as_f64();
            assert!(
                got.is_some_and(|got| (got - want).abs() < LOGPROB_ERROR_MAX),
                "{} at {position}: {got:?}, not {want}",
                row.name
            );
        }
        assert!((logprobs["token_logprobs"][skip + position].as_f64().unwrap() - top[0].1).abs() < LOGPROB_ERROR_MAX);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn logprobs_of_output_and_of_cached_prompts_are_the_references() {
    let cluster = Cluster::start(Plan { coordinators: 1, prefill: 1, decode: 1, route: "split", ..Plan::of(real_model()) }).await;
    let rows: Vec<Row> = rows().into_iter().filter(|row| row.prompt_ids.len() < 400).collect();
    assert!(rows.len() > 10);
    let check = async |row: &Row| {
        let body = json!({"temperature": 0, "logprobs": 5, "return_tokens_as_token_ids": true});
        let sampled = with(&body, json!({"prompt": row.prompt_ids, "max_tokens": row.output_ids.len()}));
        check_logprobs(row, &post(&cluster, COMPLETIONS, &sampled).await.ok()["choices"][0]["logprobs"], 0);
        let prompt = [row.prompt_ids.as_slice(), &row.output_ids].concat();
        let scored = post(&cluster, COMPLETIONS, &with(&body, json!({"prompt": prompt, "max_tokens": 0, "echo": true}))).await.ok();
        let logprobs = &scored["choices"][0]["logprobs"];
        assert_eq!((logprobs["tokens"].as_array().unwrap().len(), &logprobs["token_logprobs"][0]), (prompt.len(), &Value::Null));
        check_logprobs(row, logprobs, row.prompt_ids.len());
    };
    futures_util::future::join_all(rows.iter().map(check)).await;
}
