//! Attention of a step over the device's pool. vLLM's paged FlashAttention computes all rows in one call, where it takes them.
//!
//! Otherwise rows of one token go to our paged kernel, and longer rows to LibTorch over their gathered context, with its flash operator
//! where that takes the shape and else with a mask.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{AttentionShape, GpuNeeds, Mixer};
use millrace_kernels::cuda::{CellShape, Flash, FlashCall, TorchTensor, attention_kernel};
use millrace_simd::attention::DecodeShape;
use millrace_types::layout::KvDtype;
use tch::{Kind, TchError, Tensor};

use crate::ModelError;
use crate::backend::{attention_shape, element};
use crate::cuda::CudaSetup;
use crate::cuda::latent::expanded_dim;
use crate::cuda::paged::Paged;
use crate::cuda::plan::{Batch, Chunk, Packed, Plan, View};
use crate::cuda::pool::Pool;
use crate::cuda::vllm::{Kernels, PagedCall, PagedFlash};
use crate::fast_paths::FastPath;
use crate::tensors::{self, Sdpa};
use millrace_types::layout::Dtype;

/// What attention needs beside the cells.
pub(super) struct Attention {
    /// Of each layer.
    pub(super) windows: Vec<Option<usize>>,
    /// What a token sees of a window, and the soft cap of scores.
    pub(super) model: AttentionShape,
    /// The engine's type.
    pub(super) kind: Kind,
    /// For each window that attention layers have.
    pub(super) views: Vec<View>,
    /// See [`flash`].
    flash: Option<Flash>,
    paged: Option<&'static PagedFlash>,
}

impl Attention {
    /// See [`flash`] for `capability`.
    pub(super) fn new(spec: &ModelSpec, setup: CudaSetup<'_>, capability: Option<(i32, i32)>) -> Self {
        let CudaSetup { layout, settings, paths, .. } = setup;
        // Our paged kernel takes sinks and a soft cap.
        let (kind, own_kernels) = (tensors::kind(settings.dtype), paths.kernels_on(settings.device).is_some());
        // Its contexts begin with a block, so it cannot leave out the first position for a draft head.
        let paged = PagedFlash::on(settings.device, kind, paths).filter(|_| spec.attention.context(1, None).start == 0);
        let mut all = Self { windows: spec.windows(), model: spec.attention, kind, views: Vec::new(), flash: None, paged };
        let is_capped = spec.attention.softcap.is_some();
        for (index, layer) in spec.layers.iter().enumerate() {
            let Some(shape) = attention_shape(spec, index, layout.block_tokens, element(settings.dtype.into())) else { continue };
            let has_sinks = matches!(&layer.mixer, Mixer::Attention(heads) if heads.sinks.is_some());
            let pages = attention_kernel(&shape).is_some() && (own_kernels || !(is_capped || has_sinks));
            let found =
                flash(expanded_dim(layer, &shape), settings.dtype, capability).filter(|_| paths.has(FastPath::Flash) && !is_capped);
            let cells = CellShape::new(shape, layout.dtype == KvDtype::Fp8);
            // A chunk of attention has a table of its own.
            let has_tables = !spec.attention.chunked || layer.window.is_none_or(|chunk| chunk.is_multiple_of(shape.block_tokens));
            let paged = match paged.filter(|paged| has_tables && paged.takes(&cells, has_sinks, settings.device)) {
                Some(paged) if !paged.takes_decodes(has_sinks) => Paged::Prompts,
                Some(paged) if !paged.suits_drafts() && own_kernels && pages => Paged::Decodes,
                Some(_) => Paged::Always,
                None => Paged::Never,
            };
            match all.views.iter_mut().find(|view| view.window == layer.window) {
                Some(view) => {
                    (view.pages, view.flash) = (view.pages && pages, view.flash && found.is_some());
                    view.paged = view.paged.min(paged);
                }
                None => all.views.push(View { window: layer.window, pages, flash: found.is_some(), paged }),
            }
            all.flash = all.flash.or(found);
        }
        all
    }

