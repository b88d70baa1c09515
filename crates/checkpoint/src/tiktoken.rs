//! Tokenizers that are stored as tiktoken's ranks: Kimi's `tiktoken.model` and Mistral's `tekken.json`.
//!
//! tiktoken joins the two neighbours that make the token of the lowest rank. So the merges are all the ways to make a token of two others,
//! in the order of the ranks.

use crate::gguf_text::split_scheme;
use crate::text::guarded;
use data_encoding::BASE64;
use serde::Deserialize;
use serde_json::Value;
use tokenizers::models::bpe::{BPE, Vocab};
use tokenizers::{AddedToken, Tokenizer};

/// Longest token, because all of its splits are looked up.
const TOKEN_BYTES_MAX: usize = 1024;
/// Most merges for each token, on average. Real vocabularies have about two.
const MERGES_EACH_MAX: usize = 8;
const SPECIAL_TOKENS_MAX: usize = 1 << 16;

/// `pat_str` of Kimi's `TikTokenTokenizer`: runs of Han characters, words with their contraction, up to three digits, punctuation, spaces.
pub(crate) const KIMI_WORDS: &str = concat!(
    r"\p{Han}+|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]*[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]+[\p{Ll}\p{Lm}\p{Lo}\p{M}&&[^\p{Han}]]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// Ids after Kimi's ranks, of which tokenizer_config.json names some.
const KIMI_RESERVED_TOKENS: usize = 256;

/// The first special tokens of a `tekken.json` that does not list them.
const TEKKEN_SPECIAL_TOKENS: &str = "<unk> <s> </s> [INST] [/INST] [AVAILABLE_TOOLS] [/AVAILABLE_TOOLS] [TOOL_RESULTS] [/TOOL_RESULTS] \
    [TOOL_CALLS] [IMG] <pad> [IMG_BREAK] [IMG_END] [PREFIX] [MIDDLE] [SUFFIX] [SYSTEM_PROMPT] [/SYSTEM_PROMPT] [TOOL_CONTENT]";

/// The tokenizer of a `tiktoken.model`, whose lines are a token in base64 and its rank. `settings` is tokenizer_config.json.
pub(crate) fn kimi(file: &[u8], class: &str, settings: &Value) -> Result<Tokenizer, String> {
    if class != "TikTokenTokenizer" {
        return Err(format!("the tokenizer of {class} is not supported without tokenizer.json"));
    }
    let lines = std::str::from_utf8(file).map_err(|e| e.to_string())?.lines().filter(|line| !line.trim().is_empty());
    let ranks = lines.enumerate().map(|(rank, line)| match line.trim().split_once(' ') {
        Some((token, stated)) if stated.parse() == Ok(rank) => decode(token),
        _ => Err(format!("{line:.80?} is not a token with the rank {rank}")),
    });
    let ranks: Vec<Vec<u8>> = ranks.collect::<Result<_, _>>()?;
    let special = (ranks.len()..ranks.len() + KIMI_RESERVED_TOKENS).map(|id| {
        let listed = &settings["added_tokens_decoder"][id.to_string()];
        match listed["content"].as_str() {
            Some(text) => (id, AddedToken::from(text, listed["special"] == true)),
            None => (id, AddedToken::from(format!("<|reserved_token_{id}|>"), true)),
        }
    });
    build(&ranks, 0, special.collect(), KIMI_WORDS)
}

/// The tokenizer of a `tekken.json` and its version, such as `v7`. Its special tokens have the first ids.
pub(crate) fn tekken(file: &[u8]) -> Result<(Tokenizer, String), String> {
    let Tekken { config, vocab, special_tokens } = serde_json::from_slice(file).map_err(|e| e.to_string())?;
    let first = config.default_num_special_tokens;
    let count = config.default_vocab_size.checked_sub(first).filter(|&count| count <= vocab.len() && first <= SPECIAL_TOKENS_MAX);
    let count = count.ok_or("default_vocab_size and default_num_special_tokens do not match the vocabulary")?;
    let ranks = vocab[..count].iter().enumerate().map(|(rank, token)| {
        if token.rank == rank { decode(&token.token_bytes) } else { Err(format!("vocab[{rank}] has the rank {}", token.rank)) }
    });
    let ranks: Vec<Vec<u8>> = ranks.collect::<Result<_, _>>()?;
    let mut names: Vec<String> = match special_tokens {
        Some(listed) => listed.into_iter().map(|token| token.token_str).collect(),
        None => TEKKEN_SPECIAL_TOKENS.split(' ').map(str::to_owned).collect(),
    };
    if names.len() > first {
        return Err(format!("{} special tokens, but default_num_special_tokens is {first}", names.len()));
    }
    names.extend((names.len()..first).map(|id| format!("<SPECIAL_{id}>")));
    let special = names.into_iter().map(|name| AddedToken::from(name, true)).enumerate();
    Ok((build(&ranks, first, special.collect(), &config.pattern)?, config.version))
}

/// The `config` of a `tekken.json`, without building its vocabulary.
pub(crate) fn tekken_config(file: &[u8]) -> Result<TekkenConfig, String> {
    #[derive(Deserialize)]
    struct Head {
        config: TekkenConfig,
    }
    serde_json::from_slice(file).map(|Head { config }| config).map_err(|e| e.to_string())
}

fn decode(token: &str) -> Result<Vec<u8>, String> {
    let bytes = BASE64.decode(token.as_bytes()).ok().filter(|bytes| (1..=TOKEN_BYTES_MAX).contains(&bytes.len()));
    bytes.ok_or_else(|| format!("{token:.80} is not 1 to {TOKEN_BYTES_MAX} bytes in base64"))
}

/// A token's id is `first` plus its rank. `words` is the regular expression that splits text before BPE.
fn build(ranks: &[Vec<u8>], first: usize, special: Vec<(usize, AddedToken)>, words: &str) -> Result<Tokenizer, String> {
    let alphabet = byte_alphabet();
    let tokens: Vec<String> = ranks.iter().map(|bytes| bytes.iter().map(|&byte| alphabet[usize::from(byte)]).collect()).collect();
    let mut vocab: Vocab = tokens.iter().cloned().zip(first as u32..).collect();
    if let Some(byte) = alphabet.iter().position(|letter| !vocab.contains_key(&letter.to_string())) {
        return Err(format!("the byte {byte} has no token"));
    }
    let merges = merges(&tokens, &vocab)?;
    vocab.extend(special.iter().map(|(id, token)| (token.content.clone(), *id as u32)));
    if vocab.len() != tokens.len() + special.len() {
        return Err("a token is there twice".into());
    }
    let bpe = guarded(|| BPE::builder().vocab_and_merges(vocab, merges).ignore_merges(true).build())?;
    let mut tokenizer = split_scheme(&[words]).tokenizer(bpe)?;
    guarded(|| tokenizer.add_tokens(special.into_iter().map(|(_, token)| token.normalized(false))))?;
    Ok(tokenizer)
}

fn merges(tokens: &[String], vocab: &Vocab) -> Result<Vec<(String, String)>, String> {
    let mut merges = Vec::new();
    for token in tokens {
        let splits = token.char_indices().skip(1).map(|(at, _)| token.split_at(at));
        let mut ways: Vec<_> =
            splits.filter_map(|(left, right)| Some((vocab.get(left)?, vocab.get(right)?, left, right))).collect();
        ways.sort_unstable();
        merges.extend(ways.into_iter().map(|(_, _, left, right)| (left.to_owned(), right.to_owned())));
        if merges.len() > MERGES_EACH_MAX * tokens.len() {
            return Err(format!("the tokens have more than {MERGES_EACH_MAX} merges each"));
        }
    }
    Ok(merges)
}

/// The letter of each byte in byte-level BPE: a printable byte is itself, and the others follow U+00FF in order.
fn byte_alphabet() -> Vec<char> {
    let mut others = '\u{100}'..;
    let letter = |byte| if matches!(byte, 33..=126 | 161..=172 | 174..=255) { Some(char::from(byte)) } else { others.next() };
    (0..=u8::MAX).filter_map(letter).collect()
}

#[derive(Deserialize)]
struct Tekken {
    config: TekkenConfig,
    vocab: Vec<TekkenToken>,
    special_tokens: Option<Vec<TekkenSpecialToken>>,
}

#[derive(Deserialize)]
pub(crate) struct TekkenConfig {
    pub(crate) pattern: String,
    pub(crate) version: String,
    default_vocab_size: usize,
    default_num_special_tokens: usize,
}

#[derive(Deserialize)]
struct TekkenToken {
    rank: usize,
    token_bytes: String,
}

#[derive(Deserialize)]
struct TekkenSpecialToken {
    token_str: String,
}
