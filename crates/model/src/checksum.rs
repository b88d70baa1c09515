//! An engine for tests of everything around an engine: its next token is a hash of the KV bytes it actually read.
//!
//! The KV of a token is arithmetic over the token, its position, the layer, and the bytes of that layer's KV at all earlier positions
//! as they stand in the cells. So one lost, stale or misplaced cell changes every later token. How a prompt was cut into chunks
//! changes nothing. Never the default, never in the demo. Does not touch LibTorch.
//!
//! It has the sliding windows or the recurrent states of its model. Such a layer reads only the blocks that the real one needs, so a
//! node may drop the others, and a window that is missing or wrong still changes every later token.
//!
//! Tests steer it through the environment. Steps block while the directory `MILLRACE_CHECKSUM_BLOCK_DIR` has a file named after the
//! process id, and `MILLRACE_CHECKSUM_PIPELINE_DEPTH` is the number of steps that it takes at once. With `MILLRACE_CHECKSUM_TIMING`,
//! a [`MockTiming`] such as `llama-8b,device=h100`, each step takes as long as on that GPU. A step with the token
//! `MILLRACE_CHECKSUM_ABORT_TOKEN` aborts the process, and one with `MILLRACE_CHECKSUM_BLOCK_TOKEN` never ends. With
//! `MILLRACE_CHECKSUM_ACCEPTANCE`, from 0 to 1, it has a draft head whose tokens are right at that rate.

mod context;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_kernels::slab::SlabShape;
use millrace_kernels::{KvSlab, SlabError};
use millrace_options::{SpeculativeConfig, SpeculativeMethod};
use millrace_timing::MockTiming;
use millrace_types::engine::{Engine, EngineError, EngineInfo, FailureHandler, OnLayer, SampledToken, StepInput, StepOutput};
use millrace_types::ids::TokenId;
use millrace_types::layout::{KvLayout, Windows};
use millrace_types::sampling::mix;
use millrace_types::speculate::Speculation;

use self::context::Context;
use crate::backend::Row;
use crate::check::{self, Limits};

/// Ids below this are never drawn: models keep padding, start and end there.
pub const RESERVED_TOKENS: u32 = 3;
/// Rows of a step with drafts, as on a GPU.
const DRAFT_ROWS_MAX: usize = 64;

/// The shape of a checksum engine.
#[derive(Clone, Copy, Debug)]
pub struct ChecksumConfig {
    /// How it keeps KV; any small shape.
    pub layout: KvLayout,
    /// Token ids are below this; more than [`RESERVED_TOKENS`].
    pub vocab: u32,
    /// Positions are below this.
    pub max_positions: usize,
    /// Time spent on each computed token, to make load.
    pub token_delay: Duration,
}

/// The engine. See the module text.
pub struct ChecksumEngine {
    config: ChecksumConfig,
    slab: Arc<KvSlab>,
    windows: Option<Windows>,
    /// The slab keeps every state, so the node need not know of them.
    keeps_all_states: bool,
    pub(crate) config_digest: Option<[u8; 32]>,
    pub(crate) tokenizer_content: Option<[u8; 32]>,
    pub(crate) tokenizer_parts: Option<[u8; 32]>,
    pub(crate) sampling_defaults: String,
    block_file: Option<PathBuf>,
    abort_token: Option<TokenId>,
    block_token: Option<TokenId>,
    pipeline_depth: usize,
    timing: Option<MockTiming>,
    submitted: VecDeque<StepInput>,
    speculation: Speculation,
    acceptance: Option<f64>,
    pub(crate) schedules_async: bool,
}

impl ChecksumEngine {
    /// An engine with a KV memory of `slots` blocks.
    ///
    /// # Errors
    /// [`SlabError`] when the memory cannot be made.
    ///
    /// # Panics
    /// When the vocabulary has no token to draw, or `MILLRACE_CHECKSUM_TIMING` is not valid.
    pub fn new(config: ChecksumConfig, slots: usize) -> Result<(Self, Arc<KvSlab>), SlabError> {
        Self::over(config, SlabShape::new(config.layout.cell_bytes(), config.layout.layers.into(), slots), None)
    }

