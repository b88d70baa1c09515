//! How tokens reach the routed experts of other data-parallel ranks: every rank gathers all tokens with their routing, computes its own
//! experts, and gets back the sum over all ranks for its own tokens.
//!
//! Ranks with about equally many tokens use an all-gather and a reduce-scatter, like vLLM's default backend, padded to the most.
//! Otherwise both are all-reduces of all tokens, as in SGLang's `dp_attention.py`, so that nothing is padded to one long prompt. Both
//! ways carry the activations' type. No size depends on the routing, so the host never waits for a device.

use std::sync::Arc;

use millrace_c10d::Group;
use parking_lot::Mutex;
use rkyv::{Archive, Deserialize, Serialize};
use tch::{Device, Kind, TchError, Tensor};

use crate::ModelError;

/// What all data-parallel ranks have agreed on for one forward pass.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(crate) struct Round {
    /// Of each rank, with any padding. An idle rank has none, unless it runs the graph.
    pub(crate) tokens: Vec<u32>,
    /// More tokens than this go in several exchanges.
    pub(crate) exchange_tokens_max: u32,
    /// Set if all ranks run a padded pass.
    pub(crate) graph: Option<GraphSize>,
}

/// What the shapes of a padded pass follow from.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GraphSize {
    /// With the padding.
    pub(crate) rows: usize,
    /// Positions that sparse attention computes for each; 0 for other models, whose kernels read the length.
    pub(crate) context: usize,
    /// Whether attention is prepared for several tokens of one sequence.
    pub(crate) has_drafts: bool,
}

/// The padded passes that could compute a rank's rows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct GraphOffer {
    pub(crate) least: GraphSize,
    pub(crate) rows_max: usize,
    /// With more tokens at once, its experts would wait for the device.
    pub(crate) exchange_tokens_max: usize,
}

/// The ranks that have this one's place in each data-parallel rank, and the round that they are in.
pub(crate) struct ExpertGroup {
    group: &'static Group,
    round: Mutex<Round>,
}

/// One layer's way to the other ranks.
pub(crate) struct Exchange {
    group: Arc<ExpertGroup>,
    /// `[experts]` in f32: the tokens that each has had.
    load: Mutex<Tensor>,
}

/// Tokens with their routing.
pub(crate) struct Routed {
    /// `[tokens, width]`: the experts' input.
    pub(crate) x: Tensor,
    /// `[tokens, chosen]`; in i64 after an exchange.
    pub(crate) experts: Tensor,
    /// `[tokens, chosen]` in f32.
    pub(crate) weights: Tensor,
}

impl Round {
    /// The tokens of each rank in each exchange of a layer.
    fn exchanges(&self) -> impl Iterator<Item = Vec<i64>> {
        let (ranks, total) = (self.tokens.len() as u64, self.tokens.iter().map(|tokens| u64::from(*tokens)).sum::<u64>());
        let count = total.div_ceil((u64::from(self.exchange_tokens_max) / ranks).max(1) * ranks) as i64;
        let part = move |index: i64, tokens: i64| tokens * (index + 1) / count - tokens * index / count;
        (0..count).map(move |index| self.tokens.iter().map(|tokens| part(index, (*tokens).into())).collect())
    }
}

impl ExpertGroup {
    pub(crate) fn new(group: &'static Group) -> Arc<Self> {
        Arc::new(Self { group, round: Mutex::default() })
    }

    pub(crate) fn set_round(&self, round: &Round) {
        self.round.lock().clone_from(round);
    }

    /// The rows of all ranks, from this one's. They are integers, so adding zeros keeps their bits.
    fn gather(&self, own: &Tensor, counts: &[i64]) -> Result<Tensor, ModelError> {
        if let Some(most) = padded_tokens(counts) {
            let all = self.group.all_gather(&padded(own, most)?).map_err(torch)?;
            if is_even(counts) {
                return Ok(all.f_flatten(0, 1)?);
            }
            let parts = (0..).zip(counts).map(|(rank, count)| all.f_select(0, rank)?.f_narrow(0, 0, *count));
            return Ok(Tensor::f_cat(&parts.collect::<Result<Vec<_>, _>>()?, 0)?);
        }
        let all = Tensor::f_zeros([counts.iter().sum(), own.size()[1]], (own.kind(), own.device()))?;
        self.own_rows(&all, counts)?.f_copy_(own)?;
        self.group.all_reduce(&all).map_err(torch)?;
        Ok(all)
    }

