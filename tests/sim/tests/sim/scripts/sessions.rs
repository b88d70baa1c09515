//! A session's history outlasts other requests.

use super::*;

fn small_pools() -> Script {
    Script::new(&Setup { pool_blocks: 64, ..with_storage(Place::Pool(DECODE_1)) })
}

fn turn(script: &mut Script, tokens: &[u32], session_id: u64) -> u64 {
    script.request(Ask { session_id, gateway: Some(0), ..Ask::of(tokens).on(DECODE_1) }).computed_tokens
}

#[test]
fn a_sessions_kv_outlasts_other_requests_whether_it_is_known_by_id_or_by_prefix() {
    let mut script = small_pools();
    let [by_id, by_prefix, one_shot] = [(); 3].map(|()| script.text(150));
    turn(&mut script, &by_id[..128], 7);
    turn(&mut script, &by_prefix[..96], 0);
    turn(&mut script, &by_prefix[..128], 0);
    turn(&mut script, &one_shot[..128], 0);
    // Together they are larger than the pool.
    for _ in 0..3 {
        let other = script.text(400);
        turn(&mut script, &other, 0);
    }
    let computed = [turn(&mut script, &by_id, 7), turn(&mut script, &by_prefix, 0), turn(&mut script, &one_shot, 0)];
    assert_eq!(computed, [22, 22, 150]);
}

#[test]
fn a_session_that_has_ended_is_evicted_like_any_prompt() {
    let mut script = small_pools();
    let tokens = script.text(150);
    turn(&mut script, &tokens[..128], 7);
    script.wait(300.0);
    for _ in 0..3 {
        let other = script.text(400);
        turn(&mut script, &other, 0);
    }
    assert_eq!(turn(&mut script, &tokens, 7), 150);
}
