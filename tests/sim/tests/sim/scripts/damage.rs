//! A damaged file costs its own blocks, once.

use super::*;

/// Stores a history of 101,000 tokens on shared storage, restarts its node, and deletes these runs.
fn lose_shared_runs(runs: &[usize]) -> (Script, Vec<u32>) {
    let mut script = Script::new(&with_storage(Place::Shared));
    let tokens = history(&mut script, 101_008);
    script.ask_on(DECODE_1, &tokens);
    script.restart(DECODE_1);
    for run in runs {
        script.damage(Place::Shared, &tokens, run * RUN_TOKENS, Damage::Deleted);
    }
    (script, tokens)
}

#[test]
fn a_lost_shared_file_costs_only_its_blocks_after_sweeps() {
    let (mut script, tokens) = lose_shared_runs(&[2]);
    script.wait(700.0);
    assert_miss(&script.ask(&tokens), Cause::Damaged, RUN_TOKENS);
}

#[test]
fn adjacent_lost_shared_files_hide_no_later_ones() {
    let (mut script, tokens) = lose_shared_runs(&[24, 25]);
    assert_miss(&script.ask(&tokens), Cause::Damaged, 2 * RUN_TOKENS);
}

/// For each kind of damage and each moment, damages the second of a history's four runs, and asks for the history on `asker`.
fn each_damage_costs_one_file(volume: Place, asker: usize) {
    for damage in [Damage::Cut, Damage::Deleted] {
        for is_running in [true, false] {
            println!("{damage:?} while the node runs: {is_running}");
            let mut script = Script::new(&Setup { token_us: 500, ..with_storage(volume) });
            let tokens = history(&mut script, 4 * RUN_TOKENS);
            script.ask_on(DECODE_1, &tokens);
            script.stop(DECODE_1);
            if is_running {
                script.start(DECODE_1);
            }
            script.damage(volume, &tokens, RUN_TOKENS, damage);
            if !is_running {
                script.start(DECODE_1);
            }
            let answer = script.ask_on(asker, &tokens);
            let lost = answer.computed_tokens as usize - 1;
            assert!((RUN_TOKENS / 3..=RUN_TOKENS).contains(&lost), "{answer:?}");
            assert_miss(&answer, Cause::Damaged, lost);

            // The holder writes the gap again once it has those blocks.
            script.ask_on(DECODE_1, &tokens);
            script.restart(DECODE_1);
            assert_eq!(script.tokens_in(volume, &tokens), 4 * RUN_TOKENS);
            assert_hit(&script.ask_on(DECODE_1, &tokens));
        }
    }
}

#[test]
fn a_damaged_file_on_a_disk_costs_only_its_blocks() {
    each_damage_costs_one_file(Place::Disk(DECODE_1), DECODE_1);
}

#[test]
fn a_damaged_file_on_a_holders_disk_costs_only_its_blocks() {
    each_damage_costs_one_file(Place::Disk(DECODE_1), DECODE_2);
}

#[test]
fn a_damaged_file_on_shared_storage_costs_only_its_blocks() {
    each_damage_costs_one_file(Place::Shared, DECODE_1);
}

#[test]
fn a_cut_run_of_a_system_prompt_costs_no_session_its_history() {
    let mut script = Script::new(&Setup::default());
    let system = script.text(RUN_TOKENS as u64);
    let sessions = [(); 3].map(|()| [system.clone(), history(&mut script, RUN_TOKENS)].concat());
    for tokens in &sessions {
        script.ask_on(DECODE_1, tokens);
    }
    // A node that stops passes its histories on to any other.
    for host in [PREFILL, DECODE_2, DECODE_1] {
        script.stop(host);
    }
    script.damage(Place::Disk(DECODE_1), &system, 0, Damage::Cut);
    let lost = RUN_TOKENS - script.tokens_in(Place::Disk(DECODE_1), &system);
    script.start(DECODE_1);
    assert_miss(&script.ask_on(DECODE_1, &sessions[0]), Cause::Damaged, lost);
    script.restart(DECODE_1);
    for tokens in &sessions {
        assert_hit(&script.ask_on(DECODE_1, tokens));
    }
}
