//! The time of one step: a roofline for the matmuls, attention by its FLOPs or its bytes, and the all-reduces of tensor parallelism.

mod draft;
mod experts;
mod latent;

pub use draft::DraftHead;
use millrace_checkpoint::spec::{Cache, Layer, Mixer, Mlp};
use millrace_types::layout::KvDtype;

use self::experts::{Experts, Round};
use self::latent::Latents;
use crate::{Device, Model, Part, Precision};

/// Mixed steps reread the most KV from this many decodes on.
const REREAD_SEQUENCES: f64 = 128.0;
/// At this mean context, half of those rereads miss the L2 cache.
const REREAD_CONTEXT_TOKENS: f64 = 2500.0;

/// What one tensor-parallel rank computes of a model, over all pipeline stages.
#[derive(Clone, Debug, PartialEq)]
pub struct Shape {
    ranks: f64,
    /// The data-parallel ranks that share the routed experts.
    data_ranks: f64,
    /// The token budget of a rank's step.
    step_tokens: f64,
    fp8: bool,
    kv8: bool,
    layers: f64,
    hidden: f64,
    vocab: f64,
    /// Parameters that every token uses, without the LM head.
    dense_parameters: f64,
    experts: Experts,
    latents: Latents,
    /// The share of `latents` that a pass computes: less than 1 in a draft head.
    latent_share: f64,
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
    /// The cached tokens before all chunks. This sum and the next three are for one layer without a window.
    prompt_cached: f64,
    /// Query tokens times their contexts.
    prompt_pairs: f64,
    decode_pairs: f64,
    draft_pairs: f64,
    /// `None`: all data-parallel ranks have as many tokens as this one.
    round: Option<Round>,
}

impl Work {
    /// Adds a chunk of `tokens` after `cached` ones.
    pub fn prefill(&mut self, shape: &Shape, cached: f64, tokens: f64, samples: bool) {
        for Reads { window, pair_flops, .. } in &shape.windows {
            self.prompt_flops += pair_flops * tokens * (cached + tokens / 2.0).min(*window);
            self.prompt_context_flops += pair_flops * (cached + tokens).min(*window);
        }
        self.prompt_cached += cached;
        self.prompt_pairs += tokens * (cached + tokens / 2.0);
        self.prompt_tokens += tokens;
        self.samples += f64::from(samples);
    }

    /// Adds one token for each of `sequences` that have `context` tokens.
    pub fn decode(&mut self, shape: &Shape, context: f64, sequences: f64) {
        for Reads { window, layers, kv_bytes, .. } in &shape.windows {
            self.decode_context += sequences * layers * context.min(*window);
            self.decode_bytes += sequences * kv_bytes * context.min(*window);
        }
        self.decode_pairs += sequences * context;
        self.decodes += sequences;
        self.samples += sequences;
    }

