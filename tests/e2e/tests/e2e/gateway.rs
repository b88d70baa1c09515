//! A gateway is lost and nobody notices: whatever ends it, in the middle of streams and of answers of one piece, a client gets one
//! unbroken answer with the tokens, the text and the usage of an undisturbed one, and no block stays in use.
#![allow(clippy::unwrap_used)]

use millrace_admin::members::Member;
use millrace_admin::status::Status;
use millrace_e2e::asked::Asked;
use millrace_e2e::cluster::{self, Cluster, Plan};
use millrace_e2e::stream::{Answer, End, Event, Events};
use millrace_e2e::{TRIES_MAX, http, in_tries, process, prompt, real_model};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

const COMPLETIONS: &str = "/v1/completions";
const STREAMS: usize = 6;
/// Tokens that each has delivered when its gateway is lost.
const BEFORE: usize = 10;
const TOKENS: usize = 120;
/// Engine time of a token: what is left of an answer when its gateway is looked for takes most of a second.
const TOKEN_US: u64 = 8000;

/// Streams everything, sends `signal` to the gateway that carries most of it, and holds all answers against the undisturbed ones.
async fn disturbed(asked: &Asked, cluster: &Cluster, signal: &str) -> Member {
    let what = format!("SIG{signal} of a gateway");
    let (victim, running) = in_tries(&what, TRIES_MAX, async |number| {
        let (status, salt) = (cluster.rests().await, format!("{what} {number}"));
        let (ready, running): (Vec<_>, Vec<_>) = (0..asked.bodies.len()).map(|n| asked.start(n, &salt, BEFORE)).unzip();
        for ready in ready {
            ready.await.unwrap_or_else(|_| panic!("{what}: a stream ended early"));
        }
        Ok((busiest(&status).await?, running))
    })
    .await;
    assert!(process::signal(signal, victim.pid.unwrap()));
    asked.same(&what, running).await;
    victim
}

/// The replica whose gateway carries most requests. An error when the machine paused, and all were answered before anybody looked.
async fn busiest(status: &Status) -> Result<Member, String> {
    let mut carried = Vec::new();
    for member in &status.members {
        carried.push(http::metric(cluster::gateway(member).unwrap(), "millrace_requests_running", "").await.unwrap() as u64);
    }
    println!("requests that gateways carry: {carried:?}");
    let (most, member) = carried.iter().zip(&status.members).max_by_key(|(running, _)| **running).unwrap();
    if *most > 0 { Ok(member.clone()) } else { Err("all were faster".into()) }
}

/// Waits until another process has the replica's place, and all rest.
async fn back(cluster: &Cluster, lost: &Member) {
    cluster.pid(&lost.name, lost.pid).await;
    cluster.rests().await;
}

/// Greedy and sampled answers to token ids. What becomes of them when their gateway is killed is shown in `faults.rs`.
async fn streams(cluster: &Cluster) -> Asked {
    let body = |n: usize| {
        let mut body = json!({
            "model": cluster.model, "prompt": prompt(n, 24 + 9 * n), "max_tokens": TOKENS, "ignore_eos": true,
            "return_token_ids": true, "stream": true, "stream_options": {"include_usage": true},
        });
        match n % 2 {
            0 => body["temperature"] = json!(0),
            _ => (body["temperature"], body["seed"]) = (json!(1.0), json!(n)),
        }
        body
    };
    let asked = Asked::undisturbed(cluster.http, COMPLETIONS, (0..STREAMS).map(body).collect()).await;
    let ended = disturbed(&asked, cluster, "TERM").await;
    back(cluster, &ended).await;
    let stopped = disturbed(&asked, cluster, "STOP").await;
    assert!(process::signal("CONT", stopped.pid.unwrap()), "nobody may kill what only stands still");
    cluster.rests().await;
    asked
}

/// They are asked for again, and clients that leave meanwhile leave nothing behind.
async fn answers_of_one_piece(cluster: &Cluster, asked: &Asked) {
    let victim = in_tries("a gateway is killed under answers of one piece", TRIES_MAX, async |number| {
        let (status, salt) = (cluster.rests().await, format!("whole {number}"));
        let whole = |n: usize| {
            let (at, mut body) = (asked.at, asked.bodies[n].clone());
            (body["stream"], body["cache_salt"]) = (json!(false), json!(salt));
            body.as_object_mut().unwrap().remove("stream_options");
            tokio::spawn(async move { http::send(at, "POST", COMPLETIONS, body.to_string()).await })
        };
        let running: Vec<_> = (0..STREAMS).map(whole).collect();
        let (ready, leaving): (Vec<_>, Vec<_>) = (0..STREAMS).map(|n| asked.start(n, &format!("leaving {number}"), BEFORE)).unzip();
        for ready in ready {
            ready.await.unwrap();
        }
        let victim = busiest(&status).await?;
        assert!(process::signal("KILL", victim.pid.unwrap()));
        leaving.iter().for_each(JoinHandle::abort);
        for (n, running) in running.into_iter().enumerate() {
            let answer = running.await.unwrap().unwrap().ok();
            assert_eq!(answer["choices"][0]["token_ids"], json!(asked.answers[n].ids), "{n}");
            assert_eq!(answer["usage"]["completion_tokens"], json!(TOKENS), "{n}");
        }
        Ok(victim)
    });
    back(cluster, &victim.await).await;
}

