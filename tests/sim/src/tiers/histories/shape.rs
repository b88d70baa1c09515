//! The sizes, rates and habits of one world. Half of the seeds mix everything. The others each press on one weak spot.

use millrace_core::batch::BatchConfig;
use millrace_core::layout::{KvDtype, KvLayout, KvParts};
use millrace_core::tier::run;
use millrace_core::version::Version;

use super::incidents::Kind;
use crate::plan::Plan;
use crate::random::Random;
use crate::tiers::Hardware;

/// Blocks are small, because the simulator's own work grows with their tokens.
pub(super) const BLOCK_TOKENS: usize = 2;
/// The engine's time for a block, so a history of 1,000 blocks takes 4 s to compute.
pub(super) const COMPUTE_BLOCK_US: u64 = 4_000;
/// The times that storage takes for a block.
const FAST_US: u64 = COMPUTE_BLOCK_US / 20;
const MODEST_US: u64 = COMPUTE_BLOCK_US / 2;
const SLOW_US: u64 = COMPUTE_BLOCK_US * 6;
const WRITE_DELAY_US: u64 = 30_000_000;
const LAYERS: u16 = 2;
/// More blocks than a run computes.
const ROOMY_BLOCKS: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub(super) struct Shape {
    pub pool_blocks: u64,
    pub device_blocks: Option<u64>,
    /// The size of each node's disk, and of shared storage.
    pub disk_blocks: Option<u64>,
    pub shared_blocks: Option<u64>,
    /// The time that a node's storage takes for a block.
    pub read_block_us: u64,
    pub write_block_us: u64,
    pub write_delay_us: u64,
    pub sessions: usize,
    /// The length of a session's first prompt, and of the system prompt with which it begins.
    pub history_blocks: (u64, u64),
    pub system_blocks: u64,
    /// Whether requests are told about a holder.
    pub has_fetches: bool,
    /// Turns that go to another node than the last, in thousandths.
    pub moves: u64,
    /// Turns that a branch follows, in thousandths.
    pub branches: u64,
    /// Turns that are disaggregated, in thousandths.
    pub disaggregated: u64,
    /// The longest time between two bursts.
    pub burst_gap_us: Option<u64>,
    pub incidents: Vec<Kind>,
}

impl Shape {
    /// The last digit of the seed chooses the kind of world.
    pub fn draw(seed: u64, random: &mut Random) -> Self {
        let mixed = Self::mixed(random);
        let plain = Self {
            disk_blocks: Some(ROOMY_BLOCKS),
            shared_blocks: None,
            read_block_us: MODEST_US,
            write_block_us: FAST_US,
            write_delay_us: 0,
            moves: 0,
            branches: 0,
            disaggregated: 0,
            burst_gap_us: Some(15_000_000),
            incidents: Vec::new(),
            ..mixed.clone()
        };
        match seed % 10 {
            // Turns leave nodes that are full.
            1 => Self { moves: 300, ..plain },
            // Branches fetch histories that wait for their write, from pools that evict nothing.
            2 => Self {
                pool_blocks: 20_000,
                device_blocks: None,
                write_delay_us: WRITE_DELAY_US,
                branches: 700,
                burst_gap_us: None,
                incidents: vec![Kind::Stop],
                ..plain
            },
            // Bursts evict histories that wait for their write.
            3 => Self { has_fetches: false, write_delay_us: WRITE_DELAY_US, ..plain },
            4 => Self { has_fetches: false, incidents: vec![Kind::Deletion], ..plain },
            5 => Self { incidents: vec![Kind::Damage], has_fetches: mixed.moves > 0, moves: mixed.moves, ..plain },
            _ => mixed,
        }
    }

    fn mixed(random: &mut Random) -> Self {
        let pool_blocks = random.pick(&[1_600, 2_400, 2_400, 4_000]);
        let (disk_blocks, shared_blocks) = match random.below(10) {
            0 => (Some(2 * pool_blocks), None),
            1 => (None, Some(ROOMY_BLOCKS)),
            2 | 3 => (Some(ROOMY_BLOCKS), Some(ROOMY_BLOCKS)),
            _ => (Some(ROOMY_BLOCKS), None),
        };
        Self {
            pool_blocks,
            device_blocks: random.chance(250).then_some(pool_blocks * 2 / 3),
            disk_blocks,
            shared_blocks,
            read_block_us: random.pick(&[FAST_US, FAST_US, MODEST_US, MODEST_US, MODEST_US, MODEST_US, SLOW_US]),
            write_block_us: if random.chance(80) { SLOW_US } else { random.pick(&[FAST_US, FAST_US, MODEST_US]) },
            write_delay_us: random.pick(&[0, WRITE_DELAY_US, WRITE_DELAY_US]),
            sessions: random.between((5, 8)) as usize,
            history_blocks: (pool_blocks / 8, pool_blocks / 2),
            system_blocks: random.pick(&[0, 40, 150]),
            has_fetches: true,
            moves: random.pick(&[0, 100, 300]),
            branches: random.pick(&[0, 300]),
            disaggregated: random.pick(&[0, 0, 400]),
            burst_gap_us: random.pick(&[None, Some(20_000_000), Some(20_000_000), Some(50_000_000)]),
            incidents: Kind::ALL.into_iter().filter(|_| random.chance(500)).collect(),
        }
    }

    /// The most blocks of one sequence.
    pub fn context_blocks(&self) -> u64 {
        self.device_blocks.unwrap_or(self.pool_blocks)
    }

    /// Whether storage writes much more slowly than a node computes, so that it cannot take every block.
    pub const fn writes_slowly(&self) -> bool {
        self.write_block_us > 2 * COMPUTE_BLOCK_US
    }

    /// The longest time between two signs of progress of working storage. Four threads write a run each at one rate.
    pub const fn write_silence_us(&self) -> u64 {
        4 * run::BLOCKS_MAX as u64 * self.write_block_us
    }

    /// A host writes to both tiers at one rate, so one tier answers nothing while a few slow runs go to the other.
    pub fn starves_a_tier(&self) -> bool {
        self.writes_slowly() && self.disk_blocks.is_some() && self.shared_blocks.is_some()
    }

    pub fn hardware(&self) -> Hardware {
        Hardware {
            layer_token_us: COMPUTE_BLOCK_US / BLOCK_TOKENS as u64 / u64::from(LAYERS),
            device_blocks: self.device_blocks.map(|blocks| blocks as u32),
            unchecked_turns: 500,
        }
    }

    /// Nodes of the newest release on a fast network. The world uses no other part of a plan.
    pub fn plan(&self, random: &mut Random) -> Plan {
        let mut plan = Plan::draw(random);
        let block_tokens = BLOCK_TOKENS as u16;
        plan.model.layout =
            KvLayout { layers: LAYERS, parts: KvParts::KeysValues, kv_heads: 8, head_dim: 128, block_tokens, dtype: KvDtype::F32 };
        plan.slots = self.pool_blocks as u32;
        plan.batch = BatchConfig {
            block_tokens,
            slots: plan.slots,
            step_tokens_max: 256,
            prompt_step_us: random.pick(&[0, 1_000_000]),
            rows_max: 8,
            context_max: u32::MAX,
            headroom_blocks: 1,
            waiting_max: 64,
            fingerprint: plan.model.fingerprint(),
        };
        plan.versions.fill(Version::MAX);
        plan.vocab = 1_000;
        plan.layer_us = (40_000, 42_000);
        plan.delay_us = (50, 500);
        plan.task_us = (0, 100);
        plan.turn_us = (0, random.pick(&[150, 2_000]));
        plan
    }
}
