//! A draft model: a small model with the same vocabulary, which guesses the next tokens of a few sequences.
//!
//! Its KV is private and never transferred or cached. A sequence that is new to it, such as one that has migrated, is computed
//! again from the end of its context, a chunk in each step.

use std::ops::Range;

use millrace_checkpoint::{Checkpoint, CheckpointError};
use millrace_options::DRAFT_TOKENS_MAX;
use millrace_types::engine::{DraftRequest, EngineError, RowOutput, StepRow};
use millrace_types::ids::{AttemptId, Slot, TokenId};
use millrace_types::speculate::{DRAFT_CONTEXT_MAX, DRAFT_MODEL_SEQUENCES_MAX};

use crate::backend::recurrent;
use crate::backend::{Row, Sample};
use crate::engine::{BackendChoice, Source};
use crate::fast_paths::FastPaths;
use crate::{Compute, ModelEngine, ModelError, Settings, cpu, pool_size, sampler};
use millrace_options::Switch;

/// Tokens of context that are computed in one step, which bounds the pause between two tokens of a stream.
const CHUNK_TOKENS: usize = 128;
/// Drafting stops when the draft model's own probability of the whole draft falls below this.
const CONFIDENCE_MIN: f32 = 0.25;
const BLOCK_TOKENS: u16 = 16;
/// Tokens of one sequence: its context, those of the current step, and a draft.
const SEQUENCE_TOKENS: usize = DRAFT_CONTEXT_MAX + 2 * (DRAFT_TOKENS_MAX + 1);

/// The KV of one sequence.
struct Cached {
    attempt: Option<AttemptId>,
    /// The tokens whose KV is in `slots`.
    tokens: Vec<TokenId>,
    slots: Range<u32>,
    /// A recurrent state cannot be rolled back, so it never advances by a draft token.
    is_recurrent: bool,
}

pub(crate) struct DraftModel {
    pub(crate) engine: ModelEngine,
    /// The least recently used first.
    sequences: Vec<Cached>,
    positions: usize,
    /// Token ids that both models know are below this.
    vocab: usize,
    /// Memory of the weights and of the KV.
    pub bytes: u64,
}

impl DraftModel {
    /// Loads `draft` to serve `target`, which runs with `settings`.
    pub(crate) fn load(draft: &Checkpoint, target: &Checkpoint, settings: Settings, paths: FastPaths) -> Result<Self, ModelError> {
        let vocab = draft.config.vocab_size.min(target.config.vocab_size);
        let is_unused = target.config.attention.indexing.is_some() && !settings.device.is_cuda();
        let unused = is_unused.then(|| "the served model has sparse attention, which speculates only on a GPU".into());
        if let Some(reason) = unused.or_else(|| mismatch(draft, target, vocab)) {
            return Err(CheckpointError::Malformed { file: draft.path().into(), field: "--draft-model".into(), reason }.into());
        }
        let compute = Compute { switch: Switch::Never, batch_invariant: false, ..settings.compute };
        let sequence_blocks = draft.kv_layout(compute.cached_as(settings.dtype), BLOCK_TOKENS).blocks(SEQUENCE_TOKENS);
        let slots = DRAFT_MODEL_SEQUENCES_MAX * sequence_blocks;
        let (spec, own) = (draft.spec(), Settings { slots, block_tokens: BLOCK_TOKENS, compute, ..settings });
        let engine = match settings.device.is_cuda() {
            true => ModelEngine::new(Source::Checkpoint(draft), &spec, own, BackendChoice::Cuda { device_blocks: slots, paths })?,
            false => ModelEngine::load(draft, own)?,
        };
        let weight_bytes = match settings.device.is_cuda() {
            true => pool_size::weight_bytes(draft, &spec, settings.dtype, paths),
            false => cpu::resident_bytes(draft, &spec, compute, settings.dtype),
        };
        let bytes = weight_bytes + (slots * engine.layout().block_bytes()) as u64;
        let cached = |first: usize| Cached {
            attempt: None,
            tokens: Vec::new(),
            slots: first as u32..(first + sequence_blocks) as u32,
            is_recurrent: recurrent::is_recurrent(&spec),
        };
        let sequences = (0..slots).step_by(sequence_blocks).map(cached).collect();
        Ok(Self { engine, sequences, positions: draft.config.max_positions, vocab, bytes })
    }