    /// The same with a KV memory of any shape, and with layers that read only these `windows`.
    ///
    /// # Errors
    /// As [`Self::new`].
    ///
    /// # Panics
    /// As [`Self::new`].
    pub fn over(config: ChecksumConfig, shape: SlabShape, windows: Option<Windows>) -> Result<(Self, Arc<KvSlab>), SlabError> {
        assert!(config.vocab > RESERVED_TOKENS, "a vocabulary of {} has no token to draw", config.vocab);
        let slab = KvSlab::of(shape)?;
        let keeps_all_states = slab.whole_slots() == slab.slots() && windows.as_ref().is_some_and(Windows::are_states);
        let block_file =
            std::env::var_os("MILLRACE_CHECKSUM_BLOCK_DIR").map(|dir| PathBuf::from(dir).join(std::process::id().to_string()));
        let pipeline_depth =
            std::env::var("MILLRACE_CHECKSUM_PIPELINE_DEPTH").ok().and_then(|depth| depth.parse().ok()).unwrap_or(1);
        let timing = std::env::var("MILLRACE_CHECKSUM_TIMING").ok().filter(|text| !text.is_empty());
        let timing = timing.map(|text| text.parse().unwrap_or_else(|error| panic!("MILLRACE_CHECKSUM_TIMING: {error}")));
        let token = |name| std::env::var(name).ok().and_then(|token| token.parse().ok());
        let (abort_token, block_token) = (token("MILLRACE_CHECKSUM_ABORT_TOKEN"), token("MILLRACE_CHECKSUM_BLOCK_TOKEN"));
        let (own, config_digest, submitted) = (slab.clone(), None, VecDeque::new());
        let engine = Self {
            config,
            slab: own,
            windows,
            keeps_all_states,
            config_digest,
            tokenizer_content: None,
            tokenizer_parts: None,
            sampling_defaults: String::new(),
            block_file,
            abort_token,
            block_token,
            pipeline_depth,
            timing,
            submitted,
            speculation: Speculation::default(),
            schedules_async: false,
            acceptance: std::env::var("MILLRACE_CHECKSUM_ACCEPTANCE").ok().and_then(|rate| rate.parse().ok()),
        };
        Ok((engine, slab))
    }

    /// Only an engine with a head speculates.
    pub(crate) fn speculate(&mut self, config: &SpeculativeConfig) {
        self.speculation = Speculation::new(self.acceptance.map_or(0, |_| config.tokens_max), DRAFT_ROWS_MAX);
        (self.speculation.head, self.speculation.policy) = (config.method != SpeculativeMethod::Ngram, config.policy);
    }

    /// Answers the rows that ask for a draft.
    fn draft(&self, step: &StepInput, output: &mut StepOutput) {
        let outputs = output.rows.chunk_by_mut(|a, b| a.attempt == b.attempt);
        for (rows, outputs) in step.rows.chunk_by(|a, b| a.attempt == b.attempt).zip(outputs) {
            let Some(request) = rows[0].options.as_ref().and_then(|options| options.draft.as_ref()) else { continue };
            let sampled: Vec<TokenId> = outputs.iter().filter_map(|output| Some(output.token.as_ref()?.id)).collect();
            let accepted = rows[1..].iter().zip(&sampled).take_while(|(row, before)| row.tokens == [**before]).count();
            outputs[0].draft = self.guesses(&Row::new(&rows[accepted], true), sampled[accepted]).take(request.tokens).collect();
        }
    }

    /// The tokens that will follow `row` and its sampled `token`, some of them spoiled.
    fn guesses(&self, row: &Row, mut token: TokenId) -> impl Iterator<Item = TokenId> {
        let mut contexts: Vec<Context> = (0..self.config.layout.layers).map(|layer| self.layer(row, layer.into())).collect();
        let mut cell = vec![0; self.config.layout.cell_bytes()];
        (row.end()..).map(move |position| {
            for context in &mut contexts {
                context.slide(position as usize);
                self.write(&mut cell, 0, seed(context.hash(), token, position));
                context.push(|hash| self.read(&cell, 0, hash));
            }
            let hash = contexts.iter().fold(0, |all, context| mix(all ^ context.hash()));
            token = self.token(hash);
            let is_right = (mix(hash) as f64) < self.acceptance.unwrap_or(0.0) * u64::MAX as f64;
            if is_right { token } else { token - 1 }
        })
    }

    fn token(&self, hash: u64) -> TokenId {
        RESERVED_TOKENS + (hash % u64::from(self.config.vocab - RESERVED_TOKENS)) as TokenId
    }

