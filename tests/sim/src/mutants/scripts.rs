//! Scripted history worlds for the planted bugs that few random ones show. Those here assert nothing themselves: the world's checks must.

use millrace_core::planted::TierBug;

use crate::tiers::histories::{DECODE_1, Script, Setup, Trouble, drains};

/// The world that shows a bug, if it is a scripted one.
pub const fn of(bug: TierBug) -> Option<fn(u64)> {
    match bug {
        TierBug::UnwrittenEvicted => Some(evict_an_unwritten_history),
        TierBug::LostHistoryCalledNew => Some(evict_without_storage),
        TierBug::LostNodePassedOver => Some(kill_a_holder),
        TierBug::PausedHistoryDropped => Some(drains::roll_during_a_pause),
        TierBug::DrainEndsAtSilence => Some(drains::drain_past_a_silent_successor),
        TierBug::RestartNotAwaited => Some(drains::lose_power),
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