    /// The draft for what follows a step. `rows` are the sequence's rows in it, and `outputs` their results.
    pub(crate) fn draft(
        &mut self,
        request: &DraftRequest,
        rows: &[StepRow],
        outputs: &[RowOutput],
    ) -> Result<Vec<TokenId>, EngineError> {
        let sampled: Vec<TokenId> = outputs.iter().filter_map(|output| Some(output.token.as_ref()?.id)).collect();
        let accepted = rows.iter().skip(1).zip(&sampled).take_while(|(row, before)| row.tokens == [**before]).count();
        let (Some(last), Some(_)) = (rows.get(accepted), sampled.get(accepted)) else { return Ok(Vec::new()) };
        let mut tokens = request.context.clone();
        tokens.extend(&sampled[..=accepted]);
        let (known, room) = (tokens.len(), self.positions.min(SEQUENCE_TOKENS));
        let Some(sampling) = last.sample.as_ref().filter(|_| tokens.iter().all(|token| (*token as usize) < self.vocab)) else {
            return Ok(Vec::new());
        };
        let mut cached = self.take(last.attempt);
        let mut confidence = 1.0;
        let mut extend = || {
            while tokens.len() < room.min(known + request.tokens) && confidence >= CONFIDENCE_MIN {
                let logits = match cached.is_recurrent && tokens.len() > known {
                    true => Some(cached.after_draft(&mut self.engine, &tokens)?),
                    false => cached.catch_up(&mut self.engine, &tokens)?,
                };
                let Some(logits) = logits else { break };
                // With the request's own seed and position, similar distributions tend to give the same token.
                let position = last.end() + 1 + (tokens.len() - known) as u32;
                let Some(draw) = sampler::draw(&logits[..self.vocab], sampling, position) else { break };
                confidence *= draw.logprob.exp();
                tokens.push(draw.token);
            }
            Ok(())
        };
        let result = extend();
        self.sequences.push(cached);
        result.map(|()| tokens.split_off(known))
    }

    /// A sequence's KV, or the memory of the least recently used.
    fn take(&mut self, attempt: AttemptId) -> Cached {
        let own = self.sequences.iter().position(|cached| cached.attempt == Some(attempt));
        let cached = self.sequences.remove(own.unwrap_or(0));
        // Reusing another request's prefix would show in the timing, across tenants.
        if own.is_some() { cached } else { Cached { attempt: Some(attempt), tokens: Vec::new(), ..cached } }
    }
}

impl Cached {
    /// Computes one chunk of what it lacks of `tokens`. Returns the logits after them, if that was all.
    fn catch_up(&mut self, engine: &mut ModelEngine, tokens: &[TokenId]) -> Result<Option<Vec<f32>>, EngineError> {
        let mut start = self.tokens.iter().zip(tokens).take_while(|(own, token)| own == token).count().min(tokens.len() - 1);
        if self.is_recurrent && start < self.tokens.len() {
            start -= start % usize::from(engine.layout().block_tokens);
        }
        let end = tokens.len().min(start + CHUNK_TOKENS);
        self.tokens.truncate(start);
        let row = Row { sample: (end == tokens.len()).then_some(Sample::Logits), ..self.row(engine, tokens, start..end) };
        let logits = engine.logits_of(&[row], &mut |_| ())?;
        self.tokens.extend(&tokens[start..end]);
        Ok((end == tokens.len()).then_some(logits))
    }

    /// The logits after `tokens`, which are its own and then a draft. It computes the whole draft, and keeps none of it.
    fn after_draft(&self, engine: &mut ModelEngine, tokens: &[TokenId]) -> Result<Vec<f32>, EngineError> {
        let row = |at: usize| Row { is_draft: true, ..self.row(engine, tokens, at..at + 1) };
        let rows: Vec<Row> = (self.tokens.len()..tokens.len()).map(row).collect();
        let mut logits = engine.logits_of(&rows, &mut |_| ())?;
        Ok(logits.split_off(logits.len() - logits.len() / rows.len()))
    }

    fn row<'a>(&self, engine: &ModelEngine, tokens: &'a [TokenId], Range { start, end }: Range<usize>) -> Row<'a> {
        Row {
            attempt: self.attempt.unwrap_or_default(),
            tokens: &tokens[start..end],
            start: start as u32,
            table: self.slots.clone().take(engine.layout().blocks(end)).map(Slot).collect(),
            sample: Some(Sample::Logits),
            long_rope: false,
            images: None,
            adapter: None,
            pooled: false,
            defers_state: true,
            is_draft: false,
        }
    }
}

/// Why one model cannot draft for the other.
fn mismatch(draft: &Checkpoint, target: &Checkpoint, vocab: usize) -> Option<String> {
    if let Some((_, which)) =
        [(draft, "it"), (target, "the served model")].iter().find(|(model, _)| !recurrent::allows_drafts(&model.spec()))
    {
        return Some(format!("{which} has recurrent layers together with sliding windows or LongRoPE"));
    }
    let (Some(own), Some(other)) = (&draft.text, &target.text) else {
        let (own, other) = (draft.config.vocab_size, target.config.vocab_size);
        return (own != other).then(|| format!("its vocabulary has {own} tokens, the served model's {other}"));
    };
    // Models of one family often differ in their special tokens and in the padding of the vocabulary.
    let differs = |id: &u32| {
        let (bytes, others) = (own.token_bytes(*id), other.token_bytes(*id));
        bytes != others && !(bytes.is_empty() || others.is_empty() || own.is_special(*id) || other.is_special(*id))
    };
    let differing = (0..vocab as u32).filter(differs).count();
    (differing > vocab / 100).then(|| format!("its tokenizer is not the served model's: {differing} of {vocab} tokens differ"))
}
