//! The size of the working set: the histories of active sessions, and the growth that is expected of young ones.
//!
//! Sessions that begin together also grow together. Without that growth, a burst would be admitted by its first prompts and then
//! outgrow the caches.

use millrace_core::message::SessionTurn;

/// A session is young for so many turns.
const YOUNG_TURNS: u64 = 8;
/// Older sessions end meanwhile, which makes room for growth of this part of their blocks.
const ENDING_DIVISOR: u64 = 4;
/// The mean growth follows about so many turns.
const SAMPLES_MAX: u32 = 128;
/// The measured turns after which the first guess no longer counts.
const GUESS_SAMPLES: f64 = 16.0;

pub(super) fn prompt_blocks(record: &SessionTurn) -> u64 {
    u64::from(record.shared_blocks) + u64::from(record.own_blocks)
}

/// The blocks that a session is expected to have when it is no longer young.
pub(super) fn grown_blocks(record: &SessionTurn) -> u64 {
    u64::from(record.own_blocks) + u64::from(record.growth_blocks)
}

/// The turns for which a session stays young.
fn young_turns(record: &SessionTurn) -> u64 {
    YOUNG_TURNS.saturating_sub(record.turn.into())
}

/// Sums over sessions. All but the first are over active sessions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Usage {
    pub known: u64,
    pub active: u64,
    /// Sessions whose last turn came through this gateway.
    pub local: u64,
    /// First turns of this gateway that have no token yet, and their own blocks.
    pub first_turns: u64,
    pub first_turn_blocks: u64,
    /// The working set, and its part that the other gateways have not heard of.
    pub blocks: u64,
    pub unreported_blocks: u64,
    /// The sessions' own blocks, their squares, and the own blocks of those that are no longer young.
    histories: u64,
    squared_histories: u128,
    grown_histories: u64,
    growth_blocks: u64,
}

impl Usage {
    pub fn of_inactive() -> Self {
        Self { known: 1, ..Self::default() }
    }

    /// The sums of one session, without its growth.
    pub fn of_active(record: &SessionTurn, is_unreported: bool) -> Self {
        let blocks = u64::from(record.own_blocks);
        Self {
            active: 1,
            blocks,
            unreported_blocks: if is_unreported { grown_blocks(record) } else { 0 },
            histories: blocks,
            squared_histories: u128::from(blocks).pow(2),
            grown_histories: if young_turns(record) == 0 { blocks } else { 0 },
            growth_blocks: record.growth_blocks.into(),
            ..Self::of_inactive()
        }
    }

    /// One tenant's sums with the expected growth.
    pub const fn with_growth(mut self) -> Self {
        self.blocks += self.growth_blocks.saturating_sub(self.grown_histories / ENDING_DIVISOR);
        self
    }

    /// Whether young sessions will add more than the older ones that end will make up for.
    pub const fn is_growing(&self) -> bool {
        self.growth_blocks > self.grown_histories / ENDING_DIVISOR
    }

    pub fn add(&mut self, other: &Self) {
        self.combine(other, |own, other| own + other);
        self.squared_histories += other.squared_histories;
    }

    pub fn subtract(&mut self, other: &Self) {
        self.combine(other, |own, other| own - other);
        self.squared_histories -= other.squared_histories;
    }

    /// The mean size of the history that a block of the working set belongs to.
    pub fn typical_blocks(&self) -> Option<u64> {
        self.squared_histories.checked_div(self.histories.into()).map(|blocks| blocks as u64)
    }

    fn combine(&mut self, other: &Self, combine: fn(u64, u64) -> u64) {
        self.known = combine(self.known, other.known);
        self.active = combine(self.active, other.active);
        self.local = combine(self.local, other.local);
        self.first_turns = combine(self.first_turns, other.first_turns);
        self.first_turn_blocks = combine(self.first_turn_blocks, other.first_turn_blocks);
        self.blocks = combine(self.blocks, other.blocks);
        self.unreported_blocks = combine(self.unreported_blocks, other.unreported_blocks);
        self.histories = combine(self.histories, other.histories);
        self.grown_histories = combine(self.grown_histories, other.grown_histories);
        self.growth_blocks = combine(self.growth_blocks, other.growth_blocks);
    }
}

/// The mean blocks that a turn adds to one of a tenant's young sessions. A session that ends takes all its blocks away.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Growth {
    turn_blocks: f64,
    samples: u32,
}

impl Growth {
    /// A session has a further turn. If it had left the working set, it brings its blocks back.
    pub fn note_turn(&mut self, before: &SessionTurn, record: &SessionTurn, was_active: bool) {
        if young_turns(before) > 0 {
            let returned_blocks = if was_active || !before.is_continued { 0 } else { before.own_blocks };
            self.add(prompt_blocks(record) as f64 - prompt_blocks(before) as f64 + f64::from(returned_blocks));
        }
    }

    /// A session has left the working set.
    pub fn note_end(&mut self, record: &SessionTurn) {
        if young_turns(record) > 0 {
            self.add(-f64::from(record.own_blocks));
        }
    }

    /// What a session is expected to add while it is young. Until that is measured, a first prompt is taken to double.
    pub fn expected_blocks(&self, record: &SessionTurn) -> u32 {
        let guess = prompt_blocks(record) as f64 / YOUNG_TURNS as f64;
        let measured_share = (f64::from(self.samples) / GUESS_SAMPLES).min(1.0);
        let turn_blocks = measured_share * self.turn_blocks + (1.0 - measured_share) * guess;
        (young_turns(record) as f64 * turn_blocks) as u32
    }

    fn add(&mut self, blocks: f64) {
        self.samples = SAMPLES_MAX.min(self.samples + 1);
        self.turn_blocks += (blocks - self.turn_blocks) / f64::from(self.samples);
    }
}
