//! The event stream of one choice: sampled tokens in; content, reasoning and tool calls out.
//!
//! Its state depends only on the tokens, so a gateway that takes over a stream replays them and continues where the client is.

use std::sync::Arc;

use millrace_checkpoint::{Checkpoint, DecodeStream};
use millrace_types::ids::TokenId;
use millrace_types::message::Scores;
use millrace_types::sampling::Sampling;
use serde_json::Value;

use crate::chat::{AnswerCheck, Delta, Ending, Parser};
use crate::generation::Generation;
use crate::stop::StopFilter;

/// Why a choice ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finish {
    /// The model ended its turn.
    Stop,
    /// It ended its turn after calling tools.
    ToolCalls,
    /// The output limit or the context is reached, the arguments of a call are not valid, or a structured answer breaks its schema.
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
    /// Stop strings are sought in the content, so that they cut neither reasoning nor a call's arguments.
    stops: StopFilter,
    /// Those that hold a tag, such as `</think>`, are sought in the text before it is parsed.
    markup_stops: StopFilter,
    stop_tokens: Vec<(TokenId, Finish)>,
    include_stop: bool,
    min_tokens: u32,
    parser: Parser,
    sampling: Sampling,
    counts: Counts,
    characters: usize,
    called: bool,
    /// What judges the content at its end, and the content so far.
    checked: Option<(Arc<AnswerCheck>, String)>,
    is_prewarm: bool,
    finish: Option<Finish>,
}

impl Transcript {
    /// The transcript of a choice that has no token yet.
    #[must_use]
    pub fn new(checkpoint: &Checkpoint, generation: &Generation, choice: usize) -> Self {
        let (prompt, decoding) = (&generation.prompts[choice / generation.n], &generation.decoding);
        let before = if decoding.continues_prompt { prompt.as_slice() } else { &[] };
        let (markup_stops, stops) = decoding.stops.iter().cloned().partition(|stop| decoding.parser.is_markup(stop));
        Self {
            text: checkpoint.text.as_ref().map(|text| text.decode_stream_with(before, decoding.special.clone())),
            stops: StopFilter::new(stops),
            markup_stops: StopFilter::new(markup_stops),
            stop_tokens: decoding.stop_tokens.clone(),
            include_stop: decoding.include_stop,
            min_tokens: generation.extras.options.logits.min_tokens,
            parser: decoding.parser.clone(),
            sampling: generation.sampling.clone(),
            counts: Counts { prompt: prompt.len() as u32, ..Counts::default() },
            characters: 0,
            called: false,
            checked: decoding.answer_check.clone().map(|check| (check, String::new())),
            is_prewarm: decoding.is_prewarm,
            finish: None,
        }
    }

    /// The counts so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// The output tokens that the response states, and that usage therefore counts.
    #[must_use]
    pub fn stated_output_tokens(&self) -> u32 {
        if self.is_prewarm { 0 } else { self.counts.output }
    }

    /// Whether the tokens so far end the choice.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.finish.is_some()
    }

    /// Whether a stop string ended it, which the nodes cannot know.
    #[must_use]
    pub fn found_stop_string(&self) -> bool {
        self.stops.matched().or(self.markup_stops.matched()).is_some()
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
        let deltas = if self.counts.output <= self.min_tokens { self.parser.push(&decoded) } else { self.parse(&decoded) };
        if ends {
            let chosen = self.stop_tokens.iter().find(|(token, _)| *token == id);
            self.finish.get_or_insert(chosen.map_or(Finish::Stop, |(_, finish)| finish.clone()));
        } else if self.counts.output >= self.sampling.max_new {
            self.finish.get_or_insert(Finish::Length);
        }
        self.note(&deltas);
        Token { id, deltas, offset, counts: self.counts, scores }
    }

    /// Ends the choice. If its tokens give no reason, it has outgrown the node's KV pool.
    pub fn end(&mut self) -> End {
        let mut deltas = Vec::new();
        if !self.found_stop_string() {
            let rest = self.text.as_mut().and_then(DecodeStream::flush).unwrap_or_default();
            // Output that is cut off inside a character ends before it.
            deltas = self.parse(rest.trim_end_matches(char::REPLACEMENT_CHARACTER));
        }
        if self.stops.matched().is_none() {
            let mut last = self.parser.push(&self.markup_stops.flush());
            let cut_off = matches!(self.finish, None | Some(Finish::Length));
            last.extend(self.parser.end(if cut_off { Ending::CutOff } else { Ending::ByModel }));
            deltas.extend(self.filter(last));
            deltas.extend(content(self.stops.flush()));
        }
        self.note(&deltas);
        let finish = match self.finish.take().unwrap_or(Finish::Length) {
            // Clients run the calls of any answer that is complete.
            _ if self.parser.has_broken_call() => Finish::Length,
            Finish::Stop if self.called => Finish::ToolCalls,
            Finish::Stop | Finish::StopToken(_) if self.breaks_schema() => Finish::Length,
            finish => finish,
        };
        End { deltas, finish, counts: self.counts, timings: None }
    }

    fn breaks_schema(&self) -> bool {
        self.checked.as_ref().is_some_and(|(check, content)| !check.admits(content))
    }

    fn parse(&mut self, text: &str) -> Vec<Delta> {
        let text = self.markup_stops.push(text).text;
        let stop = self.markup_stops.matched().map(str::to_owned);
        let text = self.stopped(text, stop);
        let deltas = self.parser.push(&text);
        self.filter(deltas)
    }

    /// The deltas up to the first stop string in their content.
    fn filter(&mut self, deltas: Vec<Delta>) -> Vec<Delta> {
        let mut passed = Vec::new();
        for delta in deltas {
            match delta {
                _ if self.stops.matched().is_some() => break,
                Delta::Content(text) => {
                    let (text, stop) = (self.stops.push(&text).text, self.stops.matched().map(str::to_owned));
                    passed.extend(content(self.stopped(text, stop)));
                }
                other => passed.extend(content(self.stops.flush()).into_iter().chain([other])),
            }
        }
        passed
    }

    /// Ends the choice if a `stop` was found after `text`.
    fn stopped(&mut self, mut text: String, stop: Option<String>) -> String {
        if let Some(stop) = stop {
            text.extend(self.include_stop.then_some(stop.as_str()));
            self.finish = Some(Finish::StopString(stop));
        }
        text
    }

    fn note(&mut self, deltas: &[Delta]) {
        self.called |= deltas.iter().any(|delta| matches!(delta, Delta::ToolCall { .. }));
        if deltas.iter().any(|delta| matches!(delta, Delta::Reasoning(_))) {
            self.counts.reasoning = self.counts.output;
        }
        if let Some((_, content)) = &mut self.checked {
            for delta in deltas {
                if let Delta::Content(text) = delta {
                    content.push_str(text);
                }
            }
        }
    }
}

fn content(text: String) -> Option<Delta> {
    (!text.is_empty()).then_some(Delta::Content(text))
}
