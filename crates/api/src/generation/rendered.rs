//! A chat's prompt as text and as tokens: where the prompts of other chats leave it, and how many tokens come before such a place.

use millrace_checkpoint::{ControlTokens, TextCodec};
use millrace_types::ids::TokenId;

use super::images::Images;
use super::prompt::Encoding;
use crate::chat::{Chat, Overrides};

/// Over so many bytes, adding up the lengths of tokens costs about as much as looking a long prefix up in the token cache.
const WALKED_BYTES_MAX: usize = 8 << 10;

/// A rendered chat, before its image tokens are widened.
pub(super) struct Rendered<'a> {
    pub codec: &'a TextCodec,
    pub overrides: Overrides,
    /// The encoding that made `tokens` of `text`.
    pub encoding: Encoding<'a>,
    pub images: Option<&'a Images<'a>>,
    pub text: &'a str,
    pub tokens: &'a [TokenId],
}

/// A boundary between two tokens.
#[derive(Clone, Copy)]
struct Boundary {
    /// Tokens before the boundary.
    tokens: usize,
    /// An offset in the text at or shortly after the boundary.
    offset: usize,
    /// Bytes from the boundary to that offset, without escapes.
    gap_bytes: usize,
}

impl Rendered<'_> {
    /// The text of another chat, written as this one is. `None` if the template refuses that chat.
    pub(super) fn text_of(&self, chat: &Chat) -> Option<String> {
        let prompt = chat.render(self.codec, self.overrides).ok()?;
        Some(if self.images.is_some() { Images::write(self.images, &prompt).text.into_owned() } else { prompt })
    }

    /// Bytes of the text that the prompt of another chat begins with.
    pub(super) fn shared_with(&self, chat: &Chat) -> Option<usize> {
        Some(shared_bytes(self.text, &self.text_of(chat)?))
    }

    /// The side on which `truncate_prompt_tokens` has cut the tokens, if it has.
    pub(super) fn cut(&self) -> Option<Cut> {
        let truncation = self.encoding.truncation().filter(|truncation| self.tokens.len() >= truncation.keep)?;
        Some(if truncation.last { Cut::Start } else { Cut::End })
    }

    /// For each offset in the text, the number of tokens that end at or before it.
    pub(super) fn tokens_before(&self, offsets: &[usize]) -> Vec<u32> {
        let mut order: Vec<usize> = (0..offsets.len()).collect();
        order.sort_unstable_by_key(|index| offsets[*index]);
        let mut counts = vec![0; offsets.len()];
        let mut known = Boundary { tokens: self.tokens.len(), offset: self.text.len(), gap_bytes: 0 };
        for index in order.into_iter().rev() {
            let offset = offsets[index];
            let is_near = known.offset - offset <= WALKED_BYTES_MAX;
            known = match self.cut() {
                Some(Cut::Start) => self.walk_back(known, offset),
                None if is_near => self.walk_back(known, offset),
                _ => self.look_up(offset),
            };
            counts[index] = known.tokens as u32;
        }
        counts
    }

    fn walk_back(&self, from: Boundary, offset: usize) -> Boundary {
        let between = &self.text[offset..from.offset];
        let between_bytes = match self.codec.control_tokens() {
            Some(_) => ControlTokens::unescape(between).len(),
            None => between.len(),
        };
        let mut tokens = from.tokens;
        let mut passed_bytes = from.gap_bytes;
        while tokens > 0 && passed_bytes < between_bytes {
            tokens -= 1;
            passed_bytes += self.codec.token_bytes(self.tokens[tokens]).len();
        }
        Boundary { tokens, offset, gap_bytes: passed_bytes.saturating_sub(between_bytes) }
    }

    /// Encodes the text before `offset`. The token cache has all of it but its last piece.
    fn look_up(&self, offset: usize) -> Boundary {
        let prefix = self.encoding.encode(self.codec, &self.text[..offset]).unwrap_or_default();
        let prefix = self.encoding.without_closing(self.codec, &prefix);
        let tokens = common_length(prefix, self.tokens);
        let gap_bytes = prefix[tokens..].iter().map(|token| self.codec.token_bytes(*token).len()).sum();
        Boundary { tokens, offset, gap_bytes }
    }
}

/// The part of a prompt that truncation has removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cut {
    Start,
    End,
}

/// Bytes of the whole characters that two texts begin with.
pub(super) fn shared_bytes(first: &str, second: &str) -> usize {
    first.floor_char_boundary(common_length(first.as_bytes(), second.as_bytes()))
}

/// Items that two slices begin with.
pub(crate) fn common_length<T: PartialEq>(first: &[T], second: &[T]) -> usize {
    // Slices are compared much faster than their items.
    const CHUNK: usize = 256;
    let equal_chunks = first.as_chunks::<CHUNK>().0.iter().zip(second.as_chunks::<CHUNK>().0).take_while(|(a, b)| a == b).count();
    let start = equal_chunks * CHUNK;
    start + first[start..].iter().zip(&second[start..]).take_while(|(a, b)| a == b).count()
}
