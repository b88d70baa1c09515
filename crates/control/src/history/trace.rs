//! A prompt as the hash ids of a trace. An id names a block and all tokens before it.

use millrace_admin::trace::BlockRun;
use millrace_types::identity::{Chain, Fingerprint, block_names};
use millrace_types::sampling::mix;

use super::summary::{Summary, Survey, TRACE_BLOCK_TOKENS, short};
use crate::types::RequestSpec;

/// A fine block doubles in size once this many blocks of its size fit before it. A shared prefix thus loses under 1/32 of its length.
const BLOCKS_BEFORE_DOUBLING: u32 = 64;

/// A prompt in the blocks of a trace.
#[derive(Debug)]
pub struct TraceBlocks {
    pub hash_ids: Vec<u64>,
    pub fine_blocks: Vec<BlockRun>,
}

impl TraceBlocks {
    /// Needs no node, so a request that is refused has them too. `None` without a tenant's key. O(tokens).
    #[must_use]
    pub fn of(spec: &RequestSpec, block_tokens: u16) -> Option<Self> {
        let chain = Chain::new(spec.tenant_key?, &Fingerprint::default(), &spec.cache_salt).with_images(&spec.options.images);
        let whole_tokens = spec.tokens.len() - spec.tokens.len() % usize::from(block_tokens);
        let survey = Survey { names: block_names(&chain, &spec.tokens[..whole_tokens], block_tokens.into()), ..Survey::default() };
        let summary = Summary::of(spec, "", block_tokens, &survey)?;
        Some(Self { hash_ids: survey.hash_ids(&summary), fine_blocks: survey.fine_blocks(&summary) })
    }
}

impl Survey {
    /// The prompt's hash ids in a trace: one for each [`TRACE_BLOCK_TOKENS`], the last of them partial.
    fn hash_ids(&self, summary: &Summary) -> Vec<u64> {
        let blocks = 1..=summary.tokens.div_ceil(TRACE_BLOCK_TOKENS);
        blocks.map(|block| self.hash_id(summary, block * TRACE_BLOCK_TOKENS)).collect()
    }

    /// The prompt in blocks that grow from the KV block size to [`TRACE_BLOCK_TOKENS`], so that short prompts keep their sharing
    /// and long ones have few ids. All prompts of a model are cut at the same places.
    fn fine_blocks(&self, summary: &Summary) -> Vec<BlockRun> {
        let mut runs = Vec::new();
        let mut block_size = summary.block_tokens;
        let mut end = 0;
        while end < summary.tokens {
            let run_end = if block_size < TRACE_BLOCK_TOKENS { BLOCKS_BEFORE_DOUBLING * block_size } else { u32::MAX };
            let mut hash_ids = Vec::new();
            while end < run_end.min(summary.tokens) {
                end += block_size;
                hash_ids.push(self.hash_id(summary, end));
            }
            runs.push(BlockRun { block_size, hash_ids });
            block_size *= 2;
        }
        runs
    }

    /// The id of the prompt's first `tokens` tokens, or of the whole prompt if it is shorter.
    fn hash_id(&self, summary: &Summary, tokens: u32) -> u64 {
        let end = tokens.min(summary.tokens);
        let name = self.names.get(end.div_ceil(summary.block_tokens) as usize - 1);
        // JSON tools read 53 bits.
        mix(name.map_or(summary.end ^ summary.ending, short) ^ u64::from(end)) >> 11
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::BlockHash;

    use super::*;

    /// The end and id of each fine block of a prompt whose first `shared` tokens are those of every other prompt.
    fn blocks(tokens: u32, shared: u32) -> Vec<(u32, u64)> {
        let name = |block: u32| if block * 16 <= shared { block } else { block + (tokens << 12) };
        let names = (1..=tokens / 16).map(|block| BlockHash(u128::from(name(block)).to_le_bytes())).collect();
        let summary = Summary { tokens, block_tokens: 16, ending: tokens.into(), ..Summary::default() };
        let mut blocks = Vec::new();
        let mut end = 0;
        for run in (Survey { names, ..Survey::default() }).fine_blocks(&summary) {
            for id in run.hash_ids {
                end = tokens.min(end + run.block_size);
                blocks.push((end, id));
            }
        }
        blocks
    }

    #[test]
    fn fine_blocks_keep_a_shared_prefix_and_a_long_prompt_has_few() {
        for shared in [16, 400, 1008, 1040, 3000, 16_880, 99_000] {
            let first = blocks(shared + 40, shared);
            let second = blocks(shared + 700, shared);
            let common = first.iter().take_while(|block| second.contains(block)).last().unwrap().0;
            assert!(common <= shared && shared - common < shared / 32 + 1, "{common} of {shared}");
            assert_eq!(first.last().unwrap().0, shared + 40);
        }
        assert_eq!(blocks(100_000, 0).len(), 356);
    }
}
