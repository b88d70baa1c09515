//! Writes and gathers single entries of a cache of vectors, in the pages of the slab.

use millrace_checkpoint::spec::{CachePages, Entries};
use millrace_core::layout::KvParts;
use millrace_kernels::{Element, KvSlab, Team, convert};
use tch::{Kind, Tensor};

use crate::{ModelError, tensors};

/// Numbers that one thread copies at a time.
const SHARE_NUMBERS: usize = 1 << 15;

/// One cache in the slab. See [`crate::backend::Backend::gather_entries`] for its places.
pub(super) struct Vectors<'a> {
    slab: &'a KvSlab,
    placed: &'a CachePages,
    element: Element,
    dim: usize,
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
    pub(super) fn new(slab: &'a KvSlab, placed: &'a CachePages, element: Element) -> Self {
        let Some(&Entries { parts: KvParts::Latent, heads: 1, dim, .. }) = placed.cache.entries() else {
            panic!("{:?} has no single vectors", placed.cache);
        };
        Self { slab, placed, element, dim }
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
                let own = page[run.first * vector..][..run.count * vector].chunks_exact_mut(vector);
                own.zip(&mut vectors).for_each(|(place, numbers)| self.element.write(numbers, place));
            }
        });
        Ok(())
    }

    pub(super) fn gather(&self, places: &Tensor, kind: Kind, team: &Team) -> Result<Tensor, ModelError> {
        assert!(matches!(kind, Kind::Float | Kind::BFloat16), "entries are not gathered as {kind:?}");
        let (places, share) = (self.checked(places)?, self.share());
        let (stored, wanted) = (self.element.vector_bytes(self.dim), self.dim * kind.elt_size_in_bytes());
        Ok(millrace_c10d::bytes::filled(&[places.len() as i64, self.dim as i64], kind, |all| {
            team.chunks(all, share * wanted, 1, |index, mut out| {
                for run in self.runs(&places[index * share..][..out.len() / wanted]) {
                    let to = out.split_off_mut(..run.count * wanted).expect("the runs have these places");
                    self.convert(&self.slab.read(run.slot, run.page)[run.first * stored..][..run.count * stored], kind, to);
                }
            });
        })?)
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
