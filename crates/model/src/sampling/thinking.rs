//! Closes a sequence's reasoning once its [`ThinkingBudget`] is spent.
//!
//! Markers are found in the text, as the gateway's parser finds them, because a marker that is no special token has many tokenizations.

use millrace_types::ids::TokenId;
use millrace_types::message::ThinkingBudget;

/// Where an output stands in its reasoning: a function of its tokens.
#[derive(Clone, Default)]
pub(crate) struct Thinking {
    stage: Stage,
    /// The end of the text, as far as it can be the start of a marker.
    tail: Vec<u8>,
    /// Reasoning tokens so far.
    spent: u32,
    /// How many of the closing tokens have been written since the budget was spent.
    closed: usize,
    /// Blocks of reasoning that have ended.
    blocks: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Before,
    Inside,
    /// A block that began with nothing left has ended, and the rest of the closing tokens follows.
    Leaving,
    Done,
}

impl Thinking {
    pub(crate) fn new(budget: &ThinkingBudget) -> Self {
        Self { stage: if budget.open.is_empty() { Stage::Inside } else { Stage::Before }, ..Self::default() }
    }

    /// The token that must come next, if any.
    pub(crate) fn forced(&self, budget: &ThinkingBudget) -> Option<TokenId> {
        let closes = self.stage == Stage::Leaving || self.stage == Stage::Inside && self.spent >= budget.tokens;
        budget.closing.get(self.closed).copied().filter(|_| closes)
    }

    /// Takes the next token, whose text is `bytes`.
    pub(crate) fn push(&mut self, budget: &ThinkingBudget, token: TokenId, bytes: &[u8]) {
        let was_forced = self.forced(budget) == Some(token);
        self.closed = if was_forced { self.closed + 1 } else { 0 };
        match self.stage {
            Stage::Inside if !was_forced => self.spent = self.spent.saturating_add(1),
            Stage::Leaving if !was_forced => self.stage = Stage::Before,
            Stage::Done => return,
            _ => {}
        }
        self.tail.extend_from_slice(bytes);
        while self.scan(budget) {}
    }

    /// Returns whether it has passed a marker.
    fn scan(&mut self, budget: &ThinkingBudget) -> bool {
        let marker = if self.stage == Stage::Inside { budget.close.as_bytes() } else { budget.open.as_bytes() };
        if self.stage == Stage::Before && !budget.repeats {
            self.tail = self.tail.trim_ascii_start().to_vec();
            if self.tail.iter().zip(marker).any(|(written, wanted)| written != wanted) {
                self.stage = Stage::Done;
            }
        }
        let found = self.tail.windows(marker.len().max(1)).position(|window| window == marker);
        let Some(at) = found.filter(|_| self.stage != Stage::Done) else {
            self.tail.drain(..self.tail.len().saturating_sub(marker.len()));
            return false;
        };
        self.tail.drain(..at + marker.len());
        self.pass_marker(budget);
        true
    }

    fn pass_marker(&mut self, budget: &ThinkingBudget) {
        self.stage = match self.stage {
            Stage::Inside if !budget.repeats => Stage::Done,
            Stage::Inside if self.closed > 0 && self.blocks > 0 => Stage::Leaving,
            Stage::Inside => Stage::Before,
            _ => Stage::Inside,
        };
        self.blocks += u32::from(self.stage != Stage::Inside);
        if self.stage != Stage::Leaving {
            self.closed = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WORDS: [&str; 11] = ["x", " ", "<think>", "</think>", "</", "think>", ".</", "<a>", "<end>", "<final>", "<thi"];

    fn id(word: &str) -> TokenId {
        WORDS.iter().position(|known| *known == word).unwrap() as TokenId
    }

    /// The text of a model that writes `wanted` wherever it is free.
    fn write(budget: &ThinkingBudget, wanted: &[&str]) -> String {
        let (mut thinking, mut wanted, mut text) = (Thinking::new(budget), wanted.iter(), String::new());
        while let Some(token) = thinking.forced(budget).or_else(|| wanted.next().map(|word| id(word))) {
            thinking.push(budget, token, WORDS[token as usize].as_bytes());
            text += WORDS[token as usize];
        }
        text
    }

    #[test]
    fn reasoning_is_closed_after_exactly_its_budget() {
        let budget = |tokens, open: &str| ThinkingBudget::new(tokens, open.into(), "</think>".into(), vec![id("</"), id("think>")]);
        assert_eq!(write(&budget(2, "<think>"), &[" ", "<think>", "x", "x", "x"]), " <think>xx</think>x");
        assert_eq!(write(&budget(0, "<think>"), &["<think>", "x"]), "<think></think>x");
        assert_eq!(write(&budget(0, ""), &["x"]), "</think>x");
        // Closed by the model, in tokens of its own choice.
        assert_eq!(write(&budget(3, ""), &[".</", "think>", "x", "x", "<think>", "x"]), ".</think>xx<think>x");
        assert_eq!(write(&budget(2, ""), &["x", "</think>", "x"]), "x</think>x");
        // Only the start of an answer can open reasoning.
        assert_eq!(write(&budget(0, "<think>"), &["x", "<think>", "x"]), "x<think>x");
        assert_eq!(write(&budget(0, "<think>"), &["<thi", "<think>", "x"]), "<thi<think>x");
    }

    #[test]
    fn blocks_share_the_budget_and_one_too_many_leads_to_the_answer() {
        let mut budget = ThinkingBudget::new(2, "<a>".into(), "<end>".into(), vec![id("<end>"), id("<final>")]);
        budget.repeats = true;
        assert_eq!(write(&budget, &["<a>", "x", "x", " ", "<a>", "x"]), "<a>xx<end> <a><end><final>x");
    }
}
