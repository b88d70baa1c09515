//! Encodes long text with `tokenizers` 1, which is many times faster than 0.23.
//!
//! That version cannot build a tokenizer from a GGUF or tiktoken file, add tokens, or encode escaped text. So it is built from the
//! finished tokenizer, and is used only if both give the same ids for a probe. The first long text starts the build on a thread of
//! its own. Version 0.23 encodes all text until the build has ended.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use millrace_host::SetAside;
use tokenizers::{Model, ModelWrapper, OffsetReferential, OffsetType, PreTokenizer, Tokenizer};
use tokenizers_fast::EncodeOptions;

use crate::control_tokens::BREAK;
use crate::text::guarded;

/// The build takes seconds of CPU time with a large vocabulary, which only a server with long prompts repays.
pub(crate) const LONG_TEXT_BYTES: usize = 16 << 10;
/// The library keeps each thread's scratch buffers, which grow to 40 times the longest text. This limit bounds them.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// Memory of the build for each token. Llama 3's 128,256 tokens take 180 MiB, and Llama 4's 202,048 take 250 MiB.
const BUILD_BYTES_PER_TOKEN: u64 = 1600;
/// Memory of the build with any vocabulary: the thread's stack, and the scratch buffers of the probes.
const BUILD_BYTES_FIXED: u64 = 8 << 20;
/// The slow version takes at least so many bytes after a break, because each call of either version has a fixed cost.
const AFTER_BREAK_BYTES_MIN: usize = 16;
const PROBE: &str =
    " It's 12345 o'clock;  WE'LL see\r\n\n\tfn f(x_1) -> Ok<()> {}   \nMu\u{308}hle ﬁ мельница 磨坊。水車 🌊\u{a0}\u{200b} end ";

/// The count of each [`Fallback`] in this process.
static FALLBACKS: [AtomicU64; Fallback::ALL.len()] = [const { AtomicU64::new(0) }; Fallback::ALL.len()];

/// How many long texts of this process needed the slow tokenizer, for each reason.
#[must_use]
pub fn tokenizer_fallbacks() -> Vec<(&'static str, u64)> {
    Fallback::ALL.iter().map(|reason| (reason.label(), FALLBACKS[*reason as usize].load(Relaxed))).collect()
}

/// Why a long text needed the slow tokenizer.
#[derive(Clone, Copy)]
enum Fallback {
    /// The fast encoder is being built.
    Building,
    /// Memory or threads are too short to build the fast encoder.
    Memory,
    /// The fast encoder does not suit this tokenizer.
    Tokenizer,
    /// The fast encoder does not take this text.
    Text,
}

impl Fallback {
    const ALL: [Self; 4] = [Self::Building, Self::Memory, Self::Tokenizer, Self::Text];

    const fn label(self) -> &'static str {
        match self {
            Self::Building => "building",
            Self::Memory => "memory",
            Self::Tokenizer => "tokenizer",
            Self::Text => "text",
        }
    }
}

/// The fast encoder of one tokenizer, and the progress of its build.
#[derive(Default)]
pub(crate) struct FastEncoder {
    /// The result of the build: `None` if the fast encoder does not suit the tokenizer.
    built: OnceLock<Option<Encoder>>,
    is_started: AtomicBool,
    has_logged_shortage: AtomicBool,
}

impl FastEncoder {
    /// The encoder, if it has been built. Never waits.
    pub(crate) fn get(&self) -> Option<&Encoder> {
        self.built.get()?.as_ref()
    }

    /// Counts a long text that `slow` has encoded, and starts the build if none has started.
    pub(crate) fn note_fallback(self: &Arc<Self>, slow: &Arc<Tokenizer>) {
        let reason = match self.built.get() {
            Some(Some(_)) => Fallback::Text,
            Some(None) => Fallback::Tokenizer,
            None => self.start(slow),
        };
        FALLBACKS[reason as usize].fetch_add(1, Relaxed);
    }

    fn start(self: &Arc<Self>, slow: &Arc<Tokenizer>) -> Fallback {
        if self.is_started.swap(true, Relaxed) {
            return Fallback::Building;
        }
        if let Err(reason) = check_supported(slow) {
            self.finish(Err(reason), Instant::now());
            return Fallback::Tokenizer;
        }
        let Err(reason) = self.spawn(slow) else { return Fallback::Building };
        if !self.has_logged_shortage.swap(true, Relaxed) {
            tracing::warn!(reason, "the fast tokenizer cannot be built now; each long prompt tries again");
        }
        self.is_started.store(false, Relaxed);
        Fallback::Memory
    }

    fn spawn(self: &Arc<Self>, slow: &Arc<Tokenizer>) -> Result<(), String> {
        let memory = SetAside::new(build_bytes(slow)).map_err(|shortage| shortage.to_string())?;
        let fast = Arc::clone(self);
        let slow = Arc::clone(slow);
        let build = move || {
            let started = Instant::now();
            let result = Encoder::of(&slow);
            drop(memory);
            fast.finish(result, started);
        };
        let thread = std::thread::Builder::new().name("fast-tokenizer".into());
        thread.spawn(build).map(drop).map_err(|error| format!("starting a thread: {error}"))
    }

    fn finish(&self, result: Result<Encoder, String>, started: Instant) {
        let reason = result.as_ref().err().cloned();
        self.built.get_or_init(|| result.ok());
        match reason {
            None => tracing::info!(took_ms = started.elapsed().as_millis() as u64, "the fast tokenizer is in use"),
            Some(reason) => tracing::info!(reason, "the fast tokenizer does not suit this model; the slow one stays in use"),
        }
    }

