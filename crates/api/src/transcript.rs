//! The event stream of one choice: sampled tokens in; content, reasoning and tool calls out.
//!
//! Its state depends only on the tokens, so a gateway that takes over a stream replays them and continues where the client is.

use millrace_checkpoint::{Checkpoint, DecodeStream};
use millrace_core::ids::TokenId;
use millrace_core::message::Scores;
use millrace_core::sampling::Sampling;
use serde_json::Value;

use crate::chat::{Delta, Parser};
use crate::generation::Generation;
use crate::stop::StopFilter;

/// Why a choice ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finish {
    /// The model ended its turn.
    Stop,
    /// It ended its turn after calling tools.
    ToolCalls,
    /// The output limit or the context is reached.
    Length,
    /// One of the request's stop strings.
    StopString(String),
    /// One of its `stop_token_ids`.
    StopToken(TokenId),
}

/// Token counts of a choice or a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Of the prompt.
    pub prompt: u32,
    /// Of those, prefix cache hits.
    pub cached: u32,
    /// Of the output.
    pub output: u32,
    /// Of those, up to the end of the reasoning.
    pub reasoning: u32,
}

impl Counts {
    /// Adds a choice. Samples of one prompt count it once, so only the `first` adds it.
    pub fn add(&mut self, choice: Self, first: bool) {
        if first {
            (self.prompt, self.cached) = (self.prompt + choice.prompt, self.cached + choice.cached);
        }
        (self.output, self.reasoning) = (self.output + choice.output, self.reasoning + choice.reasoning);
    }
}

/// One sampled token.
#[derive(Clone, Debug)]
pub struct Token {
    /// Its id.
    pub id: TokenId,
    /// What has become certain with it; may be nothing.
    pub deltas: Vec<Delta>,
    /// Characters of output before it.
    pub offset: usize,
    /// The choice's counts, with it.
    pub counts: Counts,
    /// The log probabilities that were asked for.
    pub scores: Scores,
}

/// The end of a choice.
#[derive(Clone, Debug)]
pub struct End {
    /// What was held back until now.
    pub deltas: Vec<Delta>,
    /// Why it ends.
    pub finish: Finish,
    /// Its counts.
    pub counts: Counts,
    /// The latency breakdown, if the request asked for it.
    pub timings: Option<Value>,
}

/// Turns the tokens of a choice into [`Token`]s and an [`End`].
pub struct Transcript {
    text: Option<DecodeStream>,
    stops: StopFilter,
    stop_tokens: Vec<(TokenId, Finish)>,
    include_stop: bool,
    min_tokens: u32,
    parser: Parser,
    sampling: Sampling,
    counts: Counts,
    characters: usize,
    called: bool,
    finish: Option<Finish>,
}

impl Transcript {
    /// The transcript of a choice that has no token yet.
    #[must_use]
    pub fn new(checkpoint: &Checkpoint, generation: &Generation, choice: usize) -> Self {
        let (prompt, decoding) = (&generation.prompts[choice / generation.n], &generation.decoding);
        let before = if decoding.continues_prompt { prompt.as_slice() } else { &[] };
        Self {
            text: checkpoint.text.as_ref().map(|text| text.decode_stream_with(before, decoding.special.clone())),
            stops: StopFilter::new(decoding.stops.clone()),
            stop_tokens: decoding.stop_tokens.clone(),
            include_stop: decoding.include_stop,
            min_tokens: generation.extras.options.logits.min_tokens,
            parser: decoding.parser.clone(),
            sampling: generation.sampling.clone(),
            counts: Counts { prompt: prompt.len() as u32, ..Counts::default() },
            characters: 0,
            called: false,
            finish: None,
        }
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Whether the tokens so far end the choice.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.finish.is_some()
    }

    /// Whether a stop string ended it, which the nodes cannot know.
    #[must_use]
    pub fn found_stop_string(&self) -> bool {
        self.stops.matched().is_some()
    }

    /// Records the prefix cache hit. Only the one before the first token counts: a later attempt finds the request's own KV.
    pub fn prefilled(&mut self, cached_tokens: u32) {
        if self.counts.output == 0 {
            self.counts.cached = cached_tokens;
        }
    }

    /// Takes the next token.
    pub fn token(&mut self, id: TokenId, scores: Scores) -> Token {
        self.counts.output += 1;
        let (ends, offset) = (self.sampling.is_end(id), self.characters);
        let decoded = self.text.as_mut().filter(|_| !ends || self.include_stop).and_then(|text| text.push(id)).unwrap_or_default();
        self.characters += decoded.chars().count();
        let text = if self.counts.output <= self.min_tokens { decoded } else { self.filter(&decoded) };
        if ends {
            let chosen = self.stop_tokens.iter().find(|(token, _)| *token == id);
            self.finish.get_or_insert(chosen.map_or(Finish::Stop, |(_, finish)| finish.clone()));
        } else if self.counts.output >= self.sampling.max_new {
            self.finish.get_or_insert(Finish::Length);
        }
        let deltas = self.parser.push(&text);
        self.note(&deltas);
        Token { id, deltas, offset, counts: self.counts, scores }
    }

    /// Ends the choice. If its tokens give no reason, it has outgrown the node's KV pool.
    pub fn end(&mut self) -> End {
        let mut deltas = Vec::new();
        if !self.found_stop_string() {
            let rest = self.text.as_mut().and_then(DecodeStream::flush).unwrap_or_default();
            // Output that is cut off inside a character ends before it.
            let text = self.filter(rest.trim_end_matches(char::REPLACEMENT_CHARACTER)) + &self.stops.flush();
            deltas = self.parser.push(&text);
        }
        deltas.extend(self.parser.finish());
        self.note(&deltas);
        let finish = match self.finish.take().unwrap_or(Finish::Length) {
            Finish::Stop if self.called => Finish::ToolCalls,
            finish => finish,
        };
        End { deltas, finish, counts: self.counts, timings: None }
    }

    fn filter(&mut self, text: &str) -> String {
        let mut text = self.stops.push(text).text;
        if let Some(stop) = self.stops.matched() {
            text.extend(self.include_stop.then_some(stop));
            self.finish = Some(Finish::StopString(stop.into()));
        }
        text
    }

    fn note(&mut self, deltas: &[Delta]) {
        self.called |= deltas.iter().any(|delta| matches!(delta, Delta::ToolCall { .. }));
        if deltas.iter().any(|delta| matches!(delta, Delta::Reasoning(_))) {
            self.counts.reasoning = self.counts.output;
        }
    }
}
