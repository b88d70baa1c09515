//! The time of one step: a roofline for the matmuls, attention by its FLOPs or its bytes, and the all-reduces of tensor parallelism.
//!
//! The exchange between data-parallel ranks is unmeasured: it takes the coefficients that were fitted to those all-reduces.

mod draft;

pub use draft::DraftHead;
use millrace_checkpoint::spec::{Cache, Layer, Mixer, Mlp};
use millrace_types::layout::{KvCacheDtype, KvDtype};

use crate::{Device, Model, Part, Precision};

/// Mixed steps reread the most KV from this many decodes on.
const REREAD_SEQUENCES: f64 = 128.0;
/// At this mean context, half of those rereads miss the L2 cache.
const REREAD_CONTEXT_TOKENS: f64 = 2500.0;

/// What one tensor-parallel rank computes of a model, over all pipeline stages.
#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    ranks: f64,
    /// The data-parallel ranks that share the routed experts, and the layers that have such experts.
    data_ranks: f64,
    expert_layers: f64,
    fp8: bool,
    kv8: bool,
    layers: f64,
    hidden: f64,
    vocab: f64,
    /// Parameters that every token uses, without the LM head.
    dense_parameters: f64,
    /// Parameters of routed experts, and the share of them that one token uses.
    expert_parameters: f64,
    expert_share: f64,
    /// One for each window size.
    windows: Vec<Reads>,
    /// Bytes of a sequence's recurrent state, over all layers.
    state_bytes: f64,
}

/// What the layers of one window do for each token of context.
#[derive(Clone, Debug, PartialEq)]
struct Reads {
    window: f64,
    layers: f64,
    /// Over those layers: FLOPs for one query, and KV bytes.
    pair_flops: f64,
    kv_bytes: f64,
}

/// What a step computes. Sums over contexts are also summed over layers, because windows differ by layer.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    prompt_tokens: f64,
    prompt_flops: f64,
    /// Those of one query over each whole context.
    prompt_context_flops: f64,
    decodes: f64,
    decode_context: f64,
    decode_bytes: f64,
    draft_tokens: f64,
    samples: f64,
    /// Of all data-parallel ranks, and whether they differ much between the ranks. `None`: all ranks have as many as this one.
    round_tokens: Option<(f64, bool)>,
}

impl Work {
    /// Adds a chunk of `tokens` after `cached` ones.
    pub fn prefill(&mut self, shape: &Shape, cached: f64, tokens: f64, samples: bool) {
        for Reads { window, pair_flops, .. } in &shape.windows {
            self.prompt_flops += pair_flops * tokens * (cached + tokens / 2.0).min(*window);
            self.prompt_context_flops += pair_flops * (cached + tokens).min(*window);
        }
        self.prompt_tokens += tokens;
        self.samples += f64::from(samples);
    }

    /// Adds one token for each of `sequences` that have `context` tokens.
    pub fn decode(&mut self, shape: &Shape, context: f64, sequences: f64) {
        for Reads { window, layers, kv_bytes, .. } in &shape.windows {
            self.decode_context += sequences * layers * context.min(*window);
            self.decode_bytes += sequences * kv_bytes * context.min(*window);
        }
        self.decodes += sequences;
        self.samples += sequences;
    }

    /// Makes the work of each data-parallel rank a part of one round.
    pub fn join(ranks: &mut [Self]) {
        let (tokens, has_prompts): (f64, _) =
            (ranks.iter().map(Self::tokens).sum(), ranks.iter().any(|rank| rank.prompt_tokens > 0.0));
        // Decode steps are padded to one graph. Of nearly even steps with prompts only the exchange is, which is not counted.
        let padded = ranks.len() as f64 * ranks.iter().map(Self::tokens).fold(0.0, f64::max);
        let round = if has_prompts { (tokens, padded > 1.5 * tokens) } else { (padded, false) };
        ranks.iter_mut().for_each(|rank| rank.round_tokens = Some(round));
    }

    fn tokens(&self) -> f64 {
        self.prompt_tokens + self.decodes + self.draft_tokens
    }
}