    /// The flash operator, if a layer's plan counts on it.
    pub(super) fn flash_of(&self, layer: usize) -> Option<&Flash> {
        self.flash.as_ref().filter(|_| self.views.iter().any(|view| view.window == self.windows[layer] && view.flash))
    }

    /// Paged FlashAttention for a layer, if the plan is for that. With MLA, `queries` are the rotary part and the rest.
    pub(super) fn by_pages(
        &self,
        (layer, sinks): (usize, Option<&Tensor>),
        (queries, latent_queries): (&Tensor, Option<&Tensor>),
        plan: &Plan,
        pool: &Pool,
    ) -> Result<Option<Tensor>, ModelError> {
        let Some((flash, rows)) = self.paged.zip(plan.of(self.windows[layer]).paged.as_ref()) else { return Ok(None) };
        let (shape, cells) = (pool.shape(layer), pool.layer_to_read(layer)?);
        let part = |part| cells.f_select(1, part)?.f_transpose(1, 2);
        let kv = match shape.latent {
            None => [part(0)?, part(1)?],
            Some(rank) => [part(0)?.f_slice(3, rank as i64, None, 1)?, part(0)?.f_narrow(3, 0, rank as i64)?],
        };
        let (scale, softcap) = (shape.scale.into(), self.model.softcap);
        flash.attend(&PagedCall { queries, latent_queries, kv, rows, scale, softcap, sinks }).map(Some)
    }

    /// `queries`: `[tokens, heads, head_dim]`. Gives `[tokens, heads, value_dim]`. Both are in the engine's type.
    /// `sinks`: `[heads]`.
    pub(super) fn attend(
        &self,
        (layer, sinks): (usize, Option<&Tensor>),
        queries: &Tensor,
        plan: &Plan,
        pool: &Pool,
    ) -> Result<Tensor, ModelError> {
        if let Some(attended) = self.by_pages((layer, sinks), (queries, None), plan, pool)? {
            return Ok(attended);
        }
        let Batch { chunks, singles, .. } = plan.of(self.windows[layer]);
        let single = match singles {
            None => None,
            Some(singles) => {
                let queries =
                    singles.index.as_ref().map_or_else(|| Ok(queries.shallow_clone()), |index| queries.f_index_select(0, index))?;
                Some((pool.attend(layer, &queries, singles, (sinks, self.model.softcap))?, &singles.index))
            }
        };
        match (single, chunks.as_slice()) {
            (Some((attended, None)), _) => Ok(attended),
            (None, [chunk]) => self.chunk((layer, sinks), queries, chunk, pool),
            (single, chunks) => {
                let sides = [plan.tokens(), pool.shape(layer).heads as i64, pool.shape(layer).value_dim() as i64];
                let mut out = Tensor::f_empty(sides, (self.kind, queries.device()))?;
                for chunk in chunks {
                    let attended = self.chunk((layer, sinks), queries, chunk, pool)?;
                    out.f_narrow(0, chunk.tokens.start, chunk.tokens.end - chunk.tokens.start)?.f_copy_(&attended)?;
                }
                if let Some((attended, Some(index))) = single {
                    let _ = out.f_index_copy_(0, index, &attended)?;
                }
                Ok(out)
            }
        }
    }

    /// A chunk over its gathered context: `[tokens, heads, value_dim]`.
    fn chunk(
        &self,
        (layer, sinks): (usize, Option<&Tensor>),
        queries: &Tensor,
        chunk: &Chunk,
        pool: &Pool,
    ) -> Result<Tensor, ModelError> {
        let own = queries.f_narrow(0, chunk.tokens.start, chunk.tokens.end - chunk.tokens.start)?;
        let kv = pool.gather(layer, &chunk.table, chunk.gathered)?;
        let row = Gathered { queries: &own, kv: &kv, sinks, shape: pool.shape(layer), packed: chunk.packed.as_ref() };
        match (self.flash_of(layer), &chunk.mask) {
            (Some(flash), None) => row.by_flash(flash, self.windows[layer]),
            (_, mask) => row.by_sdpa(mask.as_ref(), self.model.softcap),
        }
    }
}

