//! What becomes of a hand-over and of what decodes when its client, its link or its node goes away on purpose, on real processes whose every
//! step is logged: nothing is kept, nothing is sent twice, nothing is computed twice.
#![allow(clippy::unwrap_used)]

use std::time::{Duration, Instant};

use millrace_e2e::parts::{Line, Parts, Plan, next, next_of, word};
use millrace_e2e::relay::HANDOVER_WAYS;
use millrace_e2e::stream::{Answer, End, Events, complete};
use millrace_e2e::{TRIES_MAX, WAIT_MAX, full, in_tries, prompt, tiny_model, turns};
use serde_json::{Value, json};
use tokio::sync::broadcast::Receiver;
use tokio::time::timeout;

const COMPLETIONS: &str = "/v1/completions";
/// What follows from a line follows within this, unless the machine stood still and it went another way.
const MOMENT_MAX: Duration = Duration::from_secs(20);
/// Tokens of a block.
const BLOCK_TOKENS: u64 = 16;
/// What a step of 64 tokens writes in the tiny model's three layers. With so many cells, a whole span has arrived.
const STEP_CELLS: u64 = 64 / BLOCK_TOKENS * 3;

/// Engine time of a token on prefill and on decode nodes, microseconds, and tokens of a prompt that one step computes.
async fn parts(checksum_us: (u64, u64), step_tokens: u32) -> Parts {
    let plan = Plan { model: tiny_model(), checksum_us: Some(checksum_us), kv_blocks: 256, step_tokens };
    Parts::start(&plan).await.unwrap()
}

fn body(parts: &Parts, (prompt_tokens, answer_tokens): (usize, usize), salt: &str) -> Value {
    json!({
        "model": parts.model, "prompt": prompt(0, prompt_tokens), "max_tokens": answer_tokens, "ignore_eos": true,
        "return_token_ids": true, "temperature": 0, "stream": true, "millrace_timings": true, "cache_salt": salt,
    })
}

fn number(line: &str, key: &str) -> u64 {
    word(line, key).and_then(|word| word.parse().ok()).unwrap_or_else(|| panic!("no number after {key} in {line}"))
}

