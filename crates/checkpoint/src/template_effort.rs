//! Learns a chat template's levels of `reasoning_effort` by rendering it.
//!
//! Clients know seven levels, and a template has a few of them. It refuses the others, or silently uses its default, which may be its
//! highest. Rendering a word that is no level shows which of the two it does.

use std::cmp::Reverse;

/// The levels of OpenAI's and Anthropic's APIs, from the lowest. A rank is an index of this list.
const LEVELS: [&str; 7] = ["none", "minimal", "low", "medium", "high", "xhigh", "max"];
const MEDIUM_RANK: usize = 3;
const UNKNOWN_WORD: &str = "unlisted";

/// The ranks of a template's levels. A template that ignores the effort, or prints any word, has none.
#[derive(Clone, Debug, Default)]
pub(crate) struct Efforts {
    ranks: Vec<usize>,
}

impl Efforts {
    /// `render` gives the prompt of a short chat with an effort, or `None` if the template refuses that effort.
    pub(crate) fn probe(render: impl Fn(&str) -> Option<String>) -> Self {
        let fallback = render(UNKNOWN_WORD);
        let prompts = LEVELS.map(&render);
        let accepted = (0..LEVELS.len()).filter(|&rank| prompts[rank].is_some());
        let (fallback_ranks, mut ranks): (Vec<_>, Vec<_>) = accepted.partition(|&rank| prompts[rank] == fallback);
        let Some(fallback) = fallback else { return Self { ranks } };
        if ranks.is_empty() || count_word(&fallback, UNKNOWN_WORD) > 0 {
            return Self::default();
        }
        // The default names its level if it has that word more often than the prompt of any other level.
        let is_named = |&rank: &usize| {
            let mut others = prompts.iter().flatten().filter(|prompt| **prompt != fallback);
            others.all(|other| count_word(other, LEVELS[rank]) < count_word(&fallback, LEVELS[rank]))
        };
        match fallback_ranks.iter().copied().find(is_named) {
            Some(rank) => ranks.push(rank),
            None => ranks.extend(middle_run(&fallback_ranks)),
        }
        Self { ranks }
    }

    /// The level that is nearest to `asked`; of two, the higher. A lower request therefore never gets a higher level.
    pub(crate) fn nearest(&self, asked: &str) -> Option<&'static str> {
        let asked = LEVELS.iter().position(|level| level.eq_ignore_ascii_case(asked))?;
        let rank = self.ranks.iter().min_by_key(|rank| (rank.abs_diff(asked), Reverse(**rank)))?;
        Some(LEVELS[*rank])
    }
}

/// The consecutive ranks that are nearest to `medium`. A default that does not name its level stands for these.
fn middle_run(ranks: &[usize]) -> &[usize] {
    let runs = ranks.chunk_by(|rank, next| rank + 1 == *next);
    runs.min_by_key(|run| run.iter().map(|rank| rank.abs_diff(MEDIUM_RANK)).min()).unwrap_or_default()
}

/// Also counts longer forms, such as "Maximum" for `max`.
fn count_word(prompt: &str, word: &str) -> usize {
    prompt.to_lowercase().split(|letter: char| !letter.is_alphabetic()).filter(|found| found.starts_with(word)).count()
}