    /// Computes one layer of a row: reads what is earlier, writes what is new, and gives all that its last token has seen.
    fn layer(&self, row: &Row, layer: usize) -> Context<'_> {
        let block = usize::from(self.config.layout.block_tokens);
        let start = row.start as usize;
        let (mut context, first_read) = Context::new(layer, self.windows.as_ref(), start);
        for first in (first_read..start).step_by(block) {
            let cell = self.slab.read(row.table[first / block].0 as usize, layer);
            for offset in 0..block.min(start - first) {
                context.push(|hash| self.read(&cell, offset, hash));
            }
        }
        for (position, token) in (row.start..).zip(row.tokens.iter()) {
            let slot = row.table[position as usize / block].0 as usize;
            let offset = position as usize % block;
            context.slide(position as usize);
            self.write(&mut self.slab.write(slot, layer), offset, seed(context.hash(), *token, position));
            context.push(|hash| self.read(&self.slab.read(slot, layer), offset, hash));
        }
        context
    }

    /// Where token `offset` of a cell lies: one range of bytes for each cached vector.
    fn ranges(&self, offset: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
        let layout = self.config.layout;
        let vector = layout.vector_bytes();
        (0..layout.parts.count() * usize::from(layout.kv_heads)).map(move |head| {
            let at = (head * usize::from(layout.block_tokens) + offset) * vector;
            at..at + vector
        })
    }

    fn write(&self, cell: &mut [u8], offset: usize, seed: u64) {
        let mut word = seed;
        for range in self.ranges(offset) {
            for bytes in cell[range].chunks_mut(8) {
                word = mix(word.wrapping_add(1));
                bytes.copy_from_slice(&word.to_le_bytes()[..bytes.len()]);
            }
        }
    }

    fn read(&self, cell: &[u8], offset: usize, mut hash: u64) -> u64 {
        for range in self.ranges(offset) {
            for bytes in cell[range].chunks(8) {
                let mut word = [0; 8];
                word[..bytes.len()].copy_from_slice(bytes);
                hash = mix(hash.wrapping_mul(31) ^ u64::from_le_bytes(word));
            }
        }
        hash
    }
}

fn seed(hash: u64, token: TokenId, position: u32) -> u64 {
    mix(hash ^ mix(u64::from(token) << 32 | u64::from(position)))
}

impl Engine for ChecksumEngine {
    fn info(&self) -> EngineInfo {
        EngineInfo {
            pipeline_depth: self.pipeline_depth,
            schedules_async: self.schedules_async,
            speculation: self.speculation,
            reads_by_layer: true,
            windows: self.windows.clone().filter(|_| !self.keeps_all_states),
            tokenizer_content: self.tokenizer_content,
            tokenizer_parts: self.tokenizer_parts,
            config_digest: self.config_digest,
            sampling_defaults: self.sampling_defaults.clone(),
            ..EngineInfo::default()
        }
    }

    fn set_failure_handler(&mut self, _: FailureHandler) {
        crate::startup::end();
    }

    fn submit(&mut self, step: StepInput) -> Result<(), EngineError> {
        assert!(self.submitted.len() < self.pipeline_depth, "more steps in flight than the engine takes");
        self.submitted.push_back(step);
        Ok(())
    }

    fn collect(&mut self, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        let step = self.submitted.pop_front().expect("a step was submitted");
        self.execute(step, on_layer)
    }

    /// It has no logits, so it ignores what a request or a model's defaults want done to them.
    fn execute(&mut self, step: StepInput, on_layer: &mut OnLayer) -> Result<StepOutput, EngineError> {
        let ChecksumConfig { layout, vocab, max_positions, token_delay } = self.config;
        let limits = Limits { vocab: vocab as usize, positions: max_positions, slots: self.slab.slots() };
        let rows: Vec<Row> = step.rows.iter().map(|row| Row::new(row, true)).collect();
        check::step(&rows, &layout, limits)?;
        let has = |token: Option<TokenId>| token.is_some_and(|token| rows.iter().any(|row| row.tokens.contains(&token)));
        if has(self.abort_token) {
            std::process::abort();
        }
        while has(self.block_token) || self.block_file.as_ref().is_some_and(|file| file.exists()) {
            std::thread::sleep(Duration::from_millis(10));
        }
        let (began, takes) = (Instant::now(), self.timing.as_ref().map_or(Duration::ZERO, |timing| timing.duration(&step)));
        let mut hashes = vec![0u64; rows.len()];
        for layer in 0..layout.layers {
            for (hash, row) in hashes.iter_mut().zip(&rows) {
                *hash = mix(*hash ^ self.layer(row, layer.into()).hash());
            }
            // The hashing counts towards the step's time.
            std::thread::sleep((takes * (u32::from(layer) + 1) / u32::from(layout.layers)).saturating_sub(began.elapsed()));
            if on_layer(layer).is_break() {
                return Err(EngineError::cancelled());
            }
        }
        let tokens: usize = rows.iter().map(|row| row.tokens.len()).sum();
        if !token_delay.is_zero() {
            std::thread::sleep(token_delay.saturating_mul(u32::try_from(tokens).unwrap_or(u32::MAX)));
        }
        let mut output = StepOutput::for_step(&step);
        for ((output, row), hash) in output.rows.iter_mut().zip(&rows).zip(hashes) {
            output.token = row.sample.map(|_| SampledToken::new(self.token(hash), 0.0));
        }
        self.draft(&step, &mut output);
        Ok(output)
    }
}
