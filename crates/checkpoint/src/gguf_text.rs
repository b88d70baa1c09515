//! Builds a tokenizer from a GGUF file's `tokenizer.*` keys.
//!
//! SentencePiece's vocabularies (`tokenizer.ggml.model` = `llama` or `gemma4`), and byte-level BPE (`gpt2`) with pre-tokenizers that are known to the letter: a
//! guessed one gives wrong tokens silently. Everything else yields a reason, and the model then serves token ids. The expressions are those of the
//! models' own tokenizer.json files; which name means which is llama.cpp's (`src/llama-vocab.cpp`).

use crate::gguf::Gguf;
use crate::gguf_model::TOKEN_CONTROL;
use crate::gguf_roles::{InfillKeys, TokenRoles};
use crate::template::{ChatTemplates, SpecialTokens};
use crate::text::{GgufSettings, TextSettings};
use crate::{CheckpointError, TextCodec, gguf_keys, gguf_pieces};
use serde_json::{Value, json};
use std::collections::HashMap;
use tokenizers::models::bpe::{BPE, Vocab};
use tokenizers::{AddedToken, DecoderWrapper, NormalizerWrapper, PreTokenizerWrapper, Tokenizer};

pub(crate) const TOKENS: &str = "tokenizer.ggml.tokens";
/// The `tokenizer.ggml.model` of pieces whose merges are in the file.
const GEMMA4: &str = "gemma4";
const MERGES: &str = "tokenizer.ggml.merges";
/// `tokenizer.ggml.token_type` of the token for what has no other.
pub(crate) const TOKEN_UNKNOWN: i64 = 2;
/// `tokenizer.ggml.token_type` of a token that is matched as plain text before anything else.
const TOKEN_USER_DEFINED: i64 = 4;

