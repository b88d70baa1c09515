//! SentencePiece's vocabularies in a GGUF file as BPE.
//!
//! SentencePiece joins the two neighbours of a text that make the piece with the highest score. So its merges are all the ways to make a piece of two
//! others, those of the best piece first: transformers' `generate_merges` (`convert_slow_tokenizer.py`).

use crate::CheckpointError;
use crate::gguf::Gguf;
use crate::gguf_text::TOKENS;
use std::collections::HashSet;
use std::path::Path;

const SCORES: &str = "tokenizer.ggml.scores";
/// `tokenizer.ggml.token_type` of a token that text is made of.
pub(crate) const TOKEN_NORMAL: i64 = 1;
/// Longest piece in bytes, because all of its splits are looked up. SentencePiece learns pieces of up to 16 characters if not told otherwise.
const PIECE_BYTES_MAX: usize = 256;
/// Most merges for each token, on average: real vocabularies have up to two, and a hostile one would have hundreds.
const MERGES_EACH_MAX: usize = 4;

/// The merges, in order.
pub(crate) fn merges(gguf: &Gguf<'_>, tokens: &[&str]) -> Result<Vec<(String, String)>, CheckpointError> {
    let scores = gguf.floats(SCORES)?.unwrap_or_default();
    if scores.len() != tokens.len() {
        let reason = format!("{} scores of {} tokens", scores.len(), tokens.len());
        return Err(CheckpointError::malformed(gguf.file, SCORES, reason));
    }
    merges_of(gguf.file, tokens, &scores, &gguf.integers("tokenizer.ggml.token_type")?.unwrap_or_default())
}

/// The merges of pieces with these scores and token types.
pub(crate) fn merges_of(
    file: &Path,
    tokens: &[&str],
    scores: &[f64],
    kinds: &[i64],
) -> Result<Vec<(String, String)>, CheckpointError> {
    let normal = |id: usize| kinds.get(id).is_none_or(|&kind| kind == TOKEN_NORMAL);
    let pieces: HashSet<&str> = tokens.iter().enumerate().filter(|(id, _)| normal(*id)).map(|(_, piece)| *piece).collect();
    let mut merges = Vec::new();
    for (&piece, score) in tokens.iter().zip(scores).filter(|(piece, _)| pieces.contains(*piece)) {
        if piece.len() > PIECE_BYTES_MAX {
            let field = format!("{TOKENS}: bytes of a piece");
            return Err(CheckpointError::limit(file, field, piece.len() as u64, PIECE_BYTES_MAX as u64));
        }
        let splits = piece.char_indices().skip(1).map(|(at, _)| piece.split_at(at));
        let both = splits.filter(|(left, right)| pieces.contains(left) && pieces.contains(right));
        merges.extend(both.map(|(left, right)| (score, left, right)));
        let merges_max = MERGES_EACH_MAX * tokens.len();
        if merges.len() > merges_max {
            return Err(CheckpointError::limit(file, format!("{TOKENS}: merges"), merges.len() as u64, merges_max as u64));
        }
    }
    // SentencePiece takes the first of equals, so in a run of one character the pieces on the left are the longer ones.
    merges.sort_by(|(a_score, a_left, _), (b_score, b_left, _)| b_score.total_cmp(a_score).then(b_left.len().cmp(&a_left.len())));
    Ok(merges.into_iter().map(|(_, left, right)| (left.to_owned(), right.to_owned())).collect())
}
