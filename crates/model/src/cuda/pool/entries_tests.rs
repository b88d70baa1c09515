//! Caches of single vectors beside a model's own: in both backends, the same entries reach the same bytes of the host's pages.

use std::ops::Range;
use std::sync::Arc;

use millrace_checkpoint::spec::Cache;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_kernels::KvSlab;
use millrace_types::ids::Slot;
use millrace_types::layout::{KvDtype, KvLayout};
use tch::{Device, Kind, Tensor};

use crate::backend::{Backend, CacheId, Loader, PassInput, Row};
use crate::cpu::{self, Cpu};
use crate::cuda::{self, Cuda, mocks};
use crate::fast_paths::FastPaths;
use crate::forward::load;
use crate::{Compute, Settings};
use millrace_types::layout::Dtype;

const TABLE: [Slot; 3] = [Slot(3), Slot(0), Slot(2)];
/// Width and tokens of an entry of layer 1's caches after its first.
const ADDED: [(usize, usize); 3] = [(200, 1), (48, 4), (64, 16)];

struct Fixture {
    checkpoint: Checkpoint,
    spec: ModelSpec,
    layout: KvLayout,
    settings: Settings,
}

impl Fixture {
    fn new(dtype: Dtype, kv_dtype: KvDtype) -> Self {
        let checkpoint = Checkpoint::open(&mocks::tiny("tiny-llama-gqa-tied")).unwrap();
        let mut spec = checkpoint.spec();
        spec.layers[1].caches.extend(ADDED.map(|(dim, tokens)| Cache::vectors(dim, tokens, None)));
        let settings = Settings { device: Device::Cpu, dtype, slots: 4, block_tokens: 16, compute: Compute::fixed(2) };
        let layout = spec.kv_layout(kv_dtype, 16);
        assert!(spec.page_map(layout).of(1)[1].pages.len() > 1);
        Self { checkpoint, spec, layout, settings }
    }

    fn slab(&self) -> Arc<KvSlab> {
        KvSlab::new(self.layout.cell_bytes(), self.layout.layers.into(), 4).unwrap()
    }

    fn cpu(&self, slab: &Arc<KvSlab>) -> (Cpu, impl Loader<Cpu>) {
        let Settings { dtype, compute, .. } = self.settings;
        (Cpu::new(&self.spec, self.layout, slab, self.settings), cpu::Loader::new(&self.checkpoint, dtype, compute))
    }

    fn cuda(&self, slab: &Arc<KvSlab>, paths: FastPaths) -> (Cuda, impl Loader<Cuda>) {
        let loader = cuda::Loader { checkpoint: Some(&self.checkpoint), dtype: self.settings.dtype, device: Device::Cpu, paths };
        (
            Cuda::new(&self.spec, cuda::CudaSetup { layout: self.layout, slab, settings: self.settings, blocks: 3, paths })
                .unwrap(),
            loader,
        )
    }

    /// Of the sequence, which ends within its third block.
    fn tokens(&self) -> usize {
        2 * usize::from(self.layout.block_tokens) + 7
    }

    fn entries(&self, cache: usize) -> Tensor {
        let (dim, tokens) = ADDED[cache];
        mocks::noise(&[(self.tokens() / tokens) as i64, dim as i64], cache as u64).to_kind(Kind::Float)
    }

    fn places(&self, row: &Row, cache: usize, entries: Range<usize>) -> Tensor {
        let each = usize::from(self.layout.block_tokens) / ADDED[cache].1;
        Tensor::from_slice(&entries.map(|at| (row.table[at / each].0 as usize * each + at % each) as i64).collect::<Vec<_>>())
    }