impl Shape {
    /// A model on `tensor` ranks.
    #[must_use]
    pub fn new(model: &Model, tensor: usize) -> Self {
        let (spec, layout, ranks) = (&model.spec, model.layout, tensor.max(1) as f64);
        let mut shape = Self {
            ranks,
            data_ranks: 1.0,
            expert_layers: 0.0,
            fp8: model.weights == Precision::Fp8,
            kv8: matches!(layout.cache_dtype(), KvCacheDtype::Fp8 | KvCacheDtype::Plain(KvDtype::Int8)),
            layers: 0.0,
            hidden: spec.hidden_size as f64,
            vocab: spec.vocab_size as f64,
            dense_parameters: 0.0,
            expert_parameters: 0.0,
            expert_share: 0.0,
            windows: Vec::new(),
            state_bytes: 0.0,
        };
        for (index, layer) in spec.layers.iter().enumerate() {
            let query_dim =
                if let Mixer::Attention(attention) = &layer.mixer { attention.head_dim } else { spec.attention.query_dim };
            let pair_flops = 4.0 * (spec.attention.heads * query_dim) as f64 / ranks;
            shape.add_layer(layer);
            shape.add_caches(&spec.layers[spec.kv_source(index)].caches, pair_flops, layout.cache_dtype());
        }
        shape
    }

    /// The same as one of `data` data-parallel ranks that share the routed experts.
    #[must_use]
    pub fn with_data(self, data: usize) -> Self {
        let data_ranks = data.max(1) as f64;
        Self { data_ranks, expert_parameters: self.expert_parameters * self.data_ranks / data_ranks, ..self }
    }

    fn add_layer(&mut self, layer: &Layer) {
        let mut parameters = layer.weights().into_iter().map(|weight| weight.elements()).sum::<usize>() as f64;
        if let Mlp::Moe(moe) = &layer.mlp {
            let routed = (moe
                .experts
                .iter()
                .flat_map(|expert| [&expert.gate_up, &expert.down])
                .map(|linear| linear.rows() * linear.columns()))
            .sum::<usize>() as f64;
            parameters -= routed;
            self.expert_parameters += routed / self.ranks;
            self.expert_layers += 1.0;
            self.expert_share = moe.shape.chosen as f64 / moe.shape.count as f64;
        }
        self.dense_parameters += parameters / self.ranks;
        // The coefficients are those of layers with both halves.
        self.layers += if layer.mixer == Mixer::Absent || layer.mlp == Mlp::Absent { 0.5 } else { 1.0 };
    }

    /// Every entry within its window counts as read, although sparse attention reads fewer. Queries meet those of the first cache.
    fn add_caches(&mut self, caches: &[Cache], pair_flops: f64, dtype: KvCacheDtype) {
        for (index, cache) in caches.iter().enumerate() {
            let Some(entries) = cache.entries() else {
                self.state_bytes += cache.block_bytes(1, dtype) as f64 / self.ranks;
                continue;
            };
            let window = entries.window.map_or(f64::INFINITY, |window| window as f64);
            let at = self.windows.iter().position(|known| known.window == window).unwrap_or_else(|| {
                self.windows.push(Reads { window, layers: 0.0, pair_flops: 0.0, kv_bytes: 0.0 });
                self.windows.len() - 1
            });
            let (reads, is_first, tokens) = (&mut self.windows[at], f64::from(index == 0), entries.tokens_per_entry as f64);
            reads.layers += is_first;
            reads.pair_flops += is_first * pair_flops / tokens;
            // Ranks beyond the number of KV heads hold copies.
            reads.kv_bytes += entries.bytes(dtype) as f64 / tokens / self.ranks.min(entries.heads as f64);
        }
    }

    /// Microseconds from a step's start to its sampled tokens.
    #[must_use]
    pub fn step_us(&self, device: &Device, work: &Work) -> f64 {
        self.dense_us(device, work) + self.attention_us(device, work) + self.head_us(device, work)
    }

