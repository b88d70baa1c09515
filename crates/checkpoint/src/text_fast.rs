//! Encodes long text with `tokenizers` 1, which is many times faster than 0.23.
//!
//! That version cannot build a tokenizer from a GGUF or tiktoken file, add tokens, or encode escaped text. So it is made from the
//! finished tokenizer, on first need, and is used only if both give the same ids for a probe.

use std::sync::OnceLock;

use tokenizers::{ModelWrapper, Tokenizer};
use tokenizers_fast::EncodeOptions;

use crate::text::guarded;

/// Making it takes about as long as encoding 200 KB the slow way, which only a server with long prompts repays.
pub(crate) const LONG_TEXT_BYTES: usize = 16 << 10;
/// Memory while it is made, for each byte of the tokenizer's JSON.
const BUILD_FACTOR: u64 = 24;
const PROBE: &str =
    " It's 12345 o'clock;  WE'LL see\r\n\n\tfn f(x_1) -> Ok<()> {}   \nMu\u{308}hle ﬁ мельница 磨坊。水車 🌊\u{a0}\u{200b} end ";

/// The versions normalize by different editions of Unicode. These ranges have no mark or compatibility form that only one knows:
/// European and Arabic letters, symbols, Chinese, Japanese, Korean and emoji.
const fn is_alike_in_both(character: char) -> bool {
    matches!(character as u32, 0..=0x7bf | 0x1e00..=0x32fe | 0x3300..=0x9fff | 0xac00..=0xffff | 0x1f300..=0x1faff)
}

#[derive(Default)]
pub(crate) struct FastEncoder(OnceLock<Option<Encoder>>);

pub(crate) struct Encoder {
    tokenizer: tokenizers_fast::Tokenizer,
    options: EncodeOptions,
}

impl FastEncoder {
    /// The encoder for so many bytes of text, if it suits this tokenizer.
    pub(crate) fn for_text(&self, tokenizer: &Tokenizer, bytes: usize) -> Option<&Encoder> {
        if bytes < LONG_TEXT_BYTES { self.0.get()?.as_ref() } else { self.0.get_or_init(|| Encoder::of(tokenizer)).as_ref() }
    }
}

impl Encoder {
    fn of(slow: &Tokenizer) -> Option<Self> {
        let added = slow.get_added_vocabulary().get_added_tokens_decoder().values();
        // The versions differ where a token takes the white space of another.
        let is_plain = added.clone().all(|token| !(token.lstrip || token.rstrip || token.single_word));
        let json =
            (is_plain && matches!(slow.get_model(), ModelWrapper::BPE(_))).then(|| guarded(|| slow.to_string(false)))?.ok()?;
        millrace_memory::check(json.len() as u64 * BUILD_FACTOR).ok()?;
        let options = EncodeOptions::no_specials().with_encode_special_tokens(slow.get_encode_special_tokens());
        let encoder = Self {
            tokenizer: guarded(|| tokenizers_fast::from_str(&json)).ok()?,
            options: options.without_padding().without_truncation(),
        };
        let mut probes = added.map(|token| format!("{0}a {0} b{0}\n{0}", token.content)).chain([PROBE.into(), PROBE.trim().into()]);
        let agrees = |text: String| {
            guarded(|| slow.encode_fast(text.as_str(), false))
                .is_ok_and(|own| encoder.encode(&text).as_deref() == Some(own.get_ids()))
        };
        probes.all(agrees).then_some(encoder)
    }

    /// `None` leaves the text to the other version, which has the error.
    pub(crate) fn encode(&self, text: &str) -> Option<Vec<u32>> {
        if !text.is_ascii() && !text.chars().all(is_alike_in_both) {
            return None;
        }
        Some(guarded(|| self.tokenizer.encode(text, &self.options).wait()).ok()?.first()?.ids().to_vec())
    }
}
