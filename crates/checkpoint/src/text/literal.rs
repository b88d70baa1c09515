//! Encodes one part of a prompt whose markers the caller adds as ids, such as the text before or after the gap in an edited file.
//!
//! The part stays text: nothing in it becomes a control token. Added tokens that are words or indentation are matched as usual.

use std::collections::BTreeSet;

use tokenizers::{AddedToken, Model, OffsetType, PreTokenizer, Token};

use super::{TextCodec, encoding_bytes, guarded};
use crate::TextError;

/// Takes the space that a tokenizer puts before a text. No vocabulary joins it to what follows; Meta and Mistral use it in the same way.
const SENTINEL: &str = "☺";

impl TextCodec {
    /// The tokens of `text`, after the space with which SentencePiece begins a text. None is a control token or one of `markers`.
    pub fn encode_literal(&self, text: &str, markers: &[u32]) -> Result<Vec<u32>, TextError> {
        // The library's Metaspace adds no space before a space, although SentencePiece does.
        if text.starts_with(' ') && self.adds_space() {
            return self.encode_literal_continuation(&format!(" {text}"), markers);
        }
        self.without_control_tokens(text, markers)
    }

    /// As [`Self::encode_literal`], for a text that continues another and so gets no space.
    pub fn encode_literal_continuation(&self, text: &str, markers: &[u32]) -> Result<Vec<u32>, TextError> {
        if self.adds_space() {
            let sentinel = self.run(SENTINEL)?;
            let joined = self.without_control_tokens(&format!("{SENTINEL}{text}"), markers)?;
            if let Some(own) = joined.strip_prefix(sentinel.as_slice()) {
                return Ok(own.to_vec());
            }
        }
        self.without_control_tokens(text, markers)
    }

    fn adds_space(&self) -> bool {
        let first = self.run("a").ok().and_then(|ids| ids.first().copied());
        first.is_some_and(|id| self.token_bytes(id).starts_with(b" "))
    }

    fn without_control_tokens(&self, text: &str, markers: &[u32]) -> Result<Vec<u32>, TextError> {
        // Most files spell no control token, and so can use the fast encoder.
        let ids = self.run(text)?;
        let distinct: BTreeSet<u32> = ids.iter().copied().collect();
        if !distinct.into_iter().any(|id| self.is_control(id, markers)) {
            return Ok(ids);
        }

        millrace_host::check(encoding_bytes(text))?;
        let ids = guarded(|| self.spell_out(text, markers)).map_err(|reason| TextError::Tokenizer { reason })?;
        self.checked(ids)
    }

    fn is_control(&self, id: u32, markers: &[u32]) -> bool {
        markers.contains(&id) || self.sanitized_tokens().is_some_and(|controls| controls.contains(id))
    }

    /// The tokenizer's own steps, with a copy of its added vocabulary that matches no control token.
    fn spell_out(&self, text: &str, markers: &[u32]) -> tokenizers::Result<Vec<u32>> {
        let tokenizer = &self.tokenizer;
        let added = tokenizer.get_added_vocabulary();
        let controls = added.get_added_tokens_decoder().iter().filter(|(id, _)| self.is_control(**id, markers));
        let as_special = controls.map(|(_, token)| AddedToken { special: true, ..token.clone() });
        let mut vocabulary = added.clone();
        vocabulary.add_special_tokens(as_special, tokenizer.get_model(), tokenizer.get_normalizer())?;
        vocabulary.set_encode_special_tokens(true);

        let mut pieces = vocabulary.extract_and_normalize(tokenizer.get_normalizer(), text);
        if let Some(pre_tokenizer) = tokenizer.get_pre_tokenizer() {
            pre_tokenizer.pre_tokenize(&mut pieces)?;
        }
        pieces.tokenize(|word| self.spell_word(word.get(), markers))?;
        Ok(pieces.into_encoding(None, 0, OffsetType::None)?.get_ids().to_vec())
    }

    /// Merges can reach a control token, as they do Code Llama's markers. Its characters are then encoded one by one.
    fn spell_word(&self, word: &str, markers: &[u32]) -> tokenizers::Result<Vec<Token>> {
        let model = self.tokenizer.get_model();
        let mut tokens = Vec::new();
        for token in model.tokenize(word)? {
            // The token for unknown characters is special too, but the word does not spell it.
            if self.is_control(token.id, markers) && word.contains(&token.value) {
                for character in token.value.chars() {
                    tokens.extend(model.tokenize(&character.to_string())?);
                }
            } else {
                tokens.push(token);
            }
        }
        Ok(tokens)
    }
}