/// The flash operator of a device, if there is one and it takes such heads. `capability` is `None` for the CPU, where only tests have one.
pub(crate) fn flash(head_dim: usize, dtype: Dtype, capability: Option<(i32, i32)>) -> Option<Flash> {
    let (device_type, major) = capability.map_or(("cpu", i32::MAX), |(major, _)| ("cuda", major));
    Flash::find(device_type).filter(|_| GpuNeeds::flash_takes_heads(head_dim, dtype.into(), major))
}

/// A row and its context, which ends with the row's own tokens.
pub(super) struct Gathered<'a> {
    /// `[tokens, heads, head_dim]`.
    pub(super) queries: &'a Tensor,
    /// `[parts, kv_heads, context, head_dim]`.
    pub(super) kv: &'a Tensor,
    pub(super) sinks: Option<&'a Tensor>,
    pub(super) shape: &'a DecodeShape,
    /// For several rows, which only [`Self::by_flash`] takes.
    pub(super) packed: Option<&'a Packed>,
}

impl Gathered<'_> {
    pub(super) fn by_flash(&self, flash: &Flash, window: Option<usize>) -> Result<Tensor, ModelError> {
        // One row is a batch of one, and packed rows have no such dimension.
        let batched = |tensor: &Tensor| if self.packed.is_some() { Ok(tensor.shallow_clone()) } else { tensor.f_unsqueeze(0) };
        let unbatched = |tensor: Tensor| if self.packed.is_some() { Ok(tensor) } else { tensor.f_squeeze_dim(0) };
        let (queries, kv) = (batched(self.queries)?, self.kv.f_transpose(1, 2)?);
        let (keys, values) = (batched(&kv.f_select(0, 0)?)?, batched(&kv.f_select(0, 1)?)?);
        let longest = self.packed.map_or([self.queries.size()[0], kv.size()[1]], |packed| packed.longest);
        let (mut out, mut log_sum_exp) = (Tensor::new(), Tensor::new());
        let inputs = [queries.as_ptr(), keys.as_ptr(), values.as_ptr()].map(TorchTensor::new);
        let results = [out.as_mut_ptr(), log_sum_exp.as_mut_ptr()].map(|tensor| TorchTensor::new(tensor));
        let mut call = FlashCall::new(inputs, longest, self.shape.scale.into(), results);
        call.window = window;
        call.packed = self.packed.map(|packed| packed.numbers.each_ref().map(|numbers| TorchTensor::new(numbers.as_ptr())));
        flash.attend(&call).map_err(|error| TchError::Torch(error.to_string()))?;
        let mut out = unbatched(out)?;
        let Some(sinks) = self.sinks else { return Ok(out) };
        // A sink adds e^sink to the softmax's denominator.
        let share = unbatched(log_sum_exp)?.f_transpose(0, 1)?.f_sub(sinks)?.f_sigmoid()?;
        Ok(out.f_mul_(&share.f_unsqueeze(2)?)?)
    }

    /// Causal without a mask. Each KV head is a batch entry, which its query heads read through a stride of 0 instead of a copy.
    pub(super) fn by_sdpa(&self, mask: Option<&Tensor>, softcap: Option<f64>) -> Result<Tensor, ModelError> {
        let (kv_heads, group) = (self.shape.kv_heads as i64, (self.shape.heads / self.shape.kv_heads) as i64);
        let queries = self.queries.f_reshape([self.queries.size()[0], kv_heads, group, -1])?.f_permute([1, 2, 0, 3])?;
        let part = |part| self.kv.f_select(0, part)?.f_unsqueeze(1)?.f_expand([-1, group, -1, -1], false);
        let values = match self.shape.latent {
            None => part(1)?,
            Some(rank) => part(0)?.f_narrow(3, 0, rank as i64)?,
        };
        let sdpa = Sdpa { mask, scale: self.shape.scale.into(), grouped: false };
        let attended = match softcap {
            Some(cap) => sdpa.attend_capped([&queries, &part(0)?, &values], cap)?,
            None => sdpa.attend([&queries, &part(0)?, &values], self.sinks)?,
        };
        Ok(attended.f_permute([2, 0, 1, 3])?.f_flatten(1, 2)?)
    }
}

