//! What caches would give on a plan: one that never forgets, and one that keeps so many blocks and forgets the least recently used.
//!
//! Requests in the order in which they are due, one shared cache, no concurrency; a prompt is in the cache as soon as it arrived, and where
//! sessions carry the real answers, answers too. Only whole blocks count, and one token is always computed. A real cluster that has the room
//! comes close to the first; what it lacks was evicted, lay at another node, or was not stored yet.

use std::collections::{BTreeMap, HashMap};

use super::kind::Kind;
use super::plan::{Answers, Piece, Plan, Planned, Role};
use super::rng::prf;

/// Reuse on a plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reuse {
    /// Leading tokens of each prompt that the cache has.
    pub cached_tokens: Vec<u32>,
}

/// The hashes of the whole blocks within the first `tokens` of a prompt. Each stands for its block and all before it. Equal leading
/// pieces are equal leading tokens, so no token is generated. Of a million blocks, two are equal by chance once in 30 million plans.
fn names(prompt: &[Piece], tokens: u64, block: u64) -> Vec<u64> {
    let mut names = Vec::new();
    let mut chain = 0x6d69_6c6c;
    let mut start = 0;
    for piece in prompt.iter().filter(|piece| piece.tokens > 0) {
        let end = tokens.min(start + u64::from(piece.tokens));
        for count in start / block + 1..=end / block {
            names.push(prf(chain, piece.key, count * block - start));
        }
        chain = prf(chain, piece.key, piece.tokens.into());
        start = end;
    }
    names
}

/// Blocks by how recently they were used.
#[derive(Debug, Default)]
struct Blocks {
    stamps: HashMap<u64, u64>,
    by_stamp: BTreeMap<u64, u64>,
    next: u64,
    capacity: Option<usize>,
}

impl Blocks {
    /// Leading blocks that are here. No block is here without those before it.
    fn leading(&self, names: &[u64]) -> usize {
        names.partition_point(|name| self.stamps.contains_key(name))
    }

    /// Uses blocks, from the last to the first, so that a deeper block goes before those that it needs.
    fn touch(&mut self, names: &[u64]) {
        // A cache that never forgets needs no order.
        let known = if self.capacity.is_none() { self.leading(names) } else { 0 };
        for name in names[known..].iter().rev() {
            self.next += 1;
            if let Some(old) = self.stamps.insert(*name, self.next) {
                self.by_stamp.remove(&old);
            }
            if self.capacity.is_some() {
                self.by_stamp.insert(self.next, *name);
            }
        }
        while self.capacity.is_some_and(|capacity| self.stamps.len() > capacity) {
            if let Some((_, name)) = self.by_stamp.pop_first() {
                self.stamps.remove(&name);
            }
        }
    }
}

/// Reuse in a cache of `capacity` blocks; `None` never forgets. O(blocks x log blocks).
#[must_use]
pub fn reuse(plan: &Plan, capacity: Option<usize>) -> Reuse {
    let mut order: Vec<&Planned> = plan.requests.iter().collect();
    order.sort_by_key(|request| (request.due_ns, request.i));
    reuse_in_order(plan, &order, capacity)
}

/// The same for a cache that sees only the requests of `order`, in that order. The others have no cached tokens.
pub(crate) fn reuse_in_order(plan: &Plan, order: &[&Planned], capacity: Option<usize>) -> Reuse {
    let block = u64::from(plan.header.block_tokens);
    let mut blocks = Blocks { capacity, ..Blocks::default() };
    let next_turn: HashMap<(u32, u32), &Planned> =
        plan.requests.iter().filter_map(|request| Some(((request.session?, request.turn), request))).collect();
    let mut cached_tokens = vec![0; plan.requests.len()];
    for request in order {
        let tokens = request.prompt_tokens();
        let names_of = names(&request.prompt, tokens, block);
        let most = tokens.saturating_sub(1) / block;
        cached_tokens[request.i as usize] = (most.min(blocks.leading(&names_of) as u64) * block) as u32;
        let kind = Kind::of(plan, request);
        let mut later = (request.turn + 1..).map_while(|turn| next_turn.get(&(request.session?, turn)));
        let follower = later.find(|after| kind.shares_history(Kind::of(plan, after)));
        match follower.filter(|after| plan.header.answers == Answers::Real && has_answer_of(after, request)) {
            // The last token of an answer was drawn but never computed.
            Some(after) => blocks.touch(&names(&after.prompt, (tokens + u64::from(request.out)).saturating_sub(1), block)),
            None => blocks.touch(&names_of),
        }
    }
    Reuse { cached_tokens }
}

