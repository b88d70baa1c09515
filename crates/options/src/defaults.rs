//! The defaults that depend on a node's device, and those that commands without a node must know.

use millrace_checkpoint::spec::GpuNeeds;

use crate::StepSize;

/// The step of a CPU.
pub const CPU_STEP: StepSize = StepSize::new(256, 64);
/// The steps of GPUs are those of vLLM's API server.
const SMALL_GPU_STEP: StepSize = StepSize::new(2048, 256);
const LARGE_GPU_STEP: StepSize = StepSize::new(8192, 1024);
const LARGE_GPU_BYTES: u64 = 70 << 30;

/// `--gpu-memory-utilization`.
pub const GPU_MEMORY_UTILIZATION: f64 = GpuNeeds::UTILIZATION;
/// `--kv-host-size`, as a multiple of the GPU's KV pool.
pub const HOST_POOL_RATIO: u64 = millrace_checkpoint::gpu::HOST_POOL_RATIO;
/// `--prompt-step-ms`.
pub const PROMPT_STEP_MS: u32 = 400;
/// `--startup-timeout`.
pub const STARTUP_TIMEOUT_S: u32 = 300;
/// `--waiting`.
pub const WAITING: u32 = 1024;

/// The step of the GPU with this name and this much memory.
#[must_use]
pub fn gpu_step(name: &str, memory_bytes: u64) -> StepSize {
    let is_large = memory_bytes >= LARGE_GPU_BYTES && !name.to_ascii_uppercase().contains("A100");
    if is_large { LARGE_GPU_STEP } else { SMALL_GPU_STEP }
}

/// `--data-connections` of a node with so many ranks. One core fills one, and has other things to do.
#[must_use]
pub fn data_connections(cores: usize, ranks: usize) -> usize {
    (cores / 4).clamp(1, (4 * ranks).clamp(1, millrace_types::limits::LANES_MAX))
}

/// The help of a flag whose default is this `part` of the device's step.
pub(crate) fn step_help(help: &str, part: fn(StepSize) -> u32) -> String {
    format!(
        "{help}; on a GPU the default is {}, or {} on an H100 and larger, and less if its memory is short",
        part(SMALL_GPU_STEP),
        part(LARGE_GPU_STEP)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_large_by_its_memory_unless_it_is_an_a100() {
        for (name, mib, tokens, sequences) in [
            ("NVIDIA H100 80GB HBM3", 81_559, 8192, 1024),
            ("NVIDIA A100-SXM4-80GB", 81_920, 2048, 256),
            ("a100", 81_920, 2048, 256),
            ("NVIDIA L40S", 46_068, 2048, 256),
        ] {
            assert_eq!(gpu_step(name, mib << 20), StepSize::new(tokens, sequences), "{name}");
        }
    }

    #[test]
    fn data_connections_grow_with_cores_and_ranks() {
        let counts = [(2, 8), (128, 1), (128, 2), (64, 8), (256, 16)].map(|(cores, ranks)| data_connections(cores, ranks));
        assert_eq!(counts, [1, 4, 8, 16, 32]);
    }
}
