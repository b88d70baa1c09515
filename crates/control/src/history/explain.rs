//! Gives each computed token of a prompt its cause.
//!
//! Each source of evidence makes *claims* about ranges of tokens, without regard to the others. A token gets the claim of the strongest
//! [`Evidence`]. A token that an earlier prompt had, and that no evidence explains, has an unknown cause.

mod loads;

use std::ops::Range;

use millrace_types::ids::NodeId;
use millrace_types::message::ShortLoad;

use super::cause::NOTABLE_TOKENS_MIN;
use super::change::Comparison;
use super::losses::{Fate, Missed};
use super::summary::short;
use super::{Cause, Explanation, History, Mark, Place, Reason, Summary, Survey};

/// For this long after a restart without a history, a prompt may continue one that no gateway remembers.
const RESTART_DOUBT_MS: u64 = 3_600_000;

/// What a request found where it ran.
#[derive(Clone, Copy, Debug, Default)]
pub struct Found {
    /// `None` for a request that has not run.
    pub node: Option<NodeId>,
    pub cached_tokens: u32,
    /// The model has recurrent layers or sliding windows.
    pub has_states: bool,
    pub bypasses_cache: bool,
    pub start: Start,
}

/// The state of the history when a prompt was placed.
#[derive(Clone, Copy, Debug, Default)]
pub struct Start {
    pub(super) clock: Option<u64>,
    pub(super) at_ms: u64,
    /// The leading tokens whose anchors the history has, up to a mark.
    pub(super) anchored_tokens: u32,
}

/// The kinds of claims, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Evidence {
    /// An earlier prompt may have had the tokens.
    Doubt,
    /// An earlier prompt had them after other tokens.
    Change,
    /// An earlier prompt had the same prefix.
    Seen,
    /// A model with states missed blocks that were in place.
    State,
    /// The state of their keeper or storage.
    Inference,
    /// A load met a gap, or fell short on shared storage. Its node may not know whether the blocks were ever written.
    Gap,
    /// A node has reported their loss.
    Loss,
    /// They were lost unwritten, but shared storage that does not answer may have an earlier copy.
    Silence,
    /// The KV index lists them for a node that is lost.
    LostHolder,
    /// It lists them for a node that the router did not use.
    Holder,
    /// The request's node has said why it did not load them.
    Load,
    /// The request does not use the cache.
    Request,
}

struct Claim {
    evidence: Evidence,
    tokens: Range<u32>,
    reason: Reason,
}

impl Claim {
    const fn new(evidence: Evidence, tokens: Range<u32>, reason: Reason) -> Self {
        Self { evidence, tokens, reason }
    }
}

/// A block of the prompt that an earlier prompt had. It stands for the tokens since the sample before it.
struct Sample {
    tokens: Range<u32>,
    mark: Mark,
    /// The block is the last of an earlier prompt.
    is_end: bool,
}

impl Sample {
    fn within(&self, tokens: &Range<u32>) -> Range<u32> {
        self.tokens.start.max(tokens.start)..self.tokens.end.min(tokens.end)
    }
}

/// One prompt at its first token. All lengths are leading tokens.
struct Case<'a> {
    prompt: &'a Summary,
    survey: &'a Survey,
    found: Found,
    /// The samples from the first computed token on, and the last one in any case.
    samples: Vec<Sample>,
    /// What earlier prompts had.
    seen: u32,
    /// What the router expected the request's node to find or to load.
    planned: u32,
    /// What any node is known to have or to have had.
    known: u32,
}

impl History {
    /// Call it when a prompt is placed. O(marks).
    pub fn start(&mut self, now_ms: u64, prompt: &Summary) -> Start {
        Start { clock: Some(self.clock), at_ms: now_ms, anchored_tokens: self.anchored_tokens(prompt) }
    }

