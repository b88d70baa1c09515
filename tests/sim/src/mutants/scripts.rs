//! Scripted history worlds for the planted bugs that few random ones show. Those here assert nothing themselves: the world's checks must.

use millrace_control::route::policy::Policy;
use millrace_types::planted::Bug;

use super::Mutant;
use crate::tiers::histories::{Ask, DECODE_1, PREFILL, Script, Setup, Trouble, drains};

/// The world that shows a bug, if it is a scripted one.
pub(super) const fn of(bug: Mutant) -> Option<fn(u64)> {
    match bug.1 {
        Bug::PreemptSent => Some(outgrow_the_pool_during_a_transfer),
        Bug::UnwrittenEvicted => Some(evict_an_unwritten_history),
        Bug::LostHistoryCalledNew => Some(evict_without_storage),
        Bug::LostNodePassedOver => Some(kill_a_holder),
        Bug::PausedHistoryDropped => Some(drains::roll_during_a_pause),
        Bug::DrainEndsAtSilence => Some(drains::drain_past_a_silent_successor),
        Bug::DiskHistoryDropped => Some(drains::drain_after_a_restart),
        Bug::RestartNotAwaited => Some(drains::lose_power),
        _ => None,
    }
}

fn evict_an_unwritten_history(seed: u64) {
    evict_a_history(&Setup { seed, pool_blocks: 750, token_us: 200, write_block_us: 2_000, ..Setup::default() });
}

fn evict_without_storage(seed: u64) {
    evict_a_history(&Setup { seed, pool_blocks: 750, disk_blocks: None, ..Setup::default() });
}

/// A prompt takes almost the whole pool between two turns of a history.
fn evict_a_history(setup: &Setup) {
    let mut script = Script::new(setup);
    let history = script.text(3_000);
    let large = script.text(11_800);
    for tokens in [&history, &large, &history] {
        script.ask_on(DECODE_1, tokens);
    }
}

/// A node restarts without the history that it had not written.
fn kill_a_holder(seed: u64) {
    let mut script = Script::new(&Setup { seed, ..Setup::default() });
    let history = script.text(1_600);
    script.ask_on(DECODE_1, &history);
    script.endure(Trouble::Kill(DECODE_1), 1.0);
    script.wait(3.0);
    script.ask(&history);
}

/// A node decodes a long answer while it prefills, in small steps, a prompt that takes the rest of its pool.
fn outgrow_the_pool_during_a_transfer(seed: u64) {
    let setup = Setup { seed, policy: Policy::Split, pool_blocks: 200, step_tokens: 16, disk_blocks: None, ..Setup::default() };
    let mut script = Script::new(&setup);
    let decoding = Ask { answer_tokens: 600, ..Ask::of(&script.text(160)).on(PREFILL) };
    let transferred = Ask::of(&script.text(2_880));

    let decoding = script.send(decoding);
    script.wait(0.3);
    script.request(transferred);
    script.answer(decoding);
}
