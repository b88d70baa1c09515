//! Cuts the prompts of a trace into blocks, so that equal leading blocks are a shared prefix.
//!
//! A trace names its blocks. A usage log only says how many tokens of each prompt were cached, so that prefix is taken from an
//! earlier prompt. No prompt then hits more than the log says, but which prompts share is inferred.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use millrace_files::warn;

use super::Request;

/// The smallest KV block. Cached tokens are rounded down to it.
const CACHED_BLOCK_TOKENS: u32 = 16;
/// A trace gets a warning if it can hit less than its recorded hit rate by more than this.
const LOST_HIT_RATE_MAX: f64 = 0.03;

/// A part of a prompt. A prompt may have only the start of another's block, and then differs from it afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    pub id: u64,
    /// The prompt's tokens up to the end of this block.
    pub end: u64,
}

/// Where the blocks of a file's prompts come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// `fine_blocks`, the smallest of which have this many tokens.
    FineBlocks(u32),
    HashIds,
    CachedTokens,
    /// Each prompt is one block of its own.
    Nothing,
}

impl Source {
    /// A scaled trace has no use for fine blocks, since most would become less than a token.
    pub(super) fn of(requests: &[Request], is_scaled: bool) -> Self {
        let finest = requests.iter().filter_map(|request| request.fine_block_size).min();
        match finest {
            Some(tokens) if !is_scaled => Self::FineBlocks(tokens),
            _ if requests.iter().any(|request| request.has_joined_blocks || !request.row.hash_ids.is_empty()) => Self::HashIds,
            _ if requests.iter().any(|request| request.details.cached_tokens > Some(0)) => Self::CachedTokens,
            _ => Self::Nothing,
        }
    }

    /// The granularity of its sharing, if that is finer than a hash id.
    pub(super) const fn fine_block_tokens(self) -> Option<u32> {
        match self {
            Self::FineBlocks(tokens) => Some(tokens),
            Self::CachedTokens => Some(CACHED_BLOCK_TOKENS),
            Self::HashIds | Self::Nothing => None,
        }
    }
}

/// How a trace's lengths become a plan's: every `recorded` tokens become `sent`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Scale {
    /// The tokens of a hash id.
    pub recorded: u32,
    pub sent: u32,
}

impl Scale {
    pub(super) const fn is_scaled(self) -> bool {
        self.sent != self.recorded
    }

    pub(super) fn apply(self, tokens: u64) -> u64 {
        tokens.saturating_mul(self.sent.into()).div_ceil(self.recorded.into()).max(1)
    }
}

/// Sets the blocks of each request. The requests are in the order of their times.
pub(super) fn assign(requests: &mut [Request], source: Source, scale: Scale) -> Result<()> {
    if matches!(source, Source::CachedTokens | Source::Nothing) {
        infer(requests, if scale.is_scaled() { scale.recorded } else { CACHED_BLOCK_TOKENS });
        return Ok(());
    }
    for (index, request) in requests.iter_mut().enumerate().filter(|(_, request)| !request.has_joined_blocks) {
        if source == Source::HashIds || request.fine_block_size.is_none() {
            let blocks = of_hash_ids(request, scale.recorded);
            request.blocks = blocks.with_context(|| format!("line {} (row {} by time), hash_ids", request.line, index + 1))?;
        }
    }
    Ok(())
}

fn of_hash_ids(request: &Request, block_tokens: u32) -> Result<Vec<Block>> {
    let tokens = request.row.input_length;
    let expected = tokens.div_ceil(block_tokens.into());
    let found = request.row.hash_ids.len() as u64;
    let hint = "--trace-block gives the tokens of a block";
    ensure!(expected == found, "{tokens} tokens are {expected} blocks of {block_tokens}, not {found}; {hint}");
    let block = |(id, count): (&u64, u64)| Block { id: *id, end: tokens.min(count * u64::from(block_tokens)) };
    Ok(request.row.hash_ids.iter().zip(1..).map(block).collect())
}

