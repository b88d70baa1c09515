//! The cluster of a run: Llama 8B on H100s, or on GPUs whose step time is a plain sum, so that a case can be worked out by hand.

use millrace_checkpoint::spec::Parallel;
use millrace_cluster::cluster::TenantSetting;
use millrace_control::types::DEFAULT_TENANT;
use millrace_options::StepFlags;
use millrace_simulator::Setup;
use millrace_timing::{Device, Model, Shape as ModelShape, Work};
use millrace_types::layout::KvDtype;

/// The priority that every tenant is granted in a cluster with grants.
const GRANT: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Gpu {
    H100,
    /// A step takes `step_us`, and `token_us` for each of its tokens.
    Linear {
        step_us: f64,
        token_us: f64,
    },
}

#[derive(Clone, Copy, Debug)]
pub struct Slo {
    pub ttft_ms: u64,
    pub tpot_ms: u64,
    pub serves_late: bool,
}

#[derive(Clone, Debug)]
pub struct Shape {
    pub gpu: Gpu,
    pub gateways: usize,
    /// The decode nodes.
    pub nodes: usize,
    pub prefill_nodes: usize,
    /// The prefill nodes have half the speed and two thirds of the pool.
    pub is_unlike: bool,
    pub pins_roles: bool,
    pub rows: u32,
    pub block_tokens: u16,
    pub blocks: u32,
    pub has_host_tier: bool,
    /// The read rate of each node's disk; 0 without one.
    pub disk_bytes_per_s: f64,
    /// Of the tenants 0, 1 and so on. Tenant 0 is the default one.
    pub weights: Vec<u64>,
    pub has_grants: bool,
    pub has_sessions: bool,
    pub session_wait_ms: Option<u64>,
    /// The cluster's SLO, and that of tenant 0 alone.
    pub slo: Option<Slo>,
    pub own_slo: Option<Slo>,
}

impl Shape {
    /// One gateway and one decode node, without tiers or an SLO.
    pub fn new(gpu: Gpu, block_tokens: u16, pool_tokens: u32) -> Self {
        Self {
            gpu,
            gateways: 1,
            nodes: 1,
            prefill_nodes: 0,
            is_unlike: false,
            pins_roles: false,
            rows: 256,
            block_tokens,
            blocks: pool_tokens / u32::from(block_tokens),
            has_host_tier: false,
            disk_bytes_per_s: 0.0,
            weights: vec![1],
            has_grants: false,
            has_sessions: true,
            session_wait_ms: None,
            slo: None,
            own_slo: None,
        }
    }

    pub fn all_nodes(&self) -> usize {
        self.nodes + self.prefill_nodes
    }

    pub fn pool_tokens(&self) -> u32 {
        self.blocks * u32::from(self.block_tokens)
    }

    /// The blocks of a node's pool. Prefill nodes come first.
    pub fn blocks_of(&self, node: usize) -> u32 {
        if node < self.prefill_nodes && self.is_unlike { self.blocks * 2 / 3 } else { self.blocks }
    }

    /// The time of a prompt token without attention, on a decode node.
    pub fn token_us(&self) -> f64 {
        match self.gpu {
            Gpu::H100 => 22.0,
            Gpu::Linear { token_us, .. } => token_us,
        }
    }

    pub fn setup(&self) -> Setup {
        let model = Model::open("llama-8b", KvDtype::Bf16, self.block_tokens).expect("the model is bundled");
        let device = self.gpu.device(&model);
        let mut slow = device.clone();
        slow.datasheet.memory_gb_per_s /= 2.0;
        slow.datasheet.tflops /= 2.0;

        let mut setup = Setup::new(model, device);
        setup.other_devices.push(slow);
        setup.prefill = setup.pool_on(self.is_unlike.into(), self.prefill_nodes as u32, Parallel::new(1, 1, false));
        setup.prefill.device_blocks = Some(self.blocks_of(0));
        setup.decode.replicas = self.nodes as u32;
        setup.device_blocks = Some(self.blocks);
        // A TPOT SLO sizes the chunks of a linear GPU. Without one they are small, so that steps stay short.
        let chunk_tokens = if self.slo.is_some() { 2048 } else { 256 };
        let max_num_batched_tokens = (self.gpu != Gpu::H100).then_some(chunk_tokens);
        setup.size_steps(StepFlags { step_tokens: None, max_num_batched_tokens, max_num_seqs: Some(self.rows) });

        setup.gateways = self.gateways as u32;
        setup.pins_roles = self.pins_roles;
        setup.host_bytes = (!self.has_host_tier).then_some(0);
        if self.disk_bytes_per_s > 0.0 {
            setup.disk_bytes = 1 << 44;
            setup.storage_bytes_per_s = self.disk_bytes_per_s;
        }
        self.add_policy(&mut setup);
        setup
    }

    fn add_policy(&self, setup: &mut Setup) {
        for (tenant, weight) in self.weights.iter().enumerate() {
            setup.tenants.extend((tenant > 0).then(|| (tenant_name(tenant), 1)));
            setup.tenant_settings.push((tenant_name(tenant), TenantSetting::WEIGHT, *weight));
            setup.tenant_settings.extend(self.has_grants.then(|| (tenant_name(tenant), TenantSetting::PRIORITY_GRANT, GRANT)));
        }
        if let Some(slo) = self.own_slo {
            setup.tenant_settings.push((tenant_name(0), TenantSetting::SLO_TTFT_MS, slo.ttft_ms));
            setup.tenant_settings.push((tenant_name(0), TenantSetting::SLO_TPOT_MS, slo.tpot_ms));
        }
        if let Some(slo) = self.slo {
            setup.serves_late = slo.serves_late;
            setup.settings.push(("slo.ttft_ms".into(), slo.ttft_ms.to_string()));
            setup.settings.push(("slo.tpot_ms".into(), slo.tpot_ms.to_string()));
        }
        if let Some(wait_ms) = self.session_wait_ms {
            setup.settings.push(("sessions.wait_max_ms".into(), wait_ms.to_string()));
        }
    }
}

impl Gpu {
    fn device(self, model: &Model) -> Device {
        let mut device = Device::open("h100").expect("the device is bundled");
        let Self::Linear { step_us, token_us } = self else { return device };

        // Only the matmuls keep a cost, and their memory time and compute time add up.
        let own = &mut device.coefficients;
        own.overlap = 1.0;
        for cost in [&mut own.layer_us, &mut own.prefill_layer_us, &mut own.attention_layer_us, &mut own.sequence_layer_ns] {
            *cost = 1e-6;
        }
        own.activation_bytes = 1e-6;
        own.logit_bytes = 1e-6;
        own.attention_flops = 1e6;
        own.kv_bandwidth = 1e6;

        let shape = ModelShape::new(model, 1);
        let [short_us, long_us] = [1.0, 1001.0].map(|tokens| {
            let mut work = Work::default();
            work.prefill(&shape, 0.0, tokens, true);
            shape.step_us(&device, &work)
        });
        let fitted_token_us = (long_us - short_us) / 1000.0;
        device.coefficients.matmul_flops *= fitted_token_us / token_us;
        device.coefficients.weight_bandwidth *= (short_us - fitted_token_us) / step_us;
        device
    }
}

pub fn tenant_name(tenant: usize) -> String {
    if tenant == 0 { DEFAULT_TENANT.into() } else { format!("t{tenant}") }
}