/// Whether a turn's prompt continues that of `before` with its answer. A trace's turns do not: they have recorded tokens there.
fn has_answer_of(turn: &Planned, before: &Planned) -> bool {
    turn.prompt.get(before.prompt.len()).is_some_and(|piece| piece.role == Role::Answer)
}

impl Reuse {
    /// Cached tokens over all tokens, of the requests that `counts` names; NaN of none.
    #[must_use]
    pub fn share(&self, plan: &Plan, counts: impl Fn(u32) -> bool) -> f64 {
        let counted = || plan.requests.iter().filter(|request| counts(request.i));
        let cached: u64 = counted().map(|request| u64::from(self.cached_tokens[request.i as usize])).sum();
        let all: u64 = counted().map(Planned::prompt_tokens).sum();
        if all == 0 { f64::NAN } else { cached as f64 / all as f64 }
    }
}

#[cfg(test)]
mod tests {
    use super::super::plan::tests::{header, planned};
    use super::*;

    fn plan(prompts: &[&[(u64, u32)]]) -> Plan {
        let requests = prompts.iter().zip(0..).map(|(prompt, i)| planned(i, u64::from(i), prompt, 8)).collect();
        Plan::new(header(), requests).unwrap()
    }

    #[test]
    fn leading_whole_blocks_count_and_one_token_is_computed() {
        let plan = plan(&[&[(1, 16), (2, 16), (3, 5)], &[(1, 16), (2, 16), (4, 9)], &[(5, 16), (2, 16)], &[(1, 16), (2, 16)]]);
        let reuse = reuse(&plan, None);
        assert_eq!(reuse.cached_tokens, [0, 32, 0, 16]);
        assert_eq!(reuse.share(&plan, |_| true), 48.0 / (37.0 + 41.0 + 32.0 + 32.0));
    }

    #[test]
    fn a_prompt_with_the_start_of_a_piece_shares_its_whole_blocks() {
        let plan = plan(&[&[(1, 7), (2, 50)], &[(1, 7), (2, 30), (3, 40)], &[(1, 6), (2, 50)], &[(1, 7), (9, 0), (2, 90)]]);
        assert_eq!(reuse(&plan, None).cached_tokens, [0, 32, 0, 48]);
    }

    #[test]
    fn a_small_cache_forgets_the_deepest_block_of_the_oldest_path() {
        let a: &[(u64, u32)] = &[(1, 16), (2, 16), (3, 16), (9, 1)];
        let b: &[(u64, u32)] = &[(4, 16), (9, 1)];
        let plan = plan(&[a, b, a]);
        assert_eq!(reuse(&plan, Some(3)).cached_tokens, [0, 0, 32], "b took the place of a's third block");
        assert_eq!(reuse(&plan, Some(4)).cached_tokens, [0, 0, 48]);
        assert_eq!(reuse(&plan, Some(1)).cached_tokens, [0, 0, 0]);
    }

    #[test]
    fn a_turn_of_a_trace_does_not_contain_the_answer_before_it() {
        let turn = |i: u32, prompt: &[(u64, u32)]| Planned { session: Some(0), turn: i, ..planned(i, i.into(), prompt, 40) };
        let turns = vec![turn(0, &[(1, 16)]), turn(1, &[(1, 16), (2, 50)]), turn(2, &[(3, 16), (4, 50)])];
        assert_eq!(reuse(&Plan::new(header(), turns).unwrap(), None).cached_tokens, [0, 16, 0]);
    }

    #[test]
    fn real_answers_are_cached_too() {
        let mut turns = vec![planned(0, 0, &[(1, 16)], 17), planned(1, 1, &[(1, 16), (2, 17), (3, 4)], 1)];
        turns[1].prompt[1].role = Role::Answer;
        turns.iter_mut().zip(0..).for_each(|(turn, at)| (turn.session, turn.turn) = (Some(0), at));
        let real = Plan::new(header(), turns.clone()).unwrap();
        assert_eq!(reuse(&real, None).cached_tokens, [0, 32]);
        let planned = Plan::new(super::super::plan::Header { answers: Answers::Planned, ..header() }, turns).unwrap();
        assert_eq!(reuse(&planned, None).cached_tokens, [0, 16]);
    }
}
