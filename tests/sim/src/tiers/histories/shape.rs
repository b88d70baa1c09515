//! The cluster and the habits of a random world. Half of the seeds mix everything. The others each press on one weak spot.
//!
//! No check reads these. An excuse must be an event that the world has seen.

use millrace_control::route::policy::Policy;

use super::setup::{Model, ROOMY_BLOCKS, Setup};
use super::strikes::Kind;
use crate::random::Random;

/// Blocks are small, because the simulator's own work grows with their tokens.
const BLOCK_TOKENS: u16 = 2;
/// The engine's time for a block, so a history of 1,000 blocks takes 4 s to compute.
const COMPUTE_BLOCK_US: u64 = 4_000;
/// The times that storage takes for a block.
const FAST_US: u64 = COMPUTE_BLOCK_US / 20;
const MODEST_US: u64 = COMPUTE_BLOCK_US / 2;
pub(super) const SLOW_US: u64 = COMPUTE_BLOCK_US * 6;
const WRITE_DELAY_US: u64 = 30_000_000;

/// What clients do, and what goes wrong.
#[derive(Clone, Debug, Default)]
pub(super) struct Habits {
    /// The tokens of each session's first prompt.
    pub history_tokens: Vec<u64>,
    /// The tokens of the system prompt with which all begin.
    pub system_tokens: u64,
    /// The tokens that a turn adds.
    pub turn_tokens: (u64, u64),
    /// Each pause between two turns is within one of these ranges.
    pub think_us: Vec<(u64, u64)>,
    /// Turns for which the session's node is cordoned, in thousandths.
    pub moves: u64,
    /// Turns that a branch follows, in thousandths.
    pub branches: u64,
    /// The longest time between two bursts.
    pub burst_gap_us: Option<u64>,
    pub incidents: Vec<Kind>,
    /// How long all sessions pause before their last two turns.
    pub pause_us: u64,
}

/// The last digit of the seed chooses the kind of world.
pub(super) fn draw(seed: u64) -> (Setup, Habits) {
    let mut random = Random::new(!seed);
    let mut setup = draw_setup(seed, &mut random);
    let mut habits = draw_habits(setup.pool_blocks, &mut random);
    let weak_spot = seed % 10;
    if !(1..=5).contains(&weak_spot) {
        return (setup, habits);
    }
    setup = Setup {
        policy: Policy::Auto,
        model: Model::Full,
        disk_blocks: Some(ROOMY_BLOCKS),
        shared_blocks: None,
        read_block_us: MODEST_US,
        write_block_us: FAST_US,
        write_delay_us: 0,
        ..setup
    };
    habits = Habits { moves: 0, branches: 0, burst_gap_us: Some(15_000_000), incidents: Vec::new(), pause_us: 0, ..habits };
    match weak_spot {
        // Turns leave nodes that are full.
        1 => habits.moves = 300,
        // Branches fetch histories that wait for their write, from pools that evict nothing.
        2 => {
            setup = Setup { pool_blocks: 20_000, device_blocks: None, write_delay_us: WRITE_DELAY_US, ..setup };
            habits = Habits { branches: 700, burst_gap_us: None, incidents: vec![Kind::Stop], ..habits };
        }
        // Bursts evict histories that wait for their write, and nodes die with them.
        3 => {
            setup.write_delay_us = WRITE_DELAY_US;
            habits.incidents = random.pick(&[None, Some(Kind::Kill)]).into_iter().collect();
        }
        4 => habits.incidents = vec![Kind::Deletion],
        // Files are lost, and sweeps run before their histories are asked for again.
        _ => {
            if random.chance(500) {
                setup.shared_blocks = setup.disk_blocks.take();
                habits.pause_us = 450_000_000;
            }
            habits.moves = random.pick(&[0, 200]);
            habits.incidents = vec![Kind::Damage];
        }
    }
    (setup, habits)
}

fn draw_setup(seed: u64, random: &mut Random) -> Setup {
    let pool_blocks = random.pick(&[1_600, 2_400, 2_400, 4_000]);
    let (disk_blocks, shared_blocks) = match random.below(10) {
        0 => (None, None),
        1 => (Some(2 * pool_blocks), None),
        2 => (None, Some(4 * pool_blocks)),
        3 | 4 => (None, Some(ROOMY_BLOCKS)),
        5 => (Some(ROOMY_BLOCKS), Some(ROOMY_BLOCKS)),
        _ => (Some(ROOMY_BLOCKS), None),
    };
    let model = if random.chance(250) { random.pick(&[Model::Window(7), Model::Recurrent]) } else { Model::Full };
    Setup {
        seed,
        gateways: random.pick(&[1, 3, 3]),
        policy: random.pick(&[Policy::Auto, Policy::Auto, Policy::Split]),
        model,
        block_tokens: BLOCK_TOKENS,
        step_tokens: 256,
        step_us: 80_000,
        token_us: COMPUTE_BLOCK_US / u64::from(BLOCK_TOKENS),
        pool_blocks,
        device_blocks: (model == Model::Full && random.chance(250)).then_some(pool_blocks * 2 / 3),
        disk_blocks,
        shared_blocks,
        read_block_us: random.pick(&[FAST_US, MODEST_US, MODEST_US]),
        write_block_us: random.pick(&[FAST_US, FAST_US, MODEST_US]),
        write_delay_us: random.pick(&[0, WRITE_DELAY_US, WRITE_DELAY_US]),
    }
}

fn draw_habits(pool_blocks: u64, random: &mut Random) -> Habits {
    let pool_tokens = pool_blocks * u64::from(BLOCK_TOKENS);
    let sessions = random.between((5, 8));
    Habits {
        history_tokens: (0..sessions).map(|_| random.between((pool_tokens / 8, pool_tokens / 2))).collect(),
        system_tokens: random.pick(&[0, 80, 300]),
        turn_tokens: (4, 40),
        think_us: vec![(0, 3_000_000), (0, 15_000_000), (0, 15_000_000), (0, 45_000_000)],
        moves: random.pick(&[0, 100, 300]),
        branches: random.pick(&[0, 300]),
        burst_gap_us: random.pick(&[None, Some(20_000_000), Some(20_000_000), Some(50_000_000)]),
        incidents: Kind::ALL.into_iter().filter(|_| random.chance(400)).collect(),
        pause_us: random.pick(&[0, 0, 0, 450_000_000]),
    }
}