    pub(crate) fn part_us(&self, device: &Device, work: &Work, part: Part) -> f64 {
        match part {
            Part::Step => self.step_us(device, work),
            Part::Dense => self.dense_us(device, work),
            Part::Attention => self.attention_us(device, work),
            Part::Head => self.head_us(device, work),
        }
    }

    fn dense_us(&self, device: &Device, work: &Work) -> f64 {
        let (c, tokens) = (&device.coefficients, work.tokens());
        let (routed, is_uneven) = work.round_tokens.unwrap_or((tokens * self.data_ranks, false));
        // Tokens are taken to choose experts independently and evenly.
        let experts_read = if self.expert_share > 0.0 { 1.0 - (1.0 - self.expert_share).powf(routed) } else { 0.0 };
        let read = self.dense_parameters + self.expert_parameters * experts_read;
        let flops = 2.0 * (tokens * self.dense_parameters + routed * self.expert_parameters * self.expert_share);
        let (matmuls, quantising) = match self.fp8 {
            true => (matmul_us(device, read, flops / c.fp8_matmul_flops), c.fp8_layer_us),
            false => (matmul_us(device, 2.0 * read, flops / c.matmul_flops), 0.0),
        };
        let launches = c.layer_us + quantising + if work.prompt_tokens > 0.0 { c.prefill_layer_us } else { 0.0 };
        let activations = memory_us(device, tokens * self.hidden * c.activation_bytes);
        let exchanges = self.expert_layers * self.exchange_us(device, routed) * if is_uneven { 2.0 } else { 1.0 };
        matmuls + self.layers * (launches + activations + 2.0 * self.all_reduce_us(device, tokens)) + exchanges
    }

    /// An all-gather and a reduce-scatter in bf16, each half of an all-reduce. Uneven rounds use two whole ones.
    fn exchange_us(&self, device: &Device, tokens: f64) -> f64 {
        let c = &device.coefficients;
        let bytes = (2.0 + 2.0) * tokens * self.hidden * (self.data_ranks - 1.0) / self.data_ranks;
        c.all_reduce_us * self.data_ranks.log2() + bytes / (device.datasheet.peer_gb_per_s * 1e3 * c.all_reduce_bandwidth)
    }

    /// A ring moves each byte twice, except a rank's own part.
    fn all_reduce_us(&self, device: &Device, tokens: f64) -> f64 {
        let c = &device.coefficients;
        let bytes = 2.0 * tokens * self.hidden * 2.0 * (self.ranks - 1.0) / self.ranks;
        c.all_reduce_us * self.ranks.log2() + bytes / (device.datasheet.peer_gb_per_s * 1e3 * c.all_reduce_bandwidth)
    }

    fn attention_us(&self, device: &Device, work: &Work) -> f64 {
        let c = &device.coefficients;
        let flops = work.prompt_flops + c.attention_idle_tokens * work.prompt_context_flops;
        let prefill = compute_us(device, flops / c.attention_flops);
        let mut reads = 1.0;
        if work.prompt_tokens > 0.0 && work.decodes > 0.0 {
            let context = work.decode_context / work.decodes / self.layers;
            let misses = (work.decodes / REREAD_SEQUENCES).min(1.0) * context / (context + REREAD_CONTEXT_TOKENS);
            reads += c.mixed_rereads + c.mixed_cache_rereads * misses;
        }
        let bytes = reads * work.decode_bytes + 2.0 * work.decodes * self.state_bytes;
        let decode = memory_us(device, bytes / if self.kv8 { c.kv8_bandwidth } else { c.kv_bandwidth });
        prefill + decode + self.layers * (c.attention_layer_us + work.decodes * c.sequence_layer_ns / 1e3)
    }

    fn head_us(&self, device: &Device, work: &Work) -> f64 {
        if work.samples == 0.0 {
            return 0.0;
        }
        let (c, parameters) = (&device.coefficients, self.vocab * self.hidden / self.ranks);
        let matmul = matmul_us(device, 2.0 * parameters, 2.0 * parameters * work.samples / c.matmul_flops);
        matmul + memory_us(device, work.samples * self.vocab * c.logit_bytes)
    }
}