    /// This rank's rows of the sum of `all` over the ranks.
    fn scatter(&self, all: &Tensor, counts: &[i64]) -> Result<Tensor, ModelError> {
        if let Some(most) = padded_tokens(counts) {
            let mut all = all.shallow_clone();
            if !is_even(counts) {
                let (zeros, mut parts) = (Tensor::f_zeros([most, all.size()[1]], (all.kind(), all.device()))?, Vec::new());
                for (part, count) in all.f_split_with_sizes(counts, 0)?.into_iter().zip(counts) {
                    parts.extend([part, zeros.f_narrow(0, 0, most - count)?]);
                }
                all = Tensor::f_cat(&parts, 0)?;
            }
            let own = self.group.reduce_scatter(&all.f_view([counts.len() as i64, most, -1])?).map_err(torch)?;
            return Ok(own.f_narrow(0, 0, counts[self.group.rank()])?);
        }
        self.group.all_reduce(all).map_err(torch)?;
        self.own_rows(all, counts)
    }

    fn own_rows(&self, all: &Tensor, counts: &[i64]) -> Result<Tensor, ModelError> {
        let rank = self.group.rank();
        Ok(all.f_narrow(0, counts[..rank].iter().sum(), counts[rank])?)
    }
}

impl Exchange {
    pub(crate) fn new(group: &Arc<ExpertGroup>, experts: usize, device: Device) -> Result<Self, ModelError> {
        // An upload has ended when it returns, so it does not matter which stream comes next.
        let load = Tensor::f_from_slice(&vec![0f32; experts])?.f_to_device(device)?;
        Ok(Self { group: group.clone(), load: Mutex::new(load) })
    }

    /// The weighted sum of all ranks' experts for the `own` tokens, in f32. `compute` gives that of this rank's for any tokens.
    pub(crate) fn run(
        &self,
        own: &Routed,
        mut compute: impl FnMut(&Routed) -> Result<Tensor, ModelError>,
    ) -> Result<Tensor, ModelError> {
        let (round, rank, packed) = (self.group.round.lock().clone(), self.group.group.rank(), own.pack()?);
        let (tokens, agreed) = (packed.size()[0], i64::from(round.tokens[rank]));
        if tokens != agreed {
            return Err(ModelError::other(format!("{tokens} tokens reach the experts in a round that was agreed for {agreed}")));
        }
        let (mut first, mut sums) = (0, Vec::new());
        for counts in round.exchanges() {
            let all = own.unpack(&self.group.gather(&packed.f_narrow(0, first, counts[rank])?, &counts)?)?;
            let _ = self.load.lock().f_index_add_(0, &all.experts.f_view([-1])?, &all.weights.f_view([-1])?.f_ones_like()?)?;
            sums.push(self.group.scatter(&compute(&all)?.f_to_kind(own.x.kind())?.f_contiguous()?, &counts)?);
            first += counts[rank];
        }
        Ok(if sums.len() == 1 { sums.remove(0) } else { Tensor::f_cat(&sums, 0)? }.f_to_kind(Kind::Float)?)
    }

    /// The tokens of each expert since the last call, on the device.
    pub(crate) fn take_load(&self) -> Result<Tensor, ModelError> {
        let mut load = self.load.lock();
        let taken = load.f_add_scalar(0)?;
        let _ = load.f_zero_()?;
        Ok(taken)
    }
}

impl Routed {
    /// No tokens, for an idle rank.
    pub(crate) fn none(width: usize, chosen: usize, (kind, device): (Kind, Device)) -> Result<Self, ModelError> {
        let empty = |width: usize, kind| Tensor::f_empty([0, width as i64], (kind, device));
        Ok(Self { x: empty(width, kind)?, experts: empty(chosen, Kind::Int)?, weights: empty(chosen, Kind::Float)? })
    }