    /// Call it before the prompt is added. `short_loads` are those of its first token. O(marks + messages + anchors).
    pub fn explain(&mut self, prompt: &Summary, survey: &Survey, found: Found, short_loads: &[ShortLoad]) -> Explanation {
        let computed = computed_ranges(prompt, found.cached_tokens, short_loads);
        let first_computed = computed.first().map_or(prompt.tokens, |range| range.start);
        let case = self.case(prompt, survey, found, first_computed);
        let comparison = self.compare(prompt, survey, case.seen, case.known.min(found.cached_tokens.max(case.held())));
        let groups = [
            case.request_claims(),
            self.load_claims(&case, short_loads),
            case.holder_claims(),
            self.loss_claims(&case),
            self.state_claims(&case),
            case.change_claims(&comparison),
            self.doubt_claims(&case, &comparison),
            vec![Claim::new(Evidence::Seen, 0..case.known, Reason::of(Cause::Unknown))],
        ];
        let claims: Vec<Claim> = groups.into_iter().flatten().filter(|claim| !claim.tokens.is_empty()).collect();
        let mut explanation = resolve(&computed, &claims);
        let wasted = explanation.spans.iter().filter(|span| span.reason.cause.wastes_cached_tokens());
        explanation.reusable_tokens = wasted.map(|span| span.tokens.end).fold(case.known, u32::max);
        explanation.change = comparison.change.filter(|_| explanation.tokens_of(Cause::Changed) > 0);
        explanation
    }

    fn case<'a>(&mut self, prompt: &'a Summary, survey: &'a Survey, found: Found, first_computed: u32) -> Case<'a> {
        let samples = self.samples(prompt, survey, first_computed);
        let seen = samples.last().map_or(0, |sample| sample.tokens.end);
        let own = survey.holdings.iter().find(|holding| Some(holding.node) == found.node).map_or(0, |holding| holding.blocks);
        let planned_blocks = own.max(survey.plan.map_or(0, |plan| plan.blocks()));
        let planned = planned_blocks.saturating_mul(prompt.block_tokens).min(prompt.usable_tokens());
        let mut case = Case { prompt, survey, found, samples, seen, planned, known: 0 };
        case.known = seen.max(planned).max(case.held()).max(found.cached_tokens).min(prompt.usable_tokens());
        case
    }

    fn samples(&mut self, prompt: &Summary, survey: &Survey, first_computed: u32) -> Vec<Sample> {
        let marks: Vec<(u64, u32)> = prompt.marks().collect();
        let mut samples: Vec<Sample> = Vec::new();
        for (at, &(hash, end)) in marks.iter().enumerate().rev() {
            if end <= first_computed && !samples.is_empty() {
                break;
            }
            let start = at.checked_sub(1).map_or(0, |before| marks[before].1);
            if let Some(mark) = self.marks.peek(&hash) {
                samples.push(Sample { tokens: start..end, mark: *mark, is_end: false });
            }
        }
        samples.reverse();
        // An earlier prompt may end before the next mark.
        let block_tokens = prompt.block_tokens.max(1);
        let mut start = samples.last().map_or(0, |last| last.tokens.end);
        let next_mark = prompt.next_mark(start);
        for at in start / block_tokens..(next_mark / block_tokens).min(survey.names.len() as u32) {
            if let Some(mark) = self.marks.peek(&short(&survey.names[at as usize])) {
                // A later prompt does not renew the end of one that it continues, but has had those blocks since.
                while let Some(older) = samples.pop_if(|sample| sample.is_end && sample.mark.clock < mark.clock) {
                    start = older.tokens.start;
                }
                samples.push(Sample { tokens: start..(at + 1) * block_tokens, mark: *mark, is_end: true });
                start = (at + 1) * block_tokens;
            }
        }
        if let Some(last) = samples.last_mut() {
            last.is_end |= self.summaries.peek(&last.mark.summary).is_some_and(|other| other.whole_tokens() == last.tokens.end);
        }
        samples
    }

    fn loss_claims(&mut self, case: &Case) -> Vec<Claim> {
        let sources = [case.found.node, case.survey.plan.and_then(|plan| plan.holder)];
        let mut claims = Vec::new();
        let mut last_missed: Option<&Mark> = None;
        for Sample { tokens, mark, is_end } in &case.samples {
            let is_between_marks = *is_end && case.prompt.next_mark(tokens.start) > tokens.end;
            // The end of a prompt is not renewed, so a later prompt that has had the missed block before it may have had it too.
            let mark = last_missed.filter(|before| is_between_marks && before.clock > mark.clock).unwrap_or(mark);
            last_missed = (tokens.end > case.found.cached_tokens).then_some(mark);
            let missed = Missed { owner: case.prompt.owner, mark, survey: case.survey, start: case.found.start };
            let planned = tokens.start..tokens.end.min(case.planned);
            let unplanned = tokens.start.max(case.planned)..tokens.end.min(case.known);
            for (tokens, fate) in [(planned, self.fate_at(missed, &sources)), (unplanned, self.fate(missed))] {
                match fate {
                    Fate::Reported(reason) => claims.push(Claim::new(Evidence::Loss, tokens, reason)),
                    Fate::Inferred(reason) => claims.push(Claim::new(Evidence::Inference, tokens, reason)),
                    Fate::Unknown => {}
                }
            }
        }
        claims
    }