/// Each goes on where it was.
async fn several_answers_in_one_stream(cluster: &Cluster) {
    let prompts = [0, 1, 2].map(|n| prompt(n, 40 + n));
    let body = json!({
        "model": cluster.model, "prompt": prompts, "max_tokens": TOKENS, "ignore_eos": true, "return_token_ids": true,
        "stream": true, "stream_options": {"include_usage": true}, "temperature": 0,
    });
    let choices = async |kill: bool| -> Result<_, String> {
        let status = cluster.rests().await;
        let mut events = Events::open(cluster.http, COMPLETIONS, &body).await.unwrap();
        let (mut ids, mut finished, mut usage, mut chunks) = (vec![Vec::new(); 3], 0, Value::Null, 0);
        let mut victim = None;
        while let Some(event) = events.next().await.unwrap() {
            let Event::Chunk(chunk) = event else { break };
            assert!(chunk.get("error").is_none(), "{chunk}");
            for choice in chunk["choices"].as_array().unwrap() {
                let index = choice["index"].as_u64().unwrap() as usize;
                ids[index].extend(choice["token_ids"].as_array().into_iter().flatten().map(|id| id.as_u64().unwrap()));
                finished += usize::from(!choice["finish_reason"].is_null());
            }
            if !chunk["usage"].is_null() {
                usage = chunk["usage"].clone();
            }
            chunks += 1;
            if kill && chunks == 3 * BEFORE {
                let member = busiest(&status).await?;
                assert!(process::signal("KILL", member.pid.unwrap()));
                victim = Some(member);
            }
        }
        Ok(((ids, finished, usage["prompt_tokens"].clone(), usage["completion_tokens"].clone(), chunks), victim))
    };
    let (quiet, _) = choices(false).await.unwrap();
    assert_eq!((quiet.1, &quiet.3), (3, &json!(3 * TOKENS)));
    let what = "a gateway is killed under several answers";
    let (disturbed, victim) = in_tries(what, TRIES_MAX, async |_| choices(true).await).await;
    assert_eq!(disturbed, quiet);
    back(cluster, &victim.unwrap()).await;
}

/// It goes on as it began.
async fn a_sampled_answer_without_a_seed_of_its_own(cluster: &Cluster) {
    let body = json!({
        "model": cluster.model, "prompt": prompt(0, 70), "max_tokens": TOKENS, "ignore_eos": true, "return_token_ids": true,
        "stream": true, "stream_options": {"include_usage": true}, "temperature": 1.0,
    });
    let victim = in_tries("a gateway is killed under an answer without a seed", TRIES_MAX, async |_| {
        let status = cluster.rests().await;
        let mut events = Events::open(cluster.http, COMPLETIONS, &body).await.unwrap();
        let mut answer = Answer::default();
        while answer.ids.len() < BEFORE {
            answer.add(events.next().await.unwrap().unwrap());
        }
        let victim = busiest(&status).await?;
        assert!(process::signal("KILL", victim.pid.unwrap()));
        let answer = events.collect(answer).await;
        assert_eq!((answer.end, answer.ids.len()), (End::Whole, TOKENS));
        assert_eq!(answer.usage["completion_tokens"], json!(TOKENS));
        Ok(victim)
    });
    back(cluster, &victim.await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_answers_of_a_gateway_that_is_lost_go_on_and_clients_see_no_seam() {
    let cluster = Cluster::start(Plan::checksum(TOKEN_US)).await;
    let asked = streams(&cluster).await;
    answers_of_one_piece(&cluster, &asked).await;
    several_answers_in_one_stream(&cluster).await;
    a_sampled_answer_without_a_seed_of_its_own(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn chats_of_a_model_go_on_with_their_text_and_their_stop_strings() {
    let cluster = Cluster::start(Plan::of(real_model())).await;
    let chat = |n: usize| {
        let question = ["Count from one to thirty in words.", "Name ten animals.", "Tell me about the sea."][n];
        let mut body = json!({
            "model": cluster.model, "messages": [{"role": "user", "content": question}], "max_tokens": 48, "stream": true,
            "stream_options": {"include_usage": true}, "return_token_ids": true, "ignore_eos": true,
        });
        match n {
            0 => (body["temperature"], body["stop"]) = (json!(0), json!(["twenty", "\n\n\n"])),
            n => (body["temperature"], body["seed"]) = (json!(0.8), json!(n)),
        }
        body
    };
    let asked = Asked::undisturbed(cluster.http, "/v1/chat/completions", (0..3).map(chat).collect()).await;
    let victim = disturbed(&asked, &cluster, "KILL").await;
    back(&cluster, &victim).await;
}