fn memory_us(device: &Device, bytes: f64) -> f64 {
    bytes / (device.datasheet.memory_gb_per_s * 1e3)
}

fn compute_us(device: &Device, flops: f64) -> f64 {
    flops / (device.datasheet.tflops * 1e6)
}

/// The roofline, with a rounded corner.
fn matmul_us(device: &Device, weight_bytes: f64, flops: f64) -> f64 {
    let (c, compute) = (&device.coefficients, compute_us(device, flops));
    let (memory, exponent) = (memory_us(device, weight_bytes / c.weight_bandwidth), c.overlap.max(1.0));
    let (longer, shorter) = (memory.max(compute), memory.min(compute));
    longer * (1.0 + (shorter / longer).powf(exponent)).powf(exponent.recip())
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::KvDtype;

    use super::*;

    fn ms(model: &str, tensor: usize, (chunk, decodes, context): (f64, f64, f64)) -> f64 {
        let (shape, mut work) = (Shape::new(&Model::open(model, KvDtype::Bf16, 16).unwrap(), tensor), Work::default());
        if chunk > 0.0 {
            work.prefill(&shape, context, chunk, true);
        }
        work.decode(&shape, context, decodes);
        shape.step_us(&Device::open("h100").unwrap(), &work) / 1e3
    }

    #[test]
    fn decode_is_bound_by_memory_and_prefill_by_compute() {
        let small = |step| ms("llama-8b", 1, step);
        // 15 GB of weights at 3.35 TB/s, and 14 GFLOP a token at 989 TFLOPS.
        assert!((4.5..7.5).contains(&small((0.0, 1.0, 256.0))));
        assert!((29.0..55.0).contains(&small((2048.0, 0.0, 0.0))));
        assert!(small((0.0, 32.0, 256.0)) < 1.25 * small((0.0, 1.0, 256.0)), "batching is nearly free");
        assert!(small((0.0, 32.0, 16_384.0)) > 3.0 * small((0.0, 32.0, 256.0)), "long contexts are not");
    }

    #[test]
    fn ranks_help_less_than_in_proportion() {
        for step in [(0.0, 8.0, 1024.0), (4096.0, 0.0, 0.0)] {
            let speedup = ms("llama-70b", 4, step) / ms("llama-70b", 8, step);
            assert!((1.2..1.95).contains(&speedup), "{speedup}");
        }
    }

    #[test]
    fn a_prompt_on_one_data_parallel_rank_slows_the_other() {
        let model = Model::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-mixtral"), KvDtype::Bf16, 16).unwrap();
        let (whole, device) = (Shape::new(&model, 1), Device::open("h100").unwrap());
        let (shape, mut ranks) = (whole.clone().with_data(2), [Work::default(); 2]);
        assert_eq!(2.0 * shape.expert_parameters, whole.expert_parameters);
        ranks[0].decode(&shape, 100.0, 8.0);
        let balanced_us = shape.step_us(&device, &ranks[0]);
        assert!(balanced_us > whole.step_us(&device, &ranks[0]), "the exchange costs more than tiny experts");
        ranks[1].prefill(&shape, 0.0, 8192.0, true);
        Work::join(&mut ranks);
        assert!(shape.step_us(&device, &ranks[0]) > 1.1 * balanced_us);
    }

    #[test]
    fn experts_and_windows_save_work() {
        let shape = |name: &str| {
            let path = format!("{}/../../tests/data/tiny-{name}", env!("CARGO_MANIFEST_DIR"));
            Shape::new(&Model::open(&path, KvDtype::Bf16, 16).unwrap(), 1)
        };
        let experts = shape("mixtral");
        assert!(experts.expert_share < 1.0 && experts.expert_parameters > 0.0 && experts.dense_parameters > 0.0);
        let (windowed, mut work) = (shape("gemma3"), Work::default());
        work.decode(&windowed, 1e6, 1.0);
        assert!(work.decode_context < 0.9 * 1e6 * windowed.layers);
    }
}
