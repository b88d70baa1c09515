//! A GPU: the figures of its datasheet, and the fitted share of them that an engine reaches.

use serde::{Deserialize, Serialize};

use crate::TimingError;

const BUNDLED: [(&str, &str); 5] = [
    ("h100", include_str!("../devices/h100.json")),
    ("h200", include_str!("../devices/h200.json")),
    ("a100", include_str!("../devices/a100.json")),
    ("rtx-pro-6000", include_str!("../devices/rtx-pro-6000.json")),
    ("rtx-4090", include_str!("../devices/rtx-4090.json")),
];

/// A GPU with an engine on it, as `millload timing fit` writes it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Device {
    /// For reports.
    pub name: String,
    /// The measurements that the coefficients were fitted to, and who made them.
    pub credit: String,
    /// Peak figures.
    pub datasheet: Datasheet,
    /// What is reached of them.
    pub coefficients: Coefficients,
}

/// The vendor's peak figures for one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Datasheet {
    /// Device memory.
    pub memory_gib: f64,
    /// Its bandwidth.
    pub memory_gb_per_s: f64,
    /// Dense bf16 matmul with f32 accumulation.
    pub tflops: f64,
    /// To another GPU of the host, in one direction.
    pub peer_gb_per_s: f64,
    /// From host memory.
    pub host_gb_per_s: f64,
}

impl Datasheet {
    /// The memory that the driver leaves to CUDA.
    #[must_use]
    pub fn usable_bytes(&self) -> u64 {
        ((self.memory_gib * f64::from(1 << 30)) as u64).saturating_sub(millrace_checkpoint::gpu::DRIVER_BYTES)
    }
}