    /// In chunks that end inside entries, pages and blocks.
    fn write<B: Backend>(&self, (mut backend, loader): (B, impl Loader<B>)) {
        let (model, tokens) = (load::model(&loader, &self.spec).unwrap(), vec![0; self.tokens()]);
        for chunk in [0..3, 3..4, 4..21, 21..tokens.len() - 1, tokens.len() - 1..tokens.len()] {
            let rows = [Row::of(&tokens[chunk.clone()], chunk.start as u32, &TABLE)];
            let mut pass = backend.begin(PassInput { rows: &rows, tail: None, prefetches: &[] }).unwrap();
            for (cache, (_, each)) in ADDED.into_iter().enumerate() {
                let new = chunk.start / each..chunk.end / each;
                let entries = self.entries(cache).narrow(0, new.start as i64, new.len() as i64);
                let places = self.places(&backend.placed(&rows)[0], cache, new);
                backend.write_entries(CacheId { layer: 1, cache: 1 + cache }, &places, &entries).unwrap();
            }
            backend.write_back(&mut pass, &model.layers[1], &mut |_| ()).unwrap();
            backend.finish(pass, &mut |_| ()).unwrap();
        }
    }

    /// A backend that has not written them gathers all entries, forwards and backwards.
    fn check<B: Backend>(&self, mut backend: B, tolerance: f64) {
        let rows = [Row::of(&[0], self.tokens() as u32, &TABLE)];
        let _pass = backend.begin(PassInput { rows: &rows, tail: None, prefetches: &[] }).unwrap();
        for (cache, kind) in (0..ADDED.len()).flat_map(|cache| [(cache, Kind::Float), (cache, Kind::BFloat16)]) {
            let want = self.entries(cache);
            let places = self.places(&backend.placed(&rows)[0], cache, 0..want.size()[0] as usize);
            let got =
                backend.gather_entries(CacheId { layer: 1, cache: 1 + cache }, &Tensor::cat(&[&places, &places.flip(0)], 0), kind);
            let (got, want) = (got.unwrap(), Tensor::cat(&[&want, &want.flip(0)], 0));
            let error = (got.to_kind(Kind::Float) - want).abs().max().double_value(&[]);
            assert!(got.kind() == kind && error <= tolerance, "cache {cache} of {:?} as {kind:?}: {error}", self.layout);
        }
    }
}

#[test]
fn entries_that_one_backend_writes_are_gathered_by_any() {
    let _driver = mocks::ops();
    let (fixture, all_paths) = (Fixture::new(Dtype::Bf16, Dtype::Bf16.into()), [FastPaths::ALL, FastPaths::ALL_ON_MOCK_DRIVER]);
    let slabs = [(); 3].map(|()| fixture.slab());
    fixture.write(fixture.cpu(&slabs[0]));
    slabs[1..].iter().zip(all_paths).for_each(|(slab, paths)| fixture.write(fixture.cuda(slab, paths)));
    for slab in &slabs {
        fixture.check(fixture.cpu(slab).0, 0.0);
        all_paths.into_iter().for_each(|paths| fixture.check(fixture.cuda(slab, paths).0, 0.0));
    }
}

#[test]
fn entries_are_converted_to_the_kv_dtype_and_back() {
    for (kv_dtype, tolerance) in [(KvDtype::F32, 0.0), (KvDtype::Int8, 0.01)] {
        let fixture = Fixture::new(Dtype::F32, kv_dtype);
        let slab = fixture.slab();
        fixture.write(fixture.cpu(&slab));
        fixture.check(fixture.cpu(&slab).0, tolerance);
    }
    for (kv_dtype, tolerance) in [(Dtype::F32.into(), 0.0), (KvDtype::Fp8, 1.0 / 32.0)] {
        let fixture = Fixture::new(Dtype::F32, kv_dtype);
        let slab = fixture.slab();
        fixture.write(fixture.cuda(&slab, FastPaths::ALL));
        fixture.check(fixture.cuda(&slab, FastPaths::ALL).0, tolerance);
    }
}

#[test]
fn the_cpu_refuses_an_entry_outside_the_pool() {
    let fixture = Fixture::new(Dtype::F32, Dtype::F32.into());
    let (backend, _) = fixture.cpu(&fixture.slab());
    for place in [-1, 4 * i64::from(fixture.layout.block_tokens)] {
        let refused = backend.gather_entries(CacheId { layer: 1, cache: 1 }, &Tensor::from_slice(&[place]), Kind::Float);
        assert!(refused.unwrap_err().to_string().contains(&format!("names entry {place} of")));
    }
}