    fn state_claims(&mut self, case: &Case) -> Vec<Claim> {
        if !case.found.has_states {
            return Vec::new();
        }
        let reason = Reason::of(Cause::NoState);
        let mut claims = vec![Claim::new(Evidence::State, 0..case.planned, reason)];
        // States are kept only where a block ends.
        let last = case.samples.last().filter(|last| last.is_end && case.prompt.block_tokens > NOTABLE_TOKENS_MIN);
        if let Some(earlier) = last.and_then(|last| self.summaries.peek(&last.mark.summary)) {
            claims.push(Claim::new(Evidence::State, case.seen..earlier.tokens.min(case.prompt.tokens - 1), reason));
        }
        claims
    }

    fn doubt_claims(&mut self, case: &Case, comparison: &Comparison) -> Vec<Claim> {
        let prompt = case.prompt;
        let last = case.samples.last();
        let mut end = comparison.doubtful_tokens;
        // Only a hit shows where a prompt leaves an earlier one between two marks.
        if let Some(last) = last.filter(|last| !last.is_end && case.found.cached_tokens.max(case.held()) < case.seen) {
            let earlier_tokens = self.summaries.peek(&last.mark.summary).map_or(u32::MAX, |earlier| earlier.whole_tokens());
            end = end.max(earlier_tokens.min(prompt.next_mark(case.seen) - prompt.block_tokens));
        }
        let is_first_turn = prompt.messages.len() == 1 && last.is_some();
        let is_placed = is_first_turn || comparison.has_earlier_turn || last.is_some_and(|last| last.is_end);
        if !is_placed && self.restarted_at_ms.is_some_and(|at_ms| case.found.start.at_ms < at_ms + RESTART_DOUBT_MS) {
            end = u32::MAX;
        }
        vec![Claim::new(Evidence::Doubt, 0..end.min(prompt.usable_tokens()), Reason::of(Cause::Unknown))]
    }
}

impl Summary {
    /// Keeps what the curve needs of a prompt that has just got its first token.
    pub fn note_outcome(&mut self, now_ms: u64, explanation: &Explanation) {
        self.at_ms = now_ms;
        self.reusable_tokens = explanation.reusable_tokens;
        self.cached_tokens = self.tokens - explanation.computed_tokens();
        let wasted = explanation.spans.iter().filter(|span| span.reason.cause.wastes_cached_tokens());
        self.unused_tokens = wasted.map(|span| span.tokens.len() as u32).sum();
    }
}

impl Case<'_> {
    fn tokens(&self, blocks: u32) -> u32 {
        blocks.saturating_mul(self.prompt.block_tokens).min(self.prompt.usable_tokens())
    }

    /// The longest prefix in the KV index.
    fn held(&self) -> u32 {
        self.tokens(self.survey.holdings.iter().map(|holding| holding.blocks).max().unwrap_or(0))
    }

    fn request_claims(&self) -> Vec<Claim> {
        let bypassed = if self.found.bypasses_cache { self.known } else { 0 };
        vec![Claim::new(Evidence::Request, 0..bypassed, Reason::of(Cause::Bypassed))]
    }

    fn holder_claims(&self) -> Vec<Claim> {
        let slow = self.survey.plan.and_then(|plan| plan.slow_holder);
        let mut claims = Vec::new();
        for holding in &self.survey.holdings {
            // The KV index lags behind a node's reports, and a node that has lost a block has lost those after it.
            let gone = self.samples.iter().find(|sample| sample.mark.losses.has_just_left(holding.node, self.found.start));
            let end = self.tokens(holding.blocks).min(gone.map_or(u32::MAX, |sample| sample.tokens.start));
            if end <= self.planned {
                continue;
            }
            if holding.is_lost {
                claims.push(Claim::new(Evidence::LostHolder, self.planned..end, Reason::on(Cause::NodeLost, holding.node)));
                continue;
            }
            let is_unreachable = self.survey.plan.is_some_and(|plan| plan.unreachable_holder == Some(holding.node));
            if let Some(cause) = holding.avoided_for.or(is_unreachable.then_some(Cause::TransferFailed)) {
                claims.push(Claim::new(Evidence::Holder, self.planned..end, Reason::on(cause, holding.node)));
                continue;
            }
            let slow = slow.filter(|slow| slow.node == holding.node);
            let fast_end = slow.map_or(end, |slow| self.tokens(slow.memory_blocks).clamp(self.planned, end));
            claims.push(Claim::new(Evidence::Holder, self.planned..fast_end, Reason::on(Cause::PassedOver, holding.node)));
            if let Some(slow) = slow {
                let mut reason = Reason::on(Cause::SlowStorage, slow.node);
                reason.place = Some(Place::Disk);
                reason.read_bytes_per_s = slow.read_bytes_per_s;
                claims.push(Claim::new(Evidence::Holder, fast_end..end, reason));
            }
        }
        claims
    }

    fn change_claims(&self, comparison: &Comparison) -> Vec<Claim> {
        let usable = self.prompt.usable_tokens();
        let claim =
            |shared: &Range<u32>| Claim::new(Evidence::Change, shared.start..shared.end.min(usable), Reason::of(Cause::Changed));
        comparison.shared.iter().map(claim).collect()
    }
}