/// Declares the coefficients, each with its value before any fit and with how firmly a fit holds it there.
macro_rules! coefficients {
    ($($(#[$doc:meta])* $name:ident = $default:literal, $firmness:literal;)*) => {
        /// The fitted numbers of [`Shape::step_us`](crate::Shape::step_us). All are positive.
        #[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub struct Coefficients {
            $($(#[$doc])* pub $name: f64,)*
        }

        impl Default for Coefficients {
            fn default() -> Self {
                Self { $($name: $default,)* }
            }
        }

        impl Coefficients {
            /// Each coefficient's name, firmness and value.
            pub(crate) fn each(&mut self) -> Vec<(&'static str, f64, &mut f64)> {
                vec![$((stringify!($name), $firmness, &mut self.$name),)*]
            }
        }
    };
}

// Shares of a peak are firm, so that an overhead cannot push them past what the hardware can do.
coefficients! {
    /// Share of the memory bandwidth at which weights are read.
    weight_bandwidth = 0.85, 1.0;
    /// Share of the peak at which bf16 matmuls run.
    matmul_flops = 0.75, 0.5;
    /// The same for fp8 weights, still relative to the bf16 peak.
    fp8_matmul_flops = 1.4, 0.3;
    /// Exponent of the norm that joins a matmul's memory time and compute time: 1 adds them, a large one takes the longer.
    overlap = 3.0, 0.1;
    /// Kernel launches of a layer, outside attention.
    layer_us = 15.0, 0.03;
    /// What quantising activations adds to that.
    fp8_layer_us = 20.0, 0.03;
    /// What a step with a prompt adds to that, because it runs without a CUDA graph.
    prefill_layer_us = 2.0, 0.03;
    /// Bytes that norms, RoPE and residuals move for each hidden number of a token in a layer.
    activation_bytes = 40.0, 0.1;
    /// Bytes that sampling moves for each logit.
    logit_bytes = 20.0, 0.05;
    /// Kernel launches of a layer's attention.
    attention_layer_us = 5.0, 0.03;
    /// Share of the peak at which prefill attention runs.
    attention_flops = 0.6, 0.2;
    /// Query tokens that a chunk is charged beyond its own, because a short one leaves multiprocessors idle.
    attention_idle_tokens = 20.0, 0.03;
    /// Share of the memory bandwidth at which decode attention reads 16-bit KV.
    kv_bandwidth = 0.9, 0.5;
    /// The same for 8-bit KV.
    kv8_bandwidth = 0.85, 0.2;
    /// Cost of a decoding sequence in a layer, whatever its length.
    sequence_layer_ns = 100.0, 0.03;
    /// Extra reads of the decodes' KV in a step with a prompt, where one kernel serves both and loses the sharing of KV heads.
    mixed_rereads = 0.01, 0.01;
    /// Further such reads as many long sequences outgrow the L2 cache.
    mixed_cache_rereads = 0.01, 0.01;
    /// Latency of an all-reduce, for each doubling of the ranks.
    all_reduce_us = 5.0, 0.1;
    /// Share of the peer bandwidth that an all-reduce reaches.
    all_reduce_bandwidth = 0.85, 1.0;

    // The rest are for experts, their exchange and latent attention. Their values here are the H100's.
    /// Kernel launches of routing and the routed experts.
    expert_layer_us = 30.17, 0.03;
    /// Speed at which experts' weights are read, relative to dense ones.
    expert_bandwidth = 1.13, 0.5;
    /// Speed of experts' bf16 matmuls, relative to dense ones.
    expert_flops = 0.6287, 0.3;
    /// The same for fp8 weights.
    expert_fp8_flops = 0.4659, 0.3;
    /// The busiest of N ranks gets N to this power times the mean rank's tokens.
    expert_skew = 0.207, 0.1;
    /// Bytes that sorting and summing move for each input number of each chosen expert, on every rank.
    expert_activation_bytes = 10.72, 0.1;
    /// Latency of a collective between data-parallel ranks.
    collective_us = 3.746, 0.1;
    /// What each hop of its ring adds.
    collective_hop_us = 0.7522, 0.1;
    /// Share of the peer bandwidth that a large collective reaches.
    collective_bandwidth = 0.7977, 1.0;
    /// A smaller collective is slower, by the geometric mean of this and its time at the peak.
    collective_ramp_us = 26.01, 0.03;
    /// An all-reduce's hops and bytes, relative to an all-gather's.
    collective_reduce_laps = 1.783, 0.3;
    /// Further kernel launches of a layer with MLA or sparse attention.
    latent_layer_us = 69.81, 0.03;
    /// Bytes that such a layer moves for each number of a token's queries.
    latent_activation_bytes = 18.37, 0.1;
    /// Share of the peak at which MLA attends in a prompt.
    latent_prefill_flops = 0.8672, 0.2;
    /// The same in a decode.
    latent_decode_flops = 0.8287, 0.2;
    /// Share of the memory bandwidth at which MLA reads its latents.
    latent_bandwidth = 0.8972, 0.5;
    /// What sparse attention adds to a layer's launches.
    sparse_layer_us = 80.04, 0.03;
    /// Share of the peak at which sparse attention runs in a prompt.
    sparse_prefill_flops = 0.5325, 0.2;
    /// The same in a decode.
    sparse_decode_flops = 0.4234, 0.2;
    /// Share of the bf16 peak at which an indexer scores and chooses for a prompt.
    index_flops = 0.7056, 0.2;
    /// Share of the memory bandwidth at which an indexer reads its keys.
    index_bandwidth = 0.6574, 0.5;
}

impl Coefficients {
    /// How many of [`Self::each`], from the first, a dense model uses.
    pub(crate) const DENSE: usize = 19;
}

impl Datasheet {
    /// A GPU on PCIe 4.0 x16, without a faster link to its peers.
    #[must_use]
    pub const fn new(memory_gib: f64, memory_gb_per_s: f64, tflops: f64) -> Self {
        Self { memory_gib, memory_gb_per_s, tflops, peer_gb_per_s: 32.0, host_gb_per_s: 32.0 }
    }
}

impl Device {
    /// A device with typical coefficients, to start a fit from.
    #[must_use]
    pub fn unfitted(name: String, datasheet: Datasheet) -> Self {
        Self { name, credit: "not fitted".into(), datasheet, coefficients: Coefficients::default() }
    }

    /// The names of the bundled devices.
    pub fn bundled() -> impl Iterator<Item = &'static str> {
        BUNDLED.into_iter().map(|(name, _)| name)
    }

    /// A bundled device by its name, or a JSON file by its path.
    ///
    /// # Errors
    /// There is neither, or the file is not a valid device.
    pub fn open(name: &str) -> Result<Self, TimingError> {
        let bundled = BUNDLED.iter().find(|(known, _)| crate::model::same_name(known, name));
        let text = bundled.map_or_else(|| millrace_files::text::read(name.as_ref()), |(_, text)| Ok((*text).to_owned()));
        let text = text.map_err(|error| match error {
            millrace_files::Error::Io { source, .. } => {
                let known = Self::bundled().collect::<Vec<_>>().join(", ");
                TimingError(format!("device {name:?} is none of {known}, and cannot be read as a file: {source}"))
            }
            invalid => TimingError(invalid.to_string()),
        })?;
        let device: Self = serde_json::from_str(&text)
            .map_err(|error| TimingError(format!("{name}: not a device from `millload timing fit`: {error}")))?;
        device.check().map_err(|error| TimingError(format!("{name}: {error}")))?;
        Ok(device)
    }

    /// Checks that every number is positive and of a plausible size.
    ///
    /// # Errors
    /// Names the first that is not.
    pub fn check(&self) -> Result<(), TimingError> {
        let (sheet, mut coefficients) = (self.datasheet, self.coefficients);
        let peaks = [
            ("memory_gib", sheet.memory_gib),
            ("memory_gb_per_s", sheet.memory_gb_per_s),
            ("tflops", sheet.tflops),
            ("peer_gb_per_s", sheet.peer_gb_per_s),
            ("host_gb_per_s", sheet.host_gb_per_s),
        ];
        let mut all = peaks.into_iter().chain(coefficients.each().into_iter().map(|(name, _, value)| (name, *value)));
        match all.find(|(_, value)| !(1e-7..=1e7).contains(value)) {
            Some((name, value)) => Err(TimingError(format!("{name} is {value}; expected a number from 1e-7 to 1e7"))),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundled_devices_open_and_stay_within_their_memory_bandwidth() {
        for name in Device::bundled() {
            let device = Device::open(&name.to_uppercase()).unwrap();
            assert_eq!(device.name, name);
            assert!(device.coefficients.weight_bandwidth <= 1.05, "{name}");
        }
        assert!(Device::open("tpu").unwrap_err().to_string().contains("none of h100, h200"));
    }

    #[test]
    fn a_zero_is_refused_by_its_name() {
        let mut device = Device::open("h100").unwrap();
        device.coefficients.kv_bandwidth = 0.0;
        assert!(device.check().unwrap_err().to_string().starts_with("kv_bandwidth is 0"));
    }
}
