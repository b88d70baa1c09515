//! Writes the requests of one generated session. Workloads give lengths at real size, and this file scales them.

use anyhow::{Result, ensure};

use super::Size;
use crate::kind::Kind;
use crate::lengths::Lengths;
use crate::plan::{Piece, Planned, Role};
use crate::rng::{Draws, Stream};
use crate::workload::Maker;

/// The most requests of one session. Each repeats the history, so their memory grows with the square of this.
const REQUESTS_MAX: usize = 10_000;

/// A prompt that grows from turn to turn.
pub(super) struct Prompt {
    pieces: Vec<Piece>,
    /// Its length before scaling.
    pub tokens: u64,
}

pub(super) struct Session<'a, 'b> {
    pub number: u32,
    pub draws: Draws,
    maker: &'a mut Maker<'b>,
    size: &'a Size,
    kinds: &'a [Kind],
    requests: Vec<Planned>,
    /// The last name of a piece that only this session has. Shared pieces have names below 2^32.
    own_name: u64,
    pause_ms: u32,
    is_open: bool,
}

impl<'a, 'b> Session<'a, 'b> {
    pub fn new(maker: &'a mut Maker<'b>, size: &'a Size, kinds: &'a [Kind], number: u32) -> Self {
        let draws = Draws::new(size.common.seed, Stream::Sessions, number.into());
        let own_name = (u64::from(number) + 1) << 32;
        Self { number, draws, maker, size, kinds, requests: Vec::new(), own_name, pause_ms: 0, is_open: true }
    }

    /// False once a limit has ended the session. Later requests are dropped.
    pub const fn is_open(&self) -> bool {
        self.is_open
    }

    pub fn draw(&mut self, lengths: &Lengths) -> u32 {
        lengths.draw(&mut self.draws)
    }

    /// A system prompt that is the same in every session that uses this name.
    pub fn system(&mut self, name: u32, lengths: &Lengths) -> Prompt {
        let tokens = lengths.draw(&mut Draws::new(self.size.common.seed, Stream::Prompts, name.into()));
        let piece = self.maker.piece(0, name.into(), scaled(tokens, self.size.scale), Role::System);
        Prompt { pieces: vec![piece], tokens: tokens.into() }
    }

    /// Appends a user's message or a tool's result.
    pub fn add(&mut self, prompt: &mut Prompt, tokens: u32) {
        self.append(prompt, scaled(tokens, self.size.scale), Role::User);
        prompt.tokens += u64::from(tokens);
    }

    /// Sets the pause before the next request.
    pub const fn pause(&mut self, ms: u32) {
        self.pause_ms = ms;
    }

    /// Plans a request for `prompt`, and appends its answer of `output` tokens.
    pub fn ask(&mut self, kind: Kind, prompt: &mut Prompt, output: u32) {
        let common = &self.size.common;
        let kind_index = self.kinds.iter().position(|known| *known == kind).expect("a workload lists its kinds");
        let after_ms = std::mem::take(&mut self.pause_ms);
        let request = Planned {
            i: 0,
            due_ns: self.requests.last().map_or(0, |last| last.due_ns.saturating_add(u64::from(after_ms) * 1_000_000)),
            prompt: prompt.pieces.clone(),
            out: scaled(output, self.size.output_scale.unwrap_or(self.size.scale)).min(common.output_max),
            class: self.maker.class(self.number.into()) * self.kinds.len() as u16 + kind_index as u16,
            session: Some(self.number),
            turn: self.requests.len() as u32,
            after_ms,
        };
        self.is_open &= request.prompt_tokens() <= u64::from(common.prompt_max) && self.requests.len() <= REQUESTS_MAX;
        self.append(prompt, request.out, Role::Answer);
        prompt.tokens += u64::from(output);
        if self.is_open {
            self.requests.push(request);
        }
    }

    pub fn finish(self) -> Result<Vec<Planned>> {
        let number = self.number;
        let prompt_max = self.size.common.prompt_max;
        let titles = usize::from(self.kinds.contains(&Kind::Title));
        ensure!(
            self.requests.len() > titles,
            "--prompt-max {prompt_max} leaves no room for the first turn of session {number}; --scale shortens all prompts"
        );
        ensure!(self.requests.len() <= REQUESTS_MAX, "session {number} would have over {REQUESTS_MAX} requests");
        Ok(self.requests)
    }

    fn append(&mut self, prompt: &mut Prompt, tokens: u32, role: Role) {
        self.own_name += 1;
        let before = prompt.pieces.last().map_or(0, |piece| piece.key);
        prompt.pieces.push(self.maker.piece(before, self.own_name, tokens, role));
    }
}

fn scaled(tokens: u32, scale: f64) -> u32 {
    (f64::from(tokens) * scale).round().max(1.0) as u32
}
