//! What a tokenizer and its chat template do, however their files were saved.

use millrace_types::engine::TOKENIZER_PARTS;
use serde_json::{Value, json};
use tokenizers::DecoderWrapper;

use super::TextCodec;
use crate::ChatOptions;
use crate::gguf_roles::is_bracketed;

/// The text of the answer whose end is looked for.
const ANSWER: &str = "7c1e9a";

impl TextCodec {
    /// Equal for files that differ only in their formatting. It may change between releases, so it is never stored.
    pub fn content_digest(&self) -> Option<[u8; 32]> {
        let tokenizer = &self.tokenizer;
        // The library serializes a vocabulary by counting up to its largest id.
        let count = tokenizer.get_vocab_size(false);
        if (0..count as u32).any(|id| tokenizer.id_to_token(id).is_none()) {
            return None;
        }
        let mut model = super::guarded(|| serde_json::to_string(tokenizer.get_model())).ok()?;
        for affix in ["continuing_subword_prefix", "end_of_word_suffix"] {
            model = model.replacen(&format!("\"{affix}\":\"\""), &format!("\"{affix}\":null"), 1);
        }

        let parts = self.parts().concat();
        Some(*blake3::hash([model, parts].concat().as_bytes()).as_bytes())
    }

    /// Four bytes of a digest for each of [`TOKENIZER_PARTS`], which tell a user what differs between two tokenizers.
    #[must_use]
    pub fn tokenizer_parts(&self) -> [u8; 32] {
        let mut digests = [0; 32];
        for (digest, part) in digests.chunks_mut(4).zip(self.parts()) {
            digest.copy_from_slice(&blake3::hash(part.as_bytes()).as_bytes()[..4]);
        }
        digests
    }

    /// The JSON of each of [`TOKENIZER_PARTS`].
    fn parts(&self) -> [String; TOKENIZER_PARTS.len()] {
        let tokenizer = &self.tokenizer;
        let templates: Vec<&str> = self.chat.sources().into_iter().map(str::trim_end).collect();
        let named = ["bos_token", "eos_token"].map(|role| self.named_token(role));

        // The options of a byte-level decoder, and all offsets, have no effect on ids or text.
        let decoder =
            tokenizer.get_decoder().map(|decoder| Some(decoder).filter(|own| !matches!(own, DecoderWrapper::ByteLevel(_))));
        let pre_tokenizer = json!(tokenizer.get_pre_tokenizer()).to_string();
        [
            json!(templates).to_string(),
            json!(tokenizer.get_normalizer()).to_string(),
            pre_tokenizer.replace("\"trim_offsets\":false", "\"trim_offsets\":true"),
            json!([decoder.is_some(), decoder]).to_string().replace("\"trim_offsets\":false", "\"trim_offsets\":true"),
            json!(tokenizer.get_added_vocabulary()).to_string(),
            json!(self.added_around()).to_string(),
            json!(named).to_string(),
        ]
    }

    pub(crate) fn has_chat_template(&self, source: &str) -> bool {
        self.chat.sources().iter().any(|own| own.trim() == source.trim())
    }

    /// The marker with which the template closes an assistant's turn, unless it has one of `known` there.
    pub(crate) fn turn_end(&self, known: &[u32]) -> Option<u32> {
        let closing = self.closing_tokens.get_or_init(|| self.find_closing_tokens().unwrap_or_default());
        closing.first().copied().filter(|first| self.is_marker(*first) && !closing.iter().any(|token| known.contains(token)))
    }

    /// Fine-tunes often add the token that closes a turn without making it special.
    fn is_marker(&self, id: u32) -> bool {
        let added = self.tokenizer.get_added_vocabulary().get_added_tokens_decoder().get(&id);
        self.is_special(id) || added.is_some_and(|token| is_bracketed(&token.content))
    }

    /// The tokens that follow an answer both at the end of a chat and before the next question.
    fn find_closing_tokens(&self) -> Option<Vec<u32>> {
        let question = json!({"role": "user", "content": "Hi"});
        let answer = json!({"role": "assistant", "content": ANSWER});
        let after_answer = |messages: Value| {
            let options = ChatOptions { add_generation_prompt: false, ..ChatOptions::default() };
            let chat = self.render_chat_with(&messages, &options).ok()?;
            let (before, after) = chat.rsplit_once(ANSWER)?;
            // In Harmony, the token that closes a message also closes the reasoning before the answer.
            if before.contains("<|channel|>") {
                return None;
            }
            self.encode_plainly(after.trim_start(), false).ok()
        };

        let at_end = after_answer(json!([question, answer]))?;
        let within = after_answer(json!([question, answer, question]))?;
        Some(at_end.into_iter().zip(within).map_while(|(a, b)| (a == b).then_some(a)).collect())
    }
}
