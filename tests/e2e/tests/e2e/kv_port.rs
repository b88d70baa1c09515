//! The port for KV apart from that for links: what becomes of requests when only one of the two gets through.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::time::Duration;

use millrace_e2e::matrix::client::Client;
use millrace_e2e::matrix::{Asked, Matrix};
use millrace_e2e::parts::{Line, Plan, next};
use millrace_e2e::{TRIES_MAX, WAIT_MAX, in_tries, tiny_model, turns};
use tokio::time::timeout;

const PROMPT_TOKENS: usize = 420;
const ANSWER_TOKENS: usize = 32;
/// Three spans of a prompt arrive within this, unless they left as one.
const SPANS_WAIT_MAX: Duration = Duration::from_secs(20);

/// A prompt takes six tenths of a second, in seven steps.
async fn cluster() -> Matrix {
    let plan = Plan { model: tiny_model(), checksum_us: Some((1500, 3000)), kv_blocks: 256, step_tokens: 64 };
    Matrix::of(&plan).await.unwrap()
}

/// The span that has begun to arrive, as its line says it.
fn span(line: &str) -> String {
    line.split_once("span=").expect("the line names it").1.to_owned()
}

async fn end_of(client: &mut Client) -> serde_json::Value {
    client.read(usize::MAX, WAIT_MAX).await.unwrap();
    client.end.clone().unwrap()
}

#[tokio::test]
async fn kv_that_is_lost_while_its_link_lives_is_sent_again_and_only_that() {
    let _turn = turns::alone().await;
    let mut matrix = cluster().await;
    let asked = matrix.undisturbed(matrix.body(0, PROMPT_TOKENS, ANSWER_TOKENS)).await.unwrap();
    in_tries("a hand-over goes on over another link", TRIES_MAX, async |_| lose_kv(&mut matrix, &asked).await).await;
}

/// Loses all KV in the middle of a hand-over, until the link is given up. The tokens are right in any case; an error when the transfer
/// was through before the loss began.
async fn lose_kv(matrix: &mut Matrix, asked: &Asked) -> Result<(), String> {
    let mut lines = matrix.parts.follow();
    let mut client = matrix.ask(&asked.body).await.unwrap();
    let begins = async {
        let before = span(&next(&mut lines, &["hand-over: cells arrive"]).await.text);
        next(&mut lines, &["hand-over: cells arrive"]).await;
        next(&mut lines, &["hand-over: cells arrive"]).await;
        before
    };
    // What is computed while somebody stands still is sent in one piece.
    let Ok(before) = timeout(SPANS_WAIT_MAX, begins).await else {
        let end = end_of(&mut client).await;
        assert_eq!(client.ids, asked.ids, "{end}");
        return Err("it was not sent piece by piece".into());
    };
    let dropped = |matrix: &Matrix| (0..matrix.parts.parts.len()).map(|part| matrix.parts.relays.dropped(part)).sum::<u64>();
    let calm = dropped(matrix);
    matrix.parts.relays.set(|weather| weather.lanes_lost = true);
    next(&mut lines, &["link to a node down"]).await;
    assert!(dropped(matrix) > calm, "no packet was lost");
    matrix.parts.relays.set(|weather| weather.lanes_lost = false);
    let end = end_of(&mut client).await;
    asked.check(&client.ids).unwrap();
    assert_eq!(client.ids.len(), ANSWER_TOKENS);
    matrix.parts.whole(WAIT_MAX).await.unwrap();
    let later = std::iter::from_fn(|| lines.try_recv().ok()).map(|line| line.text);
    let later = later.skip_while(|text| !text.contains("hand-over: goes on over another link"));
    let again: Vec<String> = later.filter(|text| text.contains("hand-over: cells arrive")).map(|text| span(&text)).collect();
    let timings = &end["millrace"];
    assert!(timings["attempts"] == 1 && timings["recomputed_tokens"] == 0, "{end}");
    if again.is_empty() {
        return Err(format!("no page was left to send: {end}"));
    }
    assert!(!again.contains(&before), "{before} stood, and came again: {again:?}");
    Ok(())
}

#[tokio::test]
async fn ci_where_no_port_for_kv_can_be_reached_the_log_says_so_and_no_request_hangs() {
    let mut matrix = cluster().await;
    matrix.parts.relays.set(|weather| weather.lanes_lost = true);
    let mut lines = matrix.parts.follow();
    let body = matrix.body(1, PROMPT_TOKENS, ANSWER_TOKENS);
    let mut client = matrix.ask(&body).await.unwrap();
    let end = end_of(&mut client).await;
    assert!(!end["whole"].is_null() || end["error"].is_object(), "{end}");
    let failed = std::iter::from_fn(|| lines.try_recv().ok()).find(|line| line.text.contains("attempt failed"));
    let failed = failed.unwrap_or_else(|| panic!("no KV transfer was tried: {end}")).text;
    assert!(failed.contains("no connection for KV at UDP 127.0.0.1:"), "{failed}");
    // It is remembered: whoever asks next for the same pair of nodes is refused by name, not made to wait.
    let pair = |line: &Line| Some((line.part, line.text.split_once("detail=")?.1.split_whitespace().next()?.to_owned()));
    let (mut waited, mut refused) = (Vec::new(), 0);
    for number in 2..6 {
        let mut client = matrix.ask(&matrix.body(number, PROMPT_TOKENS, ANSWER_TOKENS)).await.unwrap();
        end_of(&mut client).await;
    }
    // Gateways repeat what the nodes tell them.
    let nodes = |line: &Line| matrix.parts.parts[line.part].name.starts_with("prefill");
    while let Ok(line) = lines.try_recv() {
        waited.extend((nodes(&line) && line.text.contains("cannot be reached: ")).then(|| pair(&line)).flatten());
        refused += u32::from(line.text.contains("could not be reached, and is dialed again: "));
    }
    let pairs: BTreeSet<_> = waited.iter().cloned().collect();
    assert!(pairs.len() == waited.len() && refused > 0, "{waited:?} were waited for, {refused} refused");
    // The wall is opened: nobody has to be told.
    matrix.parts.relays.set(|weather| weather.lanes_lost = false);
    let after = matrix.undisturbed(body.clone()).await.unwrap();
    assert_eq!(after.ids.len(), ANSWER_TOKENS);
    after.check(&client.ids).unwrap();
    let again = async {
        while !lines.try_recv().is_ok_and(|line| line.text.contains("hand-over: all there")) {
            if lines.is_empty() {
                matrix.undisturbed(body.clone()).await.unwrap();
            }
        }
    };
    timeout(WAIT_MAX, again).await.expect("no hand-over after the wall was opened");
    matrix.parts.whole(WAIT_MAX).await.unwrap();
}