    /// Waits for a build that has started.
    #[cfg(test)]
    pub(crate) fn wait(&self) -> Option<&Encoder> {
        assert!(self.is_started.load(Relaxed), "no build has started");
        self.built.wait().as_ref()
    }
}

pub(crate) struct Encoder {
    tokenizer: tokenizers_fast::Tokenizer,
    options: EncodeOptions,
    /// A text may be cut before a space between two letters, and its parts encoded one by one.
    splits_words: bool,
}

impl Encoder {
    /// Builds the encoder of a tokenizer that has passed [`check_supported`].
    pub(crate) fn of(slow: &Tokenizer) -> Result<Self, String> {
        let json = guarded(|| slow.to_string(false))?;
        let options = EncodeOptions::no_specials().with_encode_special_tokens(slow.get_encode_special_tokens());
        let encoder = Self {
            tokenizer: guarded(|| tokenizers_fast::from_str(&json))?,
            options: options.without_padding().without_truncation(),
            splits_words: splits_words(slow),
        };
        let added = slow.get_added_vocabulary().get_added_tokens_decoder().values();
        let probes = added.map(|token| format!("{0}a {0} b{0}\n{0}", token.content)).chain([PROBE.into(), PROBE.trim().into()]);
        for text in probes {
            let expected = guarded(|| slow.encode_fast(text.as_str(), false))?;
            if encoder.encode(&text).as_deref() != Some(expected.get_ids()) {
                return Err(format!("it gives other ids for {text:?}"));
            }
        }
        Ok(encoder)
    }

    /// Cuts an escaped text so that only the words around its breaks need version 0.23. The parts' tokens add up to those of the whole.
    pub(crate) fn isolate_breaks<'t>(&self, mut text: &'t str) -> Vec<&'t str> {
        let is_word_end = |bytes: &[u8]| bytes[0].is_ascii_alphabetic() && bytes[1] == b' ' && bytes[2].is_ascii_alphabetic();
        let mut parts = Vec::new();
        while let Some(first) = text.find(BREAK).filter(|_| self.splits_words) {
            let start = text.as_bytes()[..first].windows(3).rposition(is_word_end).map_or(0, |at| at + 1);
            let after = (first + AFTER_BREAK_BYTES_MIN).min(text.len());
            let end = text.as_bytes()[after..].windows(3).position(is_word_end).map_or(text.len(), |at| after + at + 1);
            parts.extend([&text[..start], &text[start..end]]);
            text = &text[end..];
        }
        parts.push(text);
        parts.retain(|part| !part.is_empty());
        parts
    }

    /// `None` leaves the text to version 0.23, which also reports any error.
    pub(crate) fn encode(&self, text: &str) -> Option<Vec<u32>> {
        if text.len() > PIECE_BYTES_MAX {
            return None;
        }
        if !text.is_ascii() && !text.chars().all(is_alike_in_both) {
            return None;
        }
        Some(guarded(|| self.tokenizer.encode(text, &self.options).wait()).ok()?.first()?.ids().to_vec())
    }
}

/// Refuses the tokenizers for which the two versions are known to differ.
fn check_supported(slow: &Tokenizer) -> Result<(), String> {
    if !matches!(slow.get_model(), ModelWrapper::BPE(_)) {
        return Err("the tokenizer is not BPE".into());
    }
    let mut added = slow.get_added_vocabulary().get_added_tokens_decoder().values();
    match added.find(|token| token.lstrip || token.rstrip || token.single_word) {
        Some(token) => Err(format!("the token {:?} has lstrip, rstrip or single_word", token.content)),
        None => Ok(()),
    }
}

/// Whether the pre-tokenizer ends a word before a space, no added token reaches across that place, and a text that begins with a space
/// gets nothing put before it.
fn splits_words(slow: &Tokenizer) -> bool {
    let added = slow.get_added_vocabulary();
    let has_space_and_letter = |text: &str| text.contains(' ') && text.contains(|character: char| character.is_ascii_alphabetic());
    if added.get_added_tokens_decoder().values().any(|token| has_space_and_letter(&token.content)) {
        return false;
    }
    let words = |text: &str| {
        let mut pieces = added.extract_and_normalize(slow.get_normalizer(), text);
        slow.get_pre_tokenizer()?.pre_tokenize(&mut pieces).ok()?;
        let splits = pieces.get_splits(OffsetReferential::Original, OffsetType::None);
        Some(splits.into_iter().map(|(word, ..)| word.to_owned()).collect::<Vec<_>>())
    };
    let adds_up = || Some(words("of the")? == [words("of")?, words(" the")?].concat());
    guarded(|| Ok::<_, String>(adds_up())) == Ok(Some(true))
}

fn build_bytes(slow: &Tokenizer) -> u64 {
    BUILD_BYTES_FIXED + slow.get_model().get_vocab_size() as u64 * BUILD_BYTES_PER_TOKEN
}

/// The versions normalize by different editions of Unicode. These ranges have no mark or compatibility form that only one knows:
/// European and Arabic letters, symbols, Chinese, Japanese, Korean and emoji.
const fn is_alike_in_both(character: char) -> bool {
    matches!(character as u32, 0..=0x7bf | 0x1e00..=0x32fe | 0x3300..=0x9fff | 0xac00..=0xffff | 0x1f300..=0x1faff)
}