/// The gaps after which a load went on, and the rest of the prompt.
fn computed_ranges(prompt: &Summary, cached_tokens: u32, short_loads: &[ShortLoad]) -> Vec<Range<u32>> {
    let tokens = |blocks: u32| blocks.saturating_mul(prompt.block_tokens);
    let gaps = short_loads.iter().filter(|short| short.is_gap);
    let mut gaps: Vec<_> = gaps.map(|gap| tokens(gap.first_block)..tokens(gap.first_block.saturating_add(gap.blocks))).collect();
    gaps.sort_by_key(|gap| gap.start);
    let mut ranges = Vec::new();
    let mut at = 0;
    let mut hits_left = cached_tokens.min(prompt.tokens);
    for gap in gaps {
        let start = gap.start.max(at);
        if start - at >= hits_left {
            break;
        }
        hits_left -= start - at;
        at = gap.end.clamp(start, prompt.tokens - hits_left);
        ranges.push(start..at);
    }
    ranges.push(at + hits_left..prompt.tokens);
    ranges.retain(|range| !range.is_empty());
    ranges
}

/// Gives each computed token the strongest claim on it. Among equals, the cause and then the node decide.
fn resolve(computed: &[Range<u32>], claims: &[Claim]) -> Explanation {
    let ranges = computed.iter().chain(claims.iter().map(|claim| &claim.tokens));
    let mut bounds: Vec<u32> = ranges.flat_map(|range| [range.start, range.end]).collect();
    bounds.sort_unstable();
    bounds.dedup();
    let mut waiting: Vec<&Claim> = claims.iter().collect();
    waiting.sort_by_key(|claim| std::cmp::Reverse(claim.tokens.start));
    let mut open: Vec<&Claim> = Vec::new();
    let mut explanation = Explanation::default();
    for piece in bounds.windows(2) {
        let tokens = piece[0]..piece[1];
        while let Some(claim) = waiting.pop_if(|claim| claim.tokens.start <= tokens.start) {
            open.push(claim);
        }
        open.retain(|claim| claim.tokens.end > tokens.start);
        if computed.iter().any(|range| range.contains(&tokens.start)) {
            let strongest =
                open.iter().max_by_key(|claim| (claim.evidence, claim.reason.cause, claim.reason.node, claim.reason.place));
            explanation.push(tokens, strongest.map_or(Reason::of(Cause::New), |claim| claim.reason));
        }
    }
    explanation
}

#[cfg(test)]
mod tests {
    use millrace_types::sampling::mix;

    use super::*;

    #[test]
    fn the_order_of_claims_decides_nothing() {
        let kinds = [Evidence::Doubt, Evidence::Seen, Evidence::Loss, Evidence::Holder, Evidence::Load];
        for seed in 0..200 {
            let draw = |number: u64, below: u64| (mix(seed << 16 | number) % below) as usize;
            let claim = |number: u64| {
                let start = draw(4 * number, 90) as u32;
                let tokens = start..start + 1 + draw(4 * number + 1, 40) as u32;
                Claim::new(kinds[draw(4 * number + 2, 5)], tokens, Reason::of(Cause::ALL[draw(4 * number + 3, 17)]))
            };
            let computed = [10..30, 50..120];
            let forwards = resolve(&computed, &Vec::from_iter((0..12).map(claim)));
            let backwards = resolve(&computed, &Vec::from_iter((0..12).rev().map(claim)));
            assert_eq!(forwards.spans, backwards.spans);
            assert_eq!(forwards.computed_tokens(), 90);
        }
    }
}
