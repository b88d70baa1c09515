//! The hardware, the model and the flags of one cluster.

use millrace_control::route::policy::Policy;
use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::tier::Limits;
use millrace_scheduler::tier::record::Format;
use millrace_types::layout::{KvDtype, KvLayout, KvParts};

use crate::memory::STATE;
use crate::plan::Plan;
use crate::random::Random;
use crate::storage::Storage;
use crate::tiers::replicas::Coordinators;
use crate::tiers::{HOSTS, Hardware, World};

/// The size of storage that no world fills.
pub const ROOMY_BLOCKS: u64 = 1 << 20;
const LAYERS: u16 = 2;

/// What the first of a model's two layers keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Model {
    /// The KV of every token.
    Full,
    /// A sliding window of so many tokens.
    Window(usize),
    /// A recurrent state.
    Recurrent,
}

/// A cluster of one prefill node and two decode nodes. The default is about Llama 8B on H100s with disks, behind three gateways.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Decides all delays and tokens.
    pub seed: u64,
    /// How many coordinators there are.
    pub gateways: usize,
    /// How they place requests.
    pub policy: Policy,
    /// What is served.
    pub model: Model,
    /// The tokens of a block.
    pub block_tokens: u16,
    /// The most tokens of a step.
    pub step_tokens: u32,
    /// The time of a step without its tokens.
    pub step_us: u64,
    /// What each token adds to that.
    pub token_us: u64,
    /// The size of each node's pool.
    pub pool_blocks: u64,
    /// The size of a device that holds fewer blocks than the pool.
    pub device_blocks: Option<u64>,
    /// The size of each node's disk.
    pub disk_blocks: Option<u64>,
    /// The size of shared storage.
    pub shared_blocks: Option<u64>,
    /// The time that a node's storage takes to read a block.
    pub read_block_us: u64,
    /// The time that it takes to write one.
    pub write_block_us: u64,
    /// `--kv-write-delay`.
    pub write_delay_us: u64,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            seed: 1,
            gateways: 3,
            policy: Policy::Auto,
            model: Model::Full,
            block_tokens: 16,
            step_tokens: 2_048,
            step_us: 10_000,
            token_us: 80,
            pool_blocks: 20_000,
            device_blocks: None,
            disk_blocks: Some(ROOMY_BLOCKS),
            shared_blocks: None,
            read_block_us: 200,
            write_block_us: 200,
            write_delay_us: 30_000_000,
        }
    }
}

impl Setup {
    /// A world whose nodes have not started.
    pub(super) fn world(&self) -> World {
        let mut random = Random::new(self.seed);
        let plan = self.plan(&mut random);
        let storage = self.storage(&plan, &mut random);
        let mut world = World::of_plan(plan, storage, Coordinators::new(self.gateways, Some(self.policy)), random);
        world.hardware = Hardware {
            layer_token_us: self.token_us / u64::from(LAYERS),
            device_blocks: self.device_blocks.map(|blocks| blocks as u32),
            unchecked_turns: 2_000,
        };
        world.calm = true;
        world
    }

    /// Nodes on a fast network. The world uses no other part of a plan.
    fn plan(&self, random: &mut Random) -> Plan {
        let mut plan = Plan::draw(random);
        let block_tokens = self.block_tokens;
        let layout = &mut plan.model.layout;
        *layout =
            KvLayout { layers: LAYERS, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 1, block_tokens, dtype: KvDtype::F32 };
        // Nodes measure storage in the bytes of records, and the router prices a read by the layout's, so the two must agree.
        let record = Format::new(plan.model.fingerprint(), LAYERS, usize::from(block_tokens) * size_of::<u64>()).packed();
        plan.model.layout.head_dim = (record.bytes() / plan.model.layout.block_bytes()).max(1) as _;
        plan.window = match self.model {
            Model::Full => None,
            Model::Window(tokens) => Some(tokens),
            Model::Recurrent => Some(STATE),
        };
        plan.slots = self.pool_blocks as u32;
        plan.batch = BatchConfig {
            block_tokens,
            slots: plan.slots,
            step_tokens_max: self.step_tokens,
            prompt_step_us: random.pick(&[0, 1_000_000]),
            rows_max: 8,
            context_max: u32::MAX,
            headroom_blocks: 1,
            waiting_max: 64,
            fingerprint: plan.model.fingerprint(),
        };
        plan.vocab = 1_000;
        let layer_us = self.step_us / u64::from(LAYERS);
        plan.layer_us = (layer_us, layer_us + layer_us / 20);
        plan.delay_us = (50, 500);
        plan.task_us = (0, 100);
        plan.turn_us = (0, random.pick(&[150, 2_000]));
        plan
    }

    /// Empty storage, with runs as nodes ship them.
    fn storage(&self, plan: &Plan, random: &mut Random) -> Storage {
        let mut storage = Storage::draw(plan, 0..HOSTS.len(), random);
        storage.fix_rates(self.read_block_us, self.write_block_us);
        storage.pack(plan);
        let config = &mut storage.config;
        let record_bytes = config.record_bytes;
        config.disk = self.disk_blocks.map(|blocks| Limits::new(blocks * record_bytes, None));
        config.shared = self.shared_blocks.map(|blocks| Limits::new(blocks * record_bytes, None));
        config.use_runs(record_bytes, 0);
        config.use_shared_runs(record_bytes);
        config.write_delay_us = self.write_delay_us;
        config.reads_into_slots = true;
        config.slice_bytes_min = 0;
        storage
    }
}