#[cfg(test)]
mod tests {
    use millrace_checkpoint::Checkpoint;
    use millrace_simd::element::Element;
    use millrace_types::engine::StepInput;
    use millrace_types::layout::{KvDtype, KvLayout, KvParts};
    use tch::Device;

    use super::*;
    use crate::cuda::{mocks, plan};
    use crate::{Compute, ModelEngine, Settings, bench};

    const SHAPE: DecodeShape =
        DecodeShape { heads: 6, kv_heads: 2, head_dim: 16, latent: None, block_tokens: 16, element: Element::Bf16, scale: 0.9 };

    const LAYOUT: KvLayout =
        KvLayout { layers: 1, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 16, block_tokens: 16, dtype: KvDtype::Bf16 };

    #[test]
    fn flash_is_used_only_for_what_it_takes() {
        let takes = GpuNeeds::flash_takes;
        assert_eq!([20, 80, 256, 264].map(|head_dim| takes(KvLayout { head_dim, ..LAYOUT }, 8)), [false, true, true, false]);
        assert!(!takes(LAYOUT, 7) && !takes(KvLayout { dtype: KvDtype::F32, ..LAYOUT }, 9));
        assert!(!takes(KvLayout { parts: KvParts::Latent, ..LAYOUT }, 9));
    }

    fn compare_row(flash: &Flash, (tokens, context): (usize, usize), window: Option<usize>) {
        let (queries, kv) = (mocks::noise(&[tokens as i64, 6, 16], 1), mocks::noise(&[2, 2, context as i64, 16], 2));
        let exact = [&queries, &kv].map(|tensor| tensor.to_kind(Kind::Float));
        let mask = plan::mask(context - tokens..context, 0, window, Device::Cpu).unwrap();
        for sinks in [None, Some(&(mocks::noise(&[6], 3).to_kind(Kind::Float) * 3.0))] {
            let got = Gathered { queries: &queries, kv: &kv, sinks, shape: &SHAPE, packed: None }.by_flash(flash, window).unwrap();
            let want = Gathered { queries: &exact[0], kv: &exact[1], sinks, shape: &SHAPE, packed: None }
                .by_sdpa(Some(&mask), None)
                .unwrap();
            let error = mocks::relative_error(&got, &want);
            assert!(got.kind() == Kind::BFloat16 && error < 0.005, "{tokens} of {context}, window {window:?}: {error}");
        }
    }