    /// Makes the work of each data-parallel rank a part of one round.
    pub fn join(ranks: &mut [Self]) {
        let round = Round::of(ranks);
        for rank in ranks {
            rank.round = Some(round);
        }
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
            step_tokens: f64::INFINITY,
            fp8: model.weights == Precision::Fp8,
            kv8: matches!(layout.dtype, KvDtype::Fp8 | KvDtype::Int8),
            layers: 0.0,
            hidden: spec.hidden_size as f64,
            vocab: spec.vocab_size as f64,
            dense_parameters: 0.0,
            experts: Experts::default(),
            latents: Latents::default(),
            latent_share: 1.0,
            windows: Vec::new(),
            state_bytes: 0.0,
        };
        for (index, layer) in spec.layers.iter().enumerate() {
            let query_dim =
                if let Mixer::Attention(attention) = &layer.mixer { attention.head_dim } else { spec.attention.query_dim };
            let pair_flops = 4.0 * (spec.attention.heads * query_dim) as f64 / ranks;
            shape.add_layer(layer);
            if !shape.latents.add_layer(layer, ranks, layout.dtype) {
                shape.add_caches(&spec.layers[spec.kv_source(index)].caches, pair_flops, layout.dtype);
            }
        }
        shape.dense_parameters += shape.latents.copied_parameters * (1.0 - ranks.recip());
        shape
    }

    /// The same as one of `data` data-parallel ranks that share the routed experts.
    #[must_use]
    pub fn with_data(self, data: usize) -> Self {
        Self { data_ranks: data.max(1) as f64, ..self }
    }

    /// The same with a token budget for each rank's step. A group divides a round of more tokens into several exchanges.
    #[must_use]
    pub fn with_step_tokens(self, tokens: u32) -> Self {
        Self { step_tokens: tokens.max(1).into(), ..self }
    }

    /// Whether the model, on these ranks, has the part.
    #[must_use]
    pub fn has(&self, part: Part) -> bool {
        match part {
            Part::Experts => self.experts.layers > 0.0,
            Part::Exchange => self.experts.layers > 0.0 && self.data_ranks > 1.0,
            Part::LatentAttention => self.latents.layers > 0.0,
            Part::Step | Part::Dense | Part::Attention | Part::Head => true,
        }
    }

    fn add_layer(&mut self, layer: &Layer) {
        let read = layer.weights().into_iter().filter(|weight| !weight.is_ngram_table());
        let mut parameters = read.map(|weight| weight.elements()).sum::<usize>() as f64;
        if let Mlp::Moe(moe) = &layer.mlp {
            self.experts.add_layer(moe);
            parameters -= self.experts.parameters;
        }
        self.dense_parameters += parameters / self.ranks;
        // The coefficients are those of layers with both halves.
        self.layers += if layer.mixer == Mixer::Absent || layer.mlp == Mlp::Absent { 0.5 } else { 1.0 };
    }

    /// Queries meet the entries of the first cache.
    fn add_caches(&mut self, caches: &[Cache], pair_flops: f64, dtype: KvDtype) {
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
            Part::Experts => self.experts_us(device, work),
            Part::Exchange => self.exchange_us(device, work),
            Part::LatentAttention => self.latent_layer_us(device, work),
        }
    }

    fn dense_us(&self, device: &Device, work: &Work) -> f64 {
        let tokens = work.tokens();
        let matmuls = self.matmuls_us(device, self.dense_parameters, 2.0 * tokens * self.dense_parameters);
        let each_layer = self.layer_overhead_us(device, work) + 2.0 * self.all_reduce_us(device, tokens);
        matmuls + self.layers * each_layer + self.moe_us(device, work)
    }

    /// Matmuls that read so many parameters, in the format of the weights.
    fn matmuls_us(&self, device: &Device, parameters: f64, flops: f64) -> f64 {
        let c = &device.coefficients;
        match self.fp8 {
            true => matmul_us(device, parameters, flops / c.fp8_matmul_flops),
            false => matmul_us(device, 2.0 * parameters, flops / c.matmul_flops),
        }
    }

    /// A layer's kernel launches and activations.
    fn layer_overhead_us(&self, device: &Device, work: &Work) -> f64 {
        let c = &device.coefficients;
        let quantising = if self.fp8 { c.fp8_layer_us } else { 0.0 };
        let launches = c.layer_us + quantising + if work.prompt_tokens > 0.0 { c.prefill_layer_us } else { 0.0 };
        launches + memory_us(device, work.tokens() * self.hidden * c.activation_bytes)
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
        let launches = self.layers * (c.attention_layer_us + work.decodes * c.sequence_layer_ns / 1e3);
        prefill + decode + launches + self.latent_us(device, work)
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

fn matmul_us(device: &Device, weight_bytes: f64, flops: f64) -> f64 {
    roofline_us(device, memory_us(device, weight_bytes / device.coefficients.weight_bandwidth), compute_us(device, flops))
}

/// The longer of a memory time and a compute time, with a rounded corner.
fn roofline_us(device: &Device, memory: f64, compute: f64) -> f64 {
    let exponent = device.coefficients.overlap.max(1.0);
    let (longer, shorter) = (memory.max(compute), memory.min(compute));
    if shorter == 0.0 {
        return longer;
    }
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
        ranks[0].decode(&shape, 100.0, 8.0);
        let balanced_us = shape.step_us(&device, &ranks[0]);
        assert!(balanced_us > whole.step_us(&device, &ranks[0]), "the exchange costs more than tiny experts");
        ranks[1].prefill(&shape, 0.0, 8192.0, true);
        Work::join(&mut ranks);
        assert!(shape.step_us(&device, &ranks[0]) > 1.1 * balanced_us);
    }

    fn deepseek() -> Shape {
        Shape::new(&Model::open("deepseek-v3.2", KvDtype::Fp8, 64).unwrap().with_weights(Precision::Fp8), 1)
    }

    #[test]
    fn sparse_attention_hardly_slows_with_the_context() {
        let shape = deepseek();
        let decode_us = |context| {
            let mut work = Work::default();
            work.decode(&shape, context, 16.0);
            shape.latent_layer_us(&Device::open("h100").unwrap(), &work)
        };
        // vLLM takes 281 and 396 us, and with dense MLA 208 and 935.
        assert!((230.0..330.0).contains(&decode_us(2048.0)), "{}", decode_us(2048.0));
        assert!((330.0..460.0).contains(&decode_us(131_072.0)), "{}", decode_us(131_072.0));
    }

    #[test]
    fn an_exchange_is_padded_reduced_or_divided_as_in_the_engine() {
        let device = Device::open("h100").unwrap();
        let shape = deepseek().with_data(4).with_step_tokens(2048);
        let us = |chunks: [u32; 4]| {
            let mut ranks = [Work::default(); 4];
            for (rank, tokens) in ranks.iter_mut().zip(chunks) {
                rank.prefill(&shape, 0.0, tokens.into(), false);
            }
            Work::join(&mut ranks);
            [shape.experts_us(&device, &ranks[0]), shape.exchange_us(&device, &ranks[0])]
        };
        let [experts, exchange] = us([512; 4]);
        assert_eq!(us([2048; 4]), [4.0 * experts, 4.0 * exchange]);
        let padded = us([512, 512, 512, 0]);
        assert!(padded[0] < experts && padded[1] == exchange);
        let reduced = us([2048, 0, 0, 0]);
        assert!(reduced[0] == experts && reduced[1] > 1.4 * exchange);
    }

    #[test]
    fn experts_and_windows_save_work() {
        let shape = |name: &str| {
            let path = format!("{}/../../tests/data/tiny-{name}", env!("CARGO_MANIFEST_DIR"));
            Shape::new(&Model::open(&path, KvDtype::Bf16, 16).unwrap(), 1)
        };
        let experts = shape("mixtral");
        assert!(experts.experts.parameters > 0.0 && experts.dense_parameters > 0.0);
        let (windowed, mut work) = (shape("gemma3"), Work::default());
        work.decode(&windowed, 1e6, 1.0);
        assert!(work.decode_context < 0.9 * 1e6 * windowed.layers);
    }
}
