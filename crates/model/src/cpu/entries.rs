//! Writes, gathers and scores single entries of a cache of vectors, in the pages of the slab.

use millrace_checkpoint::spec::{CachePages, Entries};
use millrace_kernels::KvSlab;
use millrace_simd::convert;
use millrace_simd::element::Element;
use millrace_simd::indexer::IndexQuery;
use millrace_simd::product::Products;
use millrace_simd::team::Team;
use millrace_types::layout::KvParts;
use tch::{Device, Kind, Tensor};

use crate::{ModelError, tensors};

/// Numbers that one thread copies at a time.
const SHARE_NUMBERS: usize = 1 << 15;
/// Keys that are widened and scored at a time: whole tiles of every instruction set, within a first-level cache.
const SCORED_KEYS: usize = 48;

/// One head of a cache in the slab. See [`crate::backend::Backend::gather_entries`] for its places.
pub(super) struct Vectors<'a> {
    slab: &'a KvSlab,
    placed: &'a CachePages,
    element: Element,
    dim: usize,
    /// Where the head's entries begin in a page.
    offset: usize,
}

/// Neighbouring entries of one page.
struct Run {
    slot: usize,
    page: usize,
    /// The page's index of the first.
    first: usize,
    count: usize,
}

impl<'a> Vectors<'a> {
    pub(super) fn new(slab: &'a KvSlab, placed: &'a CachePages, head: usize, element: Element) -> Self {
        let Some(&Entries { parts: KvParts::Latent, dim, .. }) = placed.cache.entries() else {
            panic!("{:?} has no single vectors", placed.cache);
        };
        let offset = placed.offset + head * placed.page_entries * element.vector_bytes(dim);
        Self { slab, placed, element, dim, offset }
    }

    pub(super) fn write(&self, places: &Tensor, entries: &Tensor, team: &Team) -> Result<(), ModelError> {
        let (places, numbers, vector) = (self.checked(places)?, tensors::to_f32(entries)?, self.element.vector_bytes(self.dim));
        if numbers.len() != places.len() * self.dim {
            return Err(ModelError::Numbers { got: numbers.len(), shape: vec![places.len() as i64, self.dim as i64] });
        }
        let share = self.share();
        team.each(places.len().div_ceil(share), 1, |index| {
            let mut vectors = numbers[index * share * self.dim..].chunks_exact(self.dim);
            for run in self.runs(&places[index * share..places.len().min((index + 1) * share)]) {
                let mut page = self.slab.write(run.slot, run.page);
                let own = page[self.offset + run.first * vector..][..run.count * vector].chunks_exact_mut(vector);
                own.zip(&mut vectors).for_each(|(place, numbers)| self.element.write(numbers, place));
            }
        });
        Ok(())
    }

    pub(super) fn gather(&self, places: &Tensor, kind: Kind, team: &Team) -> Result<Tensor, ModelError> {
        assert!(matches!(kind, Kind::Float | Kind::BFloat16), "entries are not gathered as {kind:?}");
        let (places, share) = (self.checked(places)?, self.share());
        let wanted = self.dim * kind.elt_size_in_bytes();
        Ok(millrace_c10d::bytes::filled(&[places.len() as i64, self.dim as i64], kind, |all| {
            team.chunks(all, share * wanted, 1, |index, out| self.read(&places[index * share..][..out.len() / wanted], kind, out));
        })?)
    }

    /// See [`crate::backend::TensorOps::index_scores`].
    pub(super) fn index_scores(
        &self,
        places: &Tensor,
        [queries, weights]: &[Tensor; 2],
        products: &Products,
    ) -> Result<Tensor, ModelError> {
        let ((sequences, count), (tokens, heads)) = (places.size2()?, weights.size2()?);
        let (shape, each, count, heads) = ([tokens, count], (tokens / sequences) as usize, count as usize, heads as usize);
        let (places, queries, weights) = (self.checked(places)?, tensors::to_f32(queries)?, tensors::to_f32(weights)?);
        let heads = queries.chunks_exact(heads * self.dim).zip(weights.chunks_exact(heads));
        let queries: Vec<_> = heads.map(|(queries, weights)| IndexQuery::new(queries, weights)).collect();
        let (mut scores, mut tasks, share) =
            (vec![0.0; queries.len() * count], Vec::new(), self.share().next_multiple_of(SCORED_KEYS));
        for (token, (query, scores)) in queries.iter().zip(scores.chunks_exact_mut(count)).enumerate() {
            let shares = places[token / each * count..][..count].chunks(share).zip(scores.chunks_mut(share));
            tasks.extend(shares.map(|(places, scores)| (query, places, scores)));
        }
        products.team().chunks(&mut tasks, 1, 1, |_, task| {
            let ((query, places, scores), mut keys) = (&mut task[0], vec![0.0f32; SCORED_KEYS * self.dim]);
            for (places, scores) in places.chunks(SCORED_KEYS).zip(scores.chunks_mut(SCORED_KEYS)) {
                let keys = &mut keys[..places.len() * self.dim];
                self.read(places, Kind::Float, bytemuck::cast_slice_mut(keys));
                query.score(products.isa(), keys, scores);
            }
        });
        tensors::from_f32(&scores, &shape, Kind::Float, Device::Cpu)
    }

    fn read(&self, places: &[i64], kind: Kind, mut out: &mut [u8]) {
        let (stored, wanted) = (self.element.vector_bytes(self.dim), self.dim * kind.elt_size_in_bytes());
        for run in self.runs(places) {
            let to = out.split_off_mut(..run.count * wanted).expect("the runs have these places");
            let page = self.slab.read(run.slot, run.page);
            self.convert(&page[self.offset + run.first * stored..][..run.count * stored], kind, to);
        }
    }

    fn convert(&self, vectors: &[u8], kind: Kind, to: &mut [u8]) {
        match (self.element, kind) {
            (Element::F32, Kind::Float) | (Element::Bf16, Kind::BFloat16) => to.copy_from_slice(vectors),
            (element, Kind::Float) => element.read(vectors, self.dim, bytemuck::cast_slice_mut(to)),
            (element, _) => {
                let mut numbers = vec![0.0; to.len() / size_of::<half::bf16>()];
                element.read(vectors, self.dim, &mut numbers);
                convert::to_bf16(&numbers, bytemuck::cast_slice_mut(to));
            }
        }
    }

    /// Entries that one thread copies at a time.
    fn share(&self) -> usize {
        SHARE_NUMBERS.div_ceil(self.dim)
    }

    fn runs(&self, mut places: &[i64]) -> impl Iterator<Item = Run> {
        let (each, pages) = (self.placed.page_entries, &self.placed.pages);
        std::iter::from_fn(move || {
            let start = *places.first()?;
            let (page, first) = (start as usize / each, start as usize % each);
            let count = places.iter().zip(start..).take(each - first).take_while(|(place, next)| *place == next).count();
            places = &places[count..];
            Some(Run { slot: page / pages.len(), page: pages.start + page % pages.len(), first, count })
        })
    }

    fn checked(&self, places: &Tensor) -> Result<Vec<i64>, ModelError> {
        let (mut numbers, end) = (vec![0i64; places.numel()], (self.slab.slots() * self.placed.block_entries()) as i64);
        places.f_contiguous()?.f_copy_data(&mut numbers, places.numel())?;
        match numbers.iter().find(|place| !(0..end).contains(place)) {
            Some(place) => Err(ModelError::Row { row: 0, what: format!("names entry {place} of a cache that has {end}") }),
            None => Ok(numbers),
        }
    }
}
