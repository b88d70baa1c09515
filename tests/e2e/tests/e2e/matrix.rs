//! A share of the failure matrix and of the migrations; `make matrix` runs all. The slice chooses the share, unless
//! `MILLRACE_MATRIX_SEED` does.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use millrace_e2e::launch::Launch;
use millrace_e2e::{full, slice, turns};

/// Longest time for a share; the whole takes longer.
const WAIT_MAX: Duration = Duration::from_secs(600);
/// Cases of the share.
const SHARE: usize = 6;

/// Runs `millmatrix`, which fails when a case does not hold; it must have `said` that there were some.
async fn run(args: &str, transport: &str, wait_max: Duration, said: &str) {
    let ended = Launch::new("millmatrix").words(args).env([("MILLRACE_KV_TRANSPORT", transport)]).run_with("", wait_max).await;
    println!("{}", ended.stdout);
    assert_eq!(ended.code, Some(0), "{}", ended.stderr);
    assert!(ended.stdout.contains(said), "nothing was lost");
}

#[tokio::test]
async fn whoever_is_lost_in_whichever_state_the_answer_is_the_same_and_nothing_stays_behind() {
    let _turn = turns::alone().await;
    let seed = std::env::var("MILLRACE_MATRIX_SEED").map_or(slice().unwrap_or(0), |seed| seed.parse().unwrap());
    let (share, wait_max) = if full() { (usize::MAX, WAIT_MAX * 6) } else { (SHARE, WAIT_MAX) };
    println!("MILLRACE_MATRIX_SEED={seed}");
    run(&format!("--seed {seed} --share {share} --migrate-each 32"), "quic", wait_max, "cases held").await;
    run(&format!("--seed {seed} --share {} --migrate-each 0", share / 2), "auto", wait_max, "cases held").await;
}

#[tokio::test]
async fn ci_a_model_in_f32_goes_on_with_the_same_tokens_when_its_decode_node_is_killed() {
    let _turn = turns::busy().await;
    run("--share 0 --migrate-each 0 --model-migrate-each 22", "quic", WAIT_MAX, "answers equal").await;
}