const LLAMA3_WORDS: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN2_WORDS: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const QWEN35_WORDS: &str =
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
pub(crate) const TEKKEN_WORDS: &str = concat!(
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|",
    r"\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// OpenAI's `o200k_base`: Tekken's words with their contraction, and up to three digits.
const O200K_WORDS: &str = concat!(
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|",
    r"\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
);
/// Applied one after the other.
const DEEPSEEK_V3_WORDS: [&str; 3] = [
    r"\p{N}{1,3}",
    "[\u{4e00}-\u{9fa5}\u{3040}-\u{30ff}]+",
    r"[!-/:-@\[-`{-~][A-Za-z]+|[^\r\n\p{L}\p{P}\p{S}]?[\p{L}\p{M}]+| ?[\p{P}\p{S}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];
/// Applied one after the other. The model's own second step lists the cased letters of an old Unicode, so a few rare ones differ.
const DEEPSEEK_V2_WORDS: [&str; 6] = [
    r"[\r\n]",
    "\\s?[\\p{Lu}\\p{Ll}\\p{Lt}&&[^\u{560}-\u{588}\u{10d0}-\u{10ff}\u{1d400}-\u{1d7ff}]]+",
    "\\s?[!-/:-~\u{ff01}-\u{ff0f}\u{ff1a}-\u{ff5e}\u{2018}-\u{201f}\u{3000}-\u{3002}]+",
    r"\s+$",
    "[\u{4e00}-\u{9fa5}\u{800}-\u{4e00}\u{ac00}-\u{d7ff}]+",
    r"\p{N}+",
];
/// Applied one after the other.
const DEEPSEEK_CODER_WORDS: [&str; 5] =
    [r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+", "[\u{4e00}-\u{9fa5}\u{800}-\u{4e00}\u{ac00}-\u{d7ff}]+", r"\p{N}"];
/// llama.cpp's rule for files that do not say: applied one after the other.
const DEFAULT_WORDS: [&str; 4] = [
    r"[\p{P}\$\+<=>\^~\|]+",
    r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)",
    r"\p{N}+",
    r"[0-9][0-9][0-9]",
];

/// What a tokenizer does beside its tokens and merges, in the words of tokenizer.json.
pub(crate) struct Scheme {
    pub(crate) normalizer: Value,
    /// How text is cut into words before BPE.
    pub(crate) pre_tokenizer: Value,
    decoder: Value,
    /// The vocabulary is SentencePiece's.
    pieces: bool,
    /// A word that is a token is taken whole, whatever the merges say.
    whole_words: bool,
    /// Whether the opening token is put first when the file does not say.
    add_bos: bool,
}

impl Scheme {
    /// Applies a file's options for byte-level BPE.
    fn adjust(&mut self, gguf: &Gguf<'_>) -> Result<(), CheckpointError> {
        if let Some(nfc) = gguf.flag("tokenizer.ggml.normalizer.nfc")? {
            self.normalizer = if nfc { json!({"type": "NFC"}) } else { Value::Null };
        }
        // As in transformers, the other pre-tokenizers do not take this option.
        if self.pre_tokenizer["type"] == "ByteLevel" {
            self.pre_tokenizer["add_prefix_space"] = gguf.flag("tokenizer.ggml.add_space_prefix")?.unwrap_or(false).into();
        }
        Ok(())
    }

    pub(crate) fn tokenizer(self, bpe: BPE) -> Result<Tokenizer, String> {
        let unsound = |e: serde_json::Error| e.to_string();
        let normalizer: Option<NormalizerWrapper> = serde_json::from_value(self.normalizer).map_err(unsound)?;
        let pre_tokenizer: Option<PreTokenizerWrapper> = serde_json::from_value(self.pre_tokenizer).map_err(unsound)?;
        let decoder: Option<DecoderWrapper> = serde_json::from_value(self.decoder).map_err(unsound)?;
        let mut tokenizer = Tokenizer::new(bpe);
        tokenizer.with_normalizer(normalizer).map_err(|e| e.to_string())?;
        tokenizer.with_pre_tokenizer(pre_tokenizer).with_decoder(decoder);
        Ok(tokenizer)
    }
}

fn byte_level(use_regex: bool) -> Value {
    json!({"type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex})
}

fn plain(pre_tokenizer: Value) -> Scheme {
    Scheme { normalizer: Value::Null, pre_tokenizer, decoder: byte_level(true), pieces: false, whole_words: false, add_bos: false }
}

fn sequence(steps: Vec<Value>) -> Scheme {
    plain(json!({"type": "Sequence", "pretokenizers": steps}))
}

/// Byte-level BPE after splitting by each of these regular expressions.
pub(crate) fn split_scheme(all: &[&str]) -> Scheme {
    let split = |regex: &&str| json!({"type": "Split", "pattern": {"Regex": regex}, "behavior": "Isolated", "invert": false});
    sequence(all.iter().map(split).chain([byte_level(false)]).collect())
}

/// Byte-level BPE with the pre-tokenizer of that name.
pub(crate) fn byte_level_scheme(pre: &str) -> Option<Scheme> {
    Some(match pre {
        "smollm" | "starcoder" | "refact" | "command-r" => {
            sequence(vec![json!({"type": "Digits", "individual_digits": true}), byte_level(true)])
        }
        "gpt-2" | "mellum" => plain(byte_level(true)),
        "default" => split_scheme(&DEFAULT_WORDS),
        "llama-bpe" | "llama3" | "llama-v3" | "lfm2" => {
            Scheme { whole_words: true, add_bos: true, ..split_scheme(&[LLAMA3_WORDS]) }
        }
        "tekken" | "pixtral" => Scheme { whole_words: true, add_bos: true, ..split_scheme(&[TEKKEN_WORDS]) },
        "qwen2" | "deepseek-r1-qwen" => Scheme { normalizer: json!({"type": "NFC"}), ..split_scheme(&[QWEN2_WORDS]) },
        "qwen35" => Scheme { normalizer: json!({"type": "NFC"}), ..split_scheme(&[QWEN35_WORDS]) },
        "glm4" | "glm5" | "smaug-bpe" => Scheme { whole_words: true, ..split_scheme(&[LLAMA3_WORDS]) },
        "dbrx" => split_scheme(&[LLAMA3_WORDS]),
        "gpt-4o" | "llama4" => Scheme { whole_words: true, ..split_scheme(&[O200K_WORDS]) },
        "minimax-m2" => split_scheme(&[O200K_WORDS]),
        "kimi-k2" => Scheme { whole_words: true, ..split_scheme(&[crate::tiktoken::KIMI_WORDS]) },
        "deepseek-v3" => split_scheme(&DEEPSEEK_V3_WORDS),
        "deepseek-llm" => split_scheme(&DEEPSEEK_V2_WORDS),
        "deepseek-coder" => split_scheme(&DEEPSEEK_CODER_WORDS),
        _ => return None,
    })
}

/// SentencePiece as Llama 2's tokenizer.json has it: spaces become `▁`, and with `space_first` each text gets one more in front.
pub(crate) fn pieces_scheme(space_first: bool) -> Scheme {
    let replace = |from: &str, to: &str| json!({"type": "Replace", "pattern": {"String": from}, "content": to});
    let mut normalizers = Vec::new();
    let mut decoders = vec![replace("▁", " "), json!({"type": "ByteFallback"}), json!({"type": "Fuse"})];
    if space_first {
        normalizers.push(json!({"type": "Prepend", "prepend": "▁"}));
        decoders.push(json!({"type": "Strip", "content": " ", "start": 1, "stop": 0}));
    }
    normalizers.push(replace(" ", "▁"));
    Scheme {
        normalizer: json!({"type": "Sequence", "normalizers": normalizers}),
        pre_tokenizer: Value::Null,
        decoder: json!({"type": "Sequence", "decoders": decoders}),
        pieces: true,
        whole_words: false,
        add_bos: true,
    }
}

/// The codec of a model with so many token ids, or the reason why there is none; an error if the keys contradict each other.
pub(crate) fn codec(gguf: &Gguf<'_>, vocab_size: usize) -> Result<Result<TextCodec, String>, CheckpointError> {
    let pre = gguf.text("tokenizer.ggml.pre")?.unwrap_or("default");
    let mut scheme = match gguf.text("tokenizer.ggml.model")? {
        None => return Ok(Err("the file has no tokenizer.ggml.model".into())),
        Some("llama") => pieces_scheme(gguf.flag("tokenizer.ggml.add_space_prefix")?.unwrap_or(true)),
        Some(GEMMA4) => pieces_scheme(false),
        Some("gpt2") => match byte_level_scheme(pre) {
            Some(scheme) => scheme,
            None => return Ok(Err(format!("tokenizer.ggml.pre {pre:?} is not supported"))),
        },
        Some(model) => return Ok(Err(format!("tokenizer.ggml.model {model:?} is not supported (supported: gpt2, llama, gemma4)"))),
    };
    if !scheme.pieces {
        scheme.adjust(gguf)?;
    }
    let (opening, closing) = (added_token(gguf, "bos", scheme.add_bos)?, added_token(gguf, "eos", false)?);
    let tokens = gguf.texts(TOKENS)?.ok_or_else(|| CheckpointError::malformed(gguf.file, TOKENS, "is missing"))?;
    let TokenRoles { kinds, ends, warning } = TokenRoles::read(gguf, &tokens)?;
    let tokenizer = build(gguf, &tokens, &kinds, scheme)?;

    // A chat gets its start token as text, which gives that token only if it is matched whole.
    let start = opening.and_then(|id| tokenizer.get_added_vocabulary().simple_id_to_token(id));
    let settings = TextSettings {
        opening: opening.into_iter().collect(),
        closing: closing.into_iter().collect(),
        gguf: Some(GgufSettings { start, ends, infill: InfillKeys::read(gguf, &tokens), warning }),
        ..TextSettings::default()
    };

    let mut special = SpecialTokens::new();
    for (name, key) in
        [("bos", "bos"), ("eos", "eos"), ("unk", "unknown"), ("pad", "padding"), ("sep", "seperator"), ("mask", "mask")]
    {
        let id = gguf.token(&format!("tokenizer.ggml.{key}_token_id")).ok().flatten();
        special.extend(id.and_then(|id| tokens.get(id as usize)).map(|token| (format!("{name}_token"), (*token).to_owned())));
    }
    let source = gguf.text("tokenizer.chat_template")?.ok_or("the file has no tokenizer.chat_template");
    let chat = ChatTemplates::compile(source, gguf.text("tokenizer.chat_template.tool_use").ok().flatten(), &special);
    Ok(gguf_keys::tokenizer_problem(gguf).map_or_else(|| Ok(TextCodec::new(tokenizer, settings, chat, vocab_size)), Err))
}

/// The `bos` or `eos` token, if a raw prompt gets it.
fn added_token(gguf: &Gguf<'_>, name: &str, by_default: bool) -> Result<Option<u32>, CheckpointError> {
    let (flag, key) = (format!("tokenizer.ggml.add_{name}_token"), format!("tokenizer.ggml.{name}_token_id"));
    let (wanted, token) = (gguf.flag(&flag)?, gguf.token(&key)?);
    // Gemma 4 needs its start token, although its first converter wrote that it does not.
    if name == "bos" && gguf.text("tokenizer.ggml.model")? == Some(GEMMA4) && token.is_some() {
        return Ok(token);
    }
    // llama.cpp's ids for a SentencePiece vocabulary that does not name them.
    let usual = (gguf.text("tokenizer.ggml.model")? == Some("llama")).then_some(if name == "bos" { 1 } else { 2 });
    match (wanted, token.or(usual)) {
        (Some(true), None) => Err(CheckpointError::malformed(gguf.file, key, format!("is missing, although {flag} is true"))),
        (_, token) => Ok(token.filter(|_| wanted.unwrap_or(by_default))),
    }
}

/// Digest of every `tokenizer.*` key as it is in the file.
pub(crate) fn digest(gguf: &Gguf<'_>) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 tokenizer v1");
    for (key, value) in gguf.raw("tokenizer.") {
        for part in [key.as_bytes(), value] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }
    }
    *hasher.finalize().as_bytes()
}

fn build(gguf: &Gguf<'_>, tokens: &[&str], kinds: &[i64], scheme: Scheme) -> Result<Tokenizer, CheckpointError> {
    let broken = |field: &str, reason: String| CheckpointError::malformed(gguf.file, field, reason);
    let vocab = vocabulary(gguf, tokens)?;
    let has_scores = scheme.pieces && gguf.text("tokenizer.ggml.model")? != Some(GEMMA4);
    let merges = if has_scores { gguf_pieces::merges(gguf, tokens)? } else { merges(gguf, &vocab)? };
    let mut bpe = BPE::builder()
        .vocab_and_merges(vocab.iter().map(|(token, &id)| ((*token).to_owned(), id)).collect::<Vocab>(), merges)
        .ignore_merges(scheme.whole_words);
    if scheme.pieces {
        let unknown = tokens.get(gguf.token("tokenizer.ggml.unknown_token_id")?.unwrap_or(0) as usize);
        bpe = bpe.byte_fallback(true).fuse_unk(true).unk_token(unknown.copied().unwrap_or_default().to_owned());
    }
    let bpe = bpe.build().map_err(|e| broken(MERGES, e.to_string()))?;
    let mut tokenizer = scheme.tokenizer(bpe).map_err(|reason| broken("tokenizer.ggml.pre", reason))?;
    // No key says that Phi-3's own markers swallow the spaces after them.
    let is_phi3 = has_scores && gguf.text("general.architecture")? == Some("phi3");
    let strips = |token: &str| is_phi3 && !["<unk>", "<s>", "<|endoftext|>"].contains(&token);
    add_tokens(&mut tokenizer, tokens, kinds, strips).map_err(|reason| broken(TOKENS, reason))?;
    Ok(tokenizer)
}

/// The `tokenizer.ggml.token_type` of each token. The fingerprint depends on the result, so repairs belong in [`TokenRoles`].
pub(crate) fn token_kinds(gguf: &Gguf<'_>, tokens: &[&str]) -> Result<Vec<i64>, CheckpointError> {
    let mut kinds = gguf.integers("tokenizer.ggml.token_type")?.unwrap_or_default();
    // The converter makes text of Gemma 4's markers of reasoning and tool calls, for llama.cpp's parser. The model has them as special.
    if gguf.text("tokenizer.ggml.model")? == Some(GEMMA4) {
        for (kind, token) in kinds.iter_mut().zip(tokens) {
            let is_marker = *kind == TOKEN_USER_DEFINED && (token.starts_with("<|") || token.ends_with("|>"));
            // Whether the end of a turn is marked at all depends on the tokenizer's config.
            if is_marker || *token == "<turn|>" {
                *kind = TOKEN_CONTROL;
            }
        }
    }
    Ok(kinds)
}

/// Makes added tokens of those whose token type says that they are matched whole.
pub(crate) fn add_marked_tokens(tokenizer: &mut Tokenizer, tokens: &[&str], kinds: &[i64]) -> Result<(), String> {
    add_tokens(tokenizer, tokens, kinds, |_| false)
}

/// `strips` says whether a token takes the white space after it.
fn add_tokens(tokenizer: &mut Tokenizer, tokens: &[&str], kinds: &[i64], strips: impl Fn(&str) -> bool) -> Result<(), String> {
    let of_kinds = |wanted: &[i64], special: bool| {
        let matching = tokens.iter().zip(kinds).filter(|(token, kind)| wanted.contains(kind) && !token.is_empty());
        matching.map(|(token, _)| AddedToken::from(*token, special).normalized(false).rstrip(strips(token))).collect::<Vec<_>>()
    };
    let added = tokenizer.add_special_tokens(of_kinds(&[TOKEN_UNKNOWN, TOKEN_CONTROL], true));
    added.and_then(|_| tokenizer.add_tokens(of_kinds(&[TOKEN_USER_DEFINED], false))).map(drop).map_err(|e| e.to_string())
}

fn vocabulary<'t>(gguf: &Gguf<'_>, tokens: &[&'t str]) -> Result<HashMap<&'t str, u32>, CheckpointError> {
    let mut vocab = HashMap::with_capacity(tokens.len());
    for (id, token) in (0u32..).zip(tokens) {
        if let Some(first) = vocab.insert(*token, id) {
            let reason = format!("token {token:?} is there twice, as {first} and {id}");
            return Err(CheckpointError::malformed(gguf.file, TOKENS, reason));
        }
    }
    Ok(vocab)
}

/// The merges as pairs. Their results are looked up here because the tokenizer library stops the process on one that is longer than
/// every token.
fn merges(gguf: &Gguf<'_>, vocab: &HashMap<&str, u32>) -> Result<Vec<(String, String)>, CheckpointError> {
    let lines = gguf.texts(MERGES)?.ok_or_else(|| CheckpointError::malformed(gguf.file, MERGES, "is missing"))?;
    let mut pairs = Vec::with_capacity(lines.len());
    for line in lines {
        let broken = |reason: &str| CheckpointError::malformed(gguf.file, MERGES, format!("{line:?}: {reason}"));
        let (left, right) = line.split_once(' ').ok_or_else(|| broken("is not two tokens"))?;
        let joined = format!("{left}{right}");
        if ![left, right, &joined].iter().all(|token| vocab.contains_key(token)) {
            return Err(broken("a part or the result is not a token"));
        }
        pairs.push((left.to_owned(), right.to_owned()));
    }
    Ok(pairs)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// llama.cpp's vocabularies (`models/ggml-vocab-*.gguf`) with their texts and the right tokens, where `MILLRACE_VOCABS` names a folder of them.
    #[test]
    #[ignore = "needs llama.cpp's vocabulary files: make test-vocabs VOCABS=path/to/llama.cpp/models"]
    fn whole_vocabularies() {
        let folder = std::env::var_os("MILLRACE_VOCABS").expect("MILLRACE_VOCABS must name llama.cpp's models directory");
        let (mut checked, mut wrong) = (0, 0);
        for path in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
            let beside = |ending: &str| std::fs::read_to_string(format!("{}.{ending}", path.display()));
            let (Ok(texts), Ok(tokens)) = (beside("inp"), beside("out")) else { continue };
            let bytes = std::fs::read(&path).unwrap();
            let text = match codec(&Gguf::parse(&path, &bytes).unwrap(), usize::MAX).unwrap() {
                Ok(text) => text,
                Err(reason) => {
                    println!("{}: {reason}", path.display());
                    continue;
                }
            };

            for (sample, line) in texts.split("\n__ggml_vocab_test__\n").zip(tokens.lines()) {
                let mut want: Vec<u32> = line.split_whitespace().map(|id| id.parse().unwrap()).collect();
                let got = text.encode_bare(sample).unwrap();

                // Qwen's own tokenizer composes accents (NFC), and llama.cpp's does not. So the tokens must spell the composed text.
                let composed = sample.replace("e\u{301}", "\u{e9}").replace("a\u{300}", "\u{e0}");
                if path.ends_with("ggml-vocab-qwen35.gguf") && composed != sample {
                    assert_eq!(text.decode(&want, false).unwrap(), sample);
                    assert_eq!(text.decode(&got, false).unwrap(), composed);
                    want = text.encode_bare(&composed).unwrap();
                }

                if got != want {
                    println!("{}: {sample:?} gives {got:?}, expected {want:?}", path.display());
                    wrong += 1;
                }
                checked += 1;
            }
        }
        println!("{checked} texts, {wrong} wrong");
        assert!(checked > 0 && wrong == 0);
    }
}