    /// The logits of a decode and three chunks, two of them on cached prefixes, and the operator's calls for them.
    fn several_rows(model: &str, calls: &std::path::Path, together: bool) -> (Tensor, usize) {
        let settings =
            Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots: 16, block_tokens: 16, compute: Compute::fixed(1) };
        let mut engine =
            ModelEngine::with_cuda_backend(&Checkpoint::open(&mocks::tiny(model)).unwrap(), settings, settings.slots).unwrap();
        let tokens: Vec<u32> = (0..100).map(|i| i * 37 % 290).collect();
        let row = |(index, at): (usize, std::ops::Range<usize>)| {
            bench::greedy_row(&tokens[index..][at.clone()], at.start, 4 * index..4 * index + 4)
        };
        let mut run = |rows: &[_]| engine.logits(&StepInput::new(rows.to_vec()), &mut |_| ()).unwrap();
        [(0, 0..9), (1, 0..41), (3, 0..16)].into_iter().for_each(|prefix| drop(run(&[row(prefix)])));
        std::fs::write(calls, "").unwrap();
        let rows = [(0, 9..10), (1, 41..46), (2, 0..19), (3, 16..32)].map(row);
        let logits: Vec<f32> = rows.chunks(if together { rows.len() } else { 1 }).flat_map(&mut run).collect();
        (Tensor::from_slice(&logits), std::fs::read(calls).unwrap().len())
    }

    /// The logits after each of three chunks, the last a short one on a long prefix, and the number of layers.
    fn chunked_logits(model: &str, dtype: Dtype) -> (Tensor, usize) {
        let settings = Settings { device: Device::Cpu, dtype, slots: 8, block_tokens: 16, compute: Compute::fixed(1) };
        let mut engine =
            ModelEngine::with_cuda_backend(&Checkpoint::open(&mocks::tiny(model)).unwrap(), settings, settings.slots).unwrap();
        let tokens: Vec<u32> = (0..100).map(|i| i * 37 % 290).collect();
        let logits = [0..50, 50..97, 97..100].map(|chunk| {
            let row = bench::greedy_row(&tokens[chunk.clone()], chunk.start, (0..7).rev());
            engine.logits(&StepInput::new(vec![row]), &mut |_| ()).unwrap()
        });
        (Tensor::from_slice(&logits.concat()), engine.layout().layers.into())
    }

    mod slow {
        use super::*;

        /// One test, because the operator is loaded once and its calls are counted.
        #[test]
        fn flash_agrees_with_masked_attention() {
            let folder = tempfile::tempdir().unwrap();
            let calls = folder.path().join("calls");
            assert!(flash(SHAPE.head_dim, Dtype::Bf16, None).is_none());
            mocks::load_flash(&calls);
            let flash = flash(SHAPE.head_dim, Dtype::Bf16, None).unwrap();
            for (tokens, context) in [(1, 1), (1, 40), (9, 9), (3, 200), (30, 50)] {
                for window in [None, Some(1), Some(4), Some(39), Some(40), Some(1 << 32)] {
                    compare_row(&flash, (tokens, context), window);
                }
            }
            crate::cuda::latent::compare_expanded_with_absorbed(&flash);
            let (queries, kv) = (mocks::noise(&[2, 6, 16], 1).to_kind(Kind::Float), mocks::noise(&[2, 2, 2, 16], 2));
            let refused = Gathered { queries: &queries, kv: &kv, sinks: None, shape: &SHAPE, packed: None }.by_flash(&flash, None);
            assert!(refused.unwrap_err().to_string().contains("flash attention failed"));
            for model in ["tiny-llama-gqa-tied", "tiny-gemma3-softcap", "tiny-mistral", "tiny-gpt-oss", "tiny-deepseek-v2"] {
                std::fs::write(&calls, "").unwrap();
                let (exact, layers) = chunked_logits(model, Dtype::F32);
                assert_eq!(std::fs::read(&calls).unwrap().len(), 0, "{model}");
                let error = mocks::relative_error(&chunked_logits(model, Dtype::Bf16).0, &exact);
                assert!(error < 0.1, "{model}: {error}");
                // The last layer attends for one token only.
                assert!(std::fs::read(&calls).unwrap().len() >= 3 * (layers - 1), "{model}");
                let (apart, calls_apart) = several_rows(model, &calls, false);
                let (together, count) = several_rows(model, &calls, true);
                let error = mocks::relative_error(&together, &apart);
                assert!(
                    error < 0.02 && (layers - 1..calls_apart).contains(&count),
                    "{model}: {error} in {count} of {calls_apart} calls"
                );
            }
        }
    }
}