/// Takes each prompt's cached tokens from an earlier prompt of its conversation, or of its model if the conversation has none.
fn infer(requests: &mut [Request], block_tokens: u32) {
    // For each model, and each conversation on it: the latest request of each prompt length.
    let mut earlier: HashMap<_, BTreeMap<u64, usize>> = HashMap::new();
    for index in 0..requests.len() {
        let details = &requests[index].details;
        let tokens = requests[index].row.input_length;
        let cached = details.cached_tokens.unwrap_or(0).min(tokens);
        let history = details.conversation.clone().map(|name| (name, details.subagent.clone()));
        let groups = [(details.model.clone(), history), (details.model.clone(), None)];
        let mut blocks = Vec::new();
        if let Some((length, parent)) = groups.iter().find_map(|group| closest(earlier.get(group)?, cached)) {
            let shared = cached.min(length) / u64::from(block_tokens) * u64::from(block_tokens);
            blocks = prefix(&requests[parent].blocks, shared);
        }
        if blocks.last().is_none_or(|last| last.end < tokens) {
            blocks.push(Block { id: index as u64, end: tokens });
        }
        requests[index].blocks = blocks;
        for group in groups {
            earlier.entry(group).or_default().insert(tokens, index);
        }
    }
}

/// The shortest prompt that has `tokens`, which for a growing conversation is its previous turn. Without one, the longest.
fn closest(prompts: &BTreeMap<u64, usize>, tokens: u64) -> Option<(u64, usize)> {
    let (length, index) = prompts.range(tokens..).next().or_else(|| prompts.last_key_value())?;
    Some((*length, *index))
}

fn prefix(blocks: &[Block], tokens: u64) -> Vec<Block> {
    let mut prefix = Vec::new();
    let mut start = 0;
    for block in blocks {
        if start >= tokens {
            break;
        }
        prefix.push(Block { id: block.id, end: block.end.min(tokens) });
        start = block.end;
    }
    prefix
}

/// Says what the prompts share, where that is not simply what the file states.
pub(super) fn warn_of_limits(path: &Path, requests: &[Request], source: Source) {
    if source == Source::Nothing {
        return warn(path, "no row has hash_ids or cached tokens, so the prompts share nothing");
    }
    if matches!(source, Source::FineBlocks(_))
        && let Some(request) = requests.iter().find(|request| request.fine_block_size.is_none())
    {
        warn(path, format_args!("line {}: rows without fine_blocks share nothing with rows that have them", request.line));
    }
    let cached: f64 =
        requests.iter().map(|request| request.details.cached_tokens.unwrap_or(0).min(request.row.input_length) as f64).sum();
    if cached == 0.0 {
        return;
    }
    let tokens: f64 = requests.iter().map(|request| request.row.input_length as f64).sum();
    let recorded = cached / tokens;
    let replayed = shared_tokens(requests) / tokens;
    let rates =
        format!("{:.1} % of the prompt tokens were cached, and a replay can hit {:.1} %", 100.0 * recorded, 100.0 * replayed);
    if source == Source::CachedTokens {
        warn(path, format_args!("no row has hash_ids, so sharing is inferred from the cached tokens: {rates}"));
    } else if recorded - replayed > LOST_HIT_RATE_MAX {
        warn(
            path,
            format_args!("{rates}; it lacks hits within a block, on generated tokens, and on prompts from before the trace"),
        );
    }
}

/// The tokens of all prompts that an earlier prompt had.
fn shared_tokens(requests: &[Request]) -> f64 {
    let mut seen = HashSet::new();
    let mut tokens = 0.0;
    for Request { blocks, .. } in requests {
        tokens += blocks.iter().take_while(|block| seen.contains(&block.id)).last().map_or(0, |block| block.end) as f64;
        seen.extend(blocks.iter().map(|block| block.id));
    }
    tokens
}