    /// The bits of each token in one row of i32, so that one collective takes all.
    fn pack(&self) -> Result<Tensor, ModelError> {
        let bits = |numbers: &Tensor| numbers.f_contiguous()?.f_view_dtype(Kind::Int);
        Ok(Tensor::f_cat(&[bits(&self.x)?, self.experts.f_to_kind(Kind::Int)?, bits(&self.weights)?], 1)?)
    }

    /// From rows that tokens of this one's widths and types were packed to.
    fn unpack(&self, packed: &Tensor) -> Result<Self, ModelError> {
        let ((tokens, words), chosen) = (packed.size2()?, self.experts.size()[1]);
        let part = |first, len, kind| {
            packed.f_narrow(1, first, len)?.f_contiguous()?.f_view([-1])?.f_view_dtype(kind)?.f_view([tokens, -1])
        };
        Ok(Self {
            x: part(0, words - 2 * chosen, self.x.kind())?,
            experts: part(words - 2 * chosen, chosen, Kind::Int)?.f_to_kind(Kind::Int64)?,
            weights: part(words - chosen, chosen, Kind::Float)?,
        })
    }
}

/// The tokens that each rank pads its own to, if that adds at most half. All-reduces would double the bytes.
fn padded_tokens(counts: &[i64]) -> Option<i64> {
    counts.iter().copied().max().filter(|most| 2 * most * counts.len() as i64 <= 3 * counts.iter().sum::<i64>())
}

fn padded(rows: &Tensor, count: i64) -> Result<Tensor, TchError> {
    let more = count - rows.size()[0];
    if more == 0 { Ok(rows.shallow_clone()) } else { rows.f_constant_pad_nd([0, 0, 0, more]) }
}

fn is_even(counts: &[i64]) -> bool {
    counts.iter().all(|count| *count == counts[0])
}

fn torch(error: millrace_c10d::Error) -> ModelError {
    TchError::Torch(error.to_string()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Expert `e` multiplies by `e + 1`, and rank `e` has it.
    #[test]
    fn every_token_gets_the_sum_of_all_ranks_however_the_tokens_are_spread() {
        let groups: &'static [Group] = Group::local(3).unwrap().leak();
        let run = |group: &'static Group| {
            let (rank, shared) = (group.rank() as i64, ExpertGroup::new(group));
            let exchange = Exchange::new(&shared, 3, Device::Cpu).unwrap();
            let (mut total, mut wrong) = (0, Vec::new());
            for (tokens, exchange_tokens_max) in [([2, 2, 2], 64), ([0, 1, 0], 64), ([9, 0, 4], 4), ([5, 5, 5], 7), ([0, 0, 7], 1)]
            {
                shared.set_round(&Round { tokens: tokens.into(), exchange_tokens_max, graph: None });
                let count = i64::from(tokens[rank as usize]);
                // Small enough for every sum to be exact in bf16.
                let x = (Tensor::arange(count * 4, (Kind::Float, Device::Cpu)).remainder(17) - rank).view([count, 4]);
                let pair = |pair: Tensor| pair.repeat([count, 1]);
                let (experts, weights) = (pair(Tensor::from_slice(&[0i64, 2])), pair(Tensor::from_slice(&[0.5f32, 2.0])));
                let compute = |all: &Routed| {
                    assert!(all.x.size()[0] <= i64::from(exchange_tokens_max) + 3 && all.x.kind() == Kind::BFloat16);
                    let weight = (all.experts.eq(rank) * &all.weights).sum_dim_intlist(1, true, Kind::Float);
                    Ok(all.x.to_kind(Kind::Float) * weight * (rank + 1))
                };
                let sum = exchange.run(&Routed { x: x.to_kind(Kind::BFloat16), experts, weights }, compute).unwrap();
                // A panic here would leave the other ranks waiting.
                wrong.extend((!sum.equal(&(x * 6.5))).then_some(tokens));
                total += tokens.iter().sum::<u32>();
            }
            assert!(wrong.is_empty(), "{wrong:?} on rank {rank}");
            let load = || Vec::<f32>::try_from(exchange.take_load().unwrap()).unwrap();
            assert_eq!([load(), load()], [[total as f32, 0.0, total as f32], [0.0; 3]]);
        };
        std::thread::scope(|scope| groups.iter().for_each(|group| drop(scope.spawn(move || run(group)))));
    }
}