/// Reads until the answer has so many tokens.
async fn read(events: &mut Events, answer: &mut Answer, tokens: usize) {
    while answer.ids.len() < tokens {
        answer.add(events.next().await.unwrap().expect("the stream goes on"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_client_that_leaves_frees_what_both_nodes_hold() {
    const ROUNDS: usize = 12;
    let rounds = if full() { ROUNDS * 5 } else { ROUNDS };
    let mut parts = parts((3_000, 5_000), 16).await;
    let (mut took, mut missed) = (Vec::new(), 0);
    for round in 0..rounds {
        let what = "an attempt that is cancelled is freed where it was";
        let once = async |number| leave(&mut parts, round, number).await.map(|time| (time, number));
        let (time, tries_before) = in_tries(what, TRIES_MAX, once).await;
        took.push(time);
        missed += tries_before;
    }
    // A cancellation that is lost looks like one that came too late.
    assert!(missed <= rounds / 4, "{missed} cancellations in {rounds} rounds freed nothing");
    took.sort_unstable();
    println!("a client leaves: all free after {:?} in the middle of {rounds}, {:?} at most", took[rounds / 2], took[rounds - 1]);
}

/// Waits until cells of the `placed` attempt arrive; an error when it has no KV transfer or is placed anew before, as happens when links
/// end in a pause of the machine.
async fn begins(lines: &mut Receiver<Line>, placed: &Line) -> Result<(), String> {
    word(&placed.text, "decode=").ok_or("it runs on one node")?;
    let attempt = word(&placed.text, "attempt=").unwrap();
    let (arrive, request) = ("hand-over: cells arrive", attempt.split('/').next().unwrap());
    let line = next_of(lines, &[&[arrive, attempt], &[": moved attempt=", request]], WAIT_MAX).await.unwrap();
    if line.text.contains(arrive) { Ok(()) } else { Err(line.text) }
}

/// A client leaves in the middle of a hand-over in every third round, else while its answer is decoded. Gives the time until all it held is free;
/// an error when the machine was so busy that the nodes were through before they heard of it. Nothing is held in any case.
async fn leave(parts: &mut Parts, round: usize, number: usize) -> Result<Duration, String> {
    let (mut lines, mut all) = (parts.follow(), parts.follow());
    let sends = round.is_multiple_of(3);
    // It computes and sends for more than a second, or decodes for a second.
    let tokens = if sends { (480, 20) } else { (50, 200) };
    let mut events = Events::ask(parts.http, COMPLETIONS, &body(parts, tokens, &format!("{round} {number}")), None);
    let placed = next(&mut lines, &[": placed attempt="]).await;
    let attempt = word(&placed.text, "attempt=").unwrap().to_owned();
    if sends {
        begins(&mut lines, &placed).await?;
    } else {
        read(&mut events, &mut Answer::default(), 2 + round).await;
    }
    drop(events);
    let left = Instant::now();
    let freed = async {
        let first = next(&mut lines, &["nothing of it is left", &attempt]).await;
        if sends {
            let other = next(&mut lines, &["nothing of it is left", &attempt]).await;
            assert_ne!(first.part, other.part, "both nodes had a part in it");
        }
        left.elapsed()
    };
    let freed = timeout(MOMENT_MAX, freed).await;
    parts.whole(WAIT_MAX).await.unwrap();
    freed.map_err(|_| {
        let all: Vec<Line> = std::iter::from_fn(|| all.try_recv().ok()).collect();
        format!("{attempt} was through before it was cancelled, or placed anew: {all:#?}")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hand_over_whose_link_is_lost_goes_on_and_what_stands_is_not_sent_again() {
    let _turn = turns::alone().await;
    let mut parts = parts((3_000, 2_000), 64).await;
    let right = complete(parts.http, COMPLETIONS, &body(&parts, (420, 40), "undisturbed")).await;
    assert_eq!((&right.end, right.ids.len()), (&End::Whole, 40));
    parts.whole(WAIT_MAX).await.unwrap();
    let what = "a hand-over goes on after a lost link";
    in_tries(what, TRIES_MAX, async |number| cut(&mut parts, &right, &number.to_string()).await).await;
}

/// Cuts the way from the prefill to the decode node in the middle of a hand-over, until the decode node has given the link up. The tokens are
/// right in any case; an error when the machine was too busy to cut while some cells stood and others did not.
async fn cut(parts: &mut Parts, right: &Answer, salt: &str) -> Result<(), String> {
    let mut lines = parts.follow();
    let events = Events::ask(parts.http, COMPLETIONS, &body(parts, (420, 40), salt), None);
    let answer = tokio::spawn(events.collect(Answer::default()));
    let placed = next(&mut lines, &[": placed attempt="]).await;
    let attempt = word(&placed.text, "attempt=").unwrap().to_owned();
    if let Err(reason) = begins(&mut lines, &placed).await {
        assert_eq!(answer.await.unwrap().ids, right.ids, "{reason}");
        return Err(reason);
    }
    let decode = parts.find(word(&placed.text, "decode=").unwrap()).unwrap();
    let before = parts.relays.dropped(decode);
    parts.relays.set(|weather| weather.lost = vec![HANDOVER_WAYS[0]]);
    while next(&mut lines, &[": link to a node down"]).await.part != decode {}
    let lost = parts.relays.dropped(decode) - before;
    assert!(lost > 0, "no packet was lost: the link was not cut");
    parts.relays.set(|weather| weather.lost.clear());

    let answer = timeout(WAIT_MAX, answer).await.unwrap().unwrap();
    assert_eq!((&answer.end, &answer.ids), (&End::Whole, &right.ids));
    parts.whole(WAIT_MAX).await.unwrap();
    let lines: Vec<Line> = std::iter::from_fn(|| lines.try_recv().ok()).collect();
    let (asks, stands) = ("hand-over: goes on over another link", "hand-over: what stands");
    let mine: Vec<&str> = lines.iter().map(|line| line.text.as_str()).filter(|text| text.contains(&attempt)).collect();
    let count = |what: &str| mine.iter().filter(|text| text.contains(what)).count();
    assert_eq!(answer.timings["attempts"], 1, "{mine:#?}");
    if count(asks) == 0 {
        return Err("the transfer was through before the cut".into());
    }
    assert_eq!((count(asks), count(stands)), (1, 1), "the sender asks and the receiver answers once: {mine:#?}");
    let find = |what: &str| mine.iter().find(|text| text.contains(what)).copied().unwrap_or_else(|| panic!("no {what}: {mine:#?}"));
    let (all, stood) = (number(find("hand-over: manifest leaves"), "cells="), number(find(stands), "cells="));
    // Lines of one process are in order; spans leave after the receiver has said what stands, so after the question.
    let later = mine.iter().skip_while(|text| !text.contains(asks)).filter(|text| text.contains("hand-over: cells leave"));
    let again: u64 = later.map(|text| number(text, "cells=")).sum();
    // A span of which a part stands is sent whole.
    assert!(all - stood <= again, "{again} cells were sent again, {stood} of {all} stood");
    println!("{lost} packets lost; {stood} of {all} cells stood, {again} were sent after that");
    assert!(again < all || stood < STEP_CELLS, "all {all} cells were sent again, though {stood} stood");
    if again < all { Ok(()) } else { Err(format!("only {stood} cells stood")) }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_decode_node_that_is_stopped_hands_over_what_it_decodes_and_ends() {
    let mut parts = parts((200, 10_000), 64).await;
    let right = complete(parts.http, COMPLETIONS, &body(&parts, (200, 200), "undisturbed")).await;
    assert_eq!((&right.end, right.ids.len()), (&End::Whole, 200));
    parts.whole(WAIT_MAX).await.unwrap();
    let what = "what a stopped node decodes is handed over";
    in_tries(what, TRIES_MAX, async |number| stop(&mut parts, &right, &number.to_string()).await).await;
}

/// Stops the decode node in the middle of an answer. The tokens are right in any case; an error when the answer
/// ended before the signal arrived.
async fn stop(parts: &mut Parts, right: &Answer, salt: &str) -> Result<(), String> {
    let mut lines = parts.follow();
    let mut events = Events::open(parts.http, COMPLETIONS, &body(parts, (200, 200), salt)).await.unwrap();
    let placed = next(&mut lines, &[": placed attempt="]).await;
    let decode = parts.find(word(&placed.text, "decode=").unwrap()).unwrap();
    let mut answer = Answer::default();
    read(&mut events, &mut answer, 20).await;
    let stopped = Instant::now();
    let code = parts.end(decode, "TERM", WAIT_MAX).await.unwrap().code();
    let (gone, had) = (stopped.elapsed(), answer.ids.len());
    let answer = timeout(WAIT_MAX, events.collect(answer)).await.unwrap();
    parts.spawn(decode).unwrap();
    parts.whole(WAIT_MAX).await.unwrap();
    assert_eq!((&answer.end, &answer.ids), (&End::Whole, &right.ids));
    let number = |key: &str| answer.timings[key].as_u64().unwrap();
    println!("stopped after {had} tokens: gone after {gone:?}, {} tokens computed again", number("recomputed_tokens"));
    assert_eq!(code, Some(0), "it ends by itself");
    if number("attempts") == 1 {
        return Err("the answer was faster".into());
    }
    // Its last block was not full, and the last token of a prompt is always computed.
    assert!(number("attempts") == 2 && number("recomputed_tokens") <= BLOCK_TOKENS, "{}", answer.timings);
    Ok(())
}
