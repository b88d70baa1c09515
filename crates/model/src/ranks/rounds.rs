//! How the ranks of a data-parallel group agree on their next forward pass, a *round*. Each says what it has to compute, and all draw
//! the same conclusion from all votes.

use millrace_types::engine::RoundLoad;

use crate::backend::Row;
use crate::backend::exchange::{GraphOffer, GraphSize, Round};

/// What a rank has to compute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Vote {
    /// 0 on an idle rank.
    pub(super) tokens: usize,
    /// They are for the draft head.
    pub(super) is_head: bool,
    /// Tokens that its experts have memory for.
    pub(super) exchange_tokens_max: usize,
    pub(super) graph: Option<GraphOffer>,
    pub(super) load: RoundLoad,
}

/// Which pass comes next.
#[derive(Debug, PartialEq)]
pub(crate) enum Turn {
    Model(Round),
    /// A draft head's pass ends a step that has begun, so it goes first. Ranks that voted for the model vote again afterwards.
    Head(Round),
    Nobody,
}

impl Vote {
    pub(super) const WORDS: usize = 12;

    pub(super) fn load_of(rows: &[Row]) -> RoundLoad {
        rows.iter().fold(RoundLoad::default(), |load, row| load.with_row(row.start.into(), row.end().into()))
    }

    pub(super) fn words(&self) -> [i64; Self::WORDS] {
        let graph = self.graph.map_or([0; 5], |GraphOffer { least, rows_max, exchange_tokens_max }| {
            [least.rows, least.context, least.has_drafts.into(), rows_max, exchange_tokens_max]
        });
        let sizes = [self.tokens, self.is_head.into(), self.exchange_tokens_max].into_iter().chain(graph).map(|size| size as u64);
        let mut all = sizes.chain([self.load.sequences, self.load.context_tokens, self.load.prompt_tokens, self.load.pairs]);
        std::array::from_fn(|_| all.next().unwrap_or(0) as i64)
    }

    pub(super) fn of_words(words: &[i64; Self::WORDS]) -> Self {
        let [tokens, is_head, exchange_tokens_max, rows, context, has_drafts, rows_max, captured_max, counts @ ..] =
            words.map(|word| word as usize);
        let mut load = RoundLoad::default();
        [load.sequences, load.context_tokens, load.prompt_tokens, load.pairs] = counts.map(|count| count as u64);
        let least = GraphSize { rows, context, has_drafts: has_drafts > 0 };
        let graph = (rows > 0).then_some(GraphOffer { least, rows_max, exchange_tokens_max: captured_max });
        Self { tokens, is_head: is_head > 0, exchange_tokens_max, graph, load }
    }
}

impl Turn {
    /// From the votes of all ranks, in order.
    pub(super) fn of(votes: &[Vote]) -> Self {
        let is_head = votes.iter().any(|vote| vote.is_head);
        let tokens = votes.iter().map(|vote| if vote.is_head == is_head { vote.tokens as u32 } else { 0 }).collect();
        let tokens_max = votes.iter().map(|vote| vote.exchange_tokens_max).min().unwrap_or(0);
        let eager = Round { tokens, exchange_tokens_max: tokens_max as u32, graph: None };
        match common_graph(votes) {
            _ if votes.iter().all(|vote| vote.tokens == 0) => Self::Nobody,
            _ if is_head => Self::Head(eager),
            None => Self::Model(eager),
            Some(GraphOffer { least, exchange_tokens_max, .. }) => Self::Model(Round {
                tokens: vec![least.rows as u32; votes.len()],
                exchange_tokens_max: tokens_max.min(exchange_tokens_max) as u32,
                graph: Some(least),
            }),
        }
    }
}

/// NCCL needs all ranks to launch, capture or replay a collective alike, so all run one graph or none does.
fn common_graph(votes: &[Vote]) -> Option<GraphOffer> {
    let both = |a: GraphOffer, b: GraphOffer| GraphOffer {
        least: GraphSize {
            rows: a.least.rows.max(b.least.rows),
            context: a.least.context.max(b.least.context),
            has_drafts: a.least.has_drafts || b.least.has_drafts,
        },
        rows_max: a.rows_max.min(b.rows_max),
        exchange_tokens_max: a.exchange_tokens_max.min(b.exchange_tokens_max),
    };
    let offers: Vec<GraphOffer> = votes.iter().map(|vote| vote.graph).collect::<Option<_>>()?;
    offers.into_iter().reduce(both).filter(|all| all.least.rows <= all.rows_max)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote(tokens: usize, graph: Option<(usize, usize)>) -> Vote {
        let offer = |(rows, rows_max)| GraphOffer {
            least: GraphSize { rows, context: 0, has_drafts: rows == 72 },
            rows_max,
            exchange_tokens_max: usize::MAX,
        };
        let load = RoundLoad::default().with_row(3, 4).with_row(0, 9);
        let vote = Vote { tokens, is_head: false, exchange_tokens_max: 2048, graph: graph.map(offer), load };
        assert_eq!(Vote::of_words(&vote.words()), vote);
        vote
    }

    fn round(tokens: [u32; 2], rows: Option<usize>) -> Round {
        Round {
            tokens: tokens.into(),
            exchange_tokens_max: 2048,
            graph: rows.map(|rows| GraphSize { rows, context: 0, has_drafts: rows == 72 }),
        }
    }

    #[test]
    fn all_ranks_run_the_largest_graph_or_none() {
        let (idle, decodes) = (vote(0, Some((1, 512))), vote(70, Some((72, 512))));
        assert_eq!(Turn::of(&[idle, decodes]), Turn::Model(round([72, 72], Some(72))));
        assert_eq!(Turn::of(&[vote(900, None), decodes]), Turn::Model(round([900, 70], None)));
        assert_eq!(Turn::of(&[vote(3, Some((4, 64))), decodes]), Turn::Model(round([3, 70], None)));
        assert_eq!(Turn::of(&[idle, idle]), Turn::Nobody);
    }

    #[test]
    fn a_head_goes_before_the_model() {
        let head = Vote { is_head: true, ..vote(2, None) };
        assert_eq!(Turn::of(&[vote(5, None), head]), Turn::Head(round([0, 2], None)));
    }
}
