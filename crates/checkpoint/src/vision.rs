//! The vision half of a multimodal checkpoint: its tower's shape, its image processor, and how an image is written into a prompt.
//!
//! Gateways use it to check images and count their tokens, and nodes to make the tower's input. Nothing here is in a model's
//! fingerprint; [`Vision::digest`] enters the block hashes of prompts with images instead.

mod config;
mod decode;
mod layout;
mod orientation;
mod pixels;
mod processor_keys;
mod segments;

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use millrace_types::message::{ImageGeometry, ImagePositions};

pub use decode::{IMAGE_PIXELS_MAX, IMAGE_SIDE_MAX, ImageError, ImageHeader, check_image, image_size};
pub use layout::{ImageLayout, Processor};
pub use pixels::Tile;

/// Surround an image's index where it stands in the text of a chat. Unicode keeps both characters for internal use. A template writes
/// control tokens for each mark, so marks have a number that no client knows. They never leave the process.
static MARK_OPEN: LazyLock<String> = LazyLock::new(|| format!("\u{fdd0}image {:016x} ", RandomState::new().hash_one(())));
const MARK_CLOSE: char = '\u{fdd1}';

/// How a model takes images.
#[derive(Clone, Debug, PartialEq)]
pub struct Vision {
    /// The encoder's shape.
    pub tower: Tower,
    /// How images are resized, unless a request says otherwise.
    pub processor: Processor,
    /// How the decoder places image tokens.
    pub positions: ImagePositions,
    /// The token whose embedding an image replaces.
    pub token: u32,
    /// A channel's input is its byte times the first number, plus the second.
    pub normalize: [[f32; 2]; 3],
    filter: pixels::Filter,
    texts: TokenTexts,
}

/// The texts of the image token, and of those before and after a run of it.
#[derive(Clone, Debug, PartialEq)]
struct TokenTexts {
    image: String,
    begin: String,
    end: String,
}

/// A vision transformer, and what projects its output into the decoder.
#[derive(Clone, Debug, PartialEq)]
pub struct Tower {
    /// What is around the transformer.
    pub kind: TowerKind,
    /// Transformer layers.
    pub layers: usize,
    /// Width of a patch's hidden state.
    pub hidden: usize,
    /// Width of the MLP.
    pub intermediate: usize,
    /// Attention heads.
    pub heads: usize,
    /// Pixels of a patch's side.
    pub patch: usize,
    /// Side of the square of learned positions.
    pub positions_side: usize,
    /// Side of the square of patches that becomes one token.
    pub merge: usize,
    /// Of the layer norms.
    pub eps: f64,
    /// The decoder's hidden size.
    pub output: usize,
}

/// The towers that are implemented.
#[derive(Clone, Debug, PartialEq)]
pub enum TowerKind {
    /// SigLIP, pixel shuffle and a projection: SmolVLM and Idefics 3.
    Idefics3,
    /// SigLIP, average pooling, a norm and a projection.
    Gemma3,
    /// Interpolated positions, axial RoPE and an MLP over merged patches: Qwen3-VL and Qwen3.5.
    Qwen3 {
        /// The layers whose outputs are added to the decoder's first layers.
        deepstack: Vec<usize>,
        /// Copies of the image that the patch embedding takes.
        frames: usize,
        /// Base of the RoPE.
        theta: f64,
    },
}

impl Vision {
    /// Covers all that shapes an image's embeddings beside the weights. `file` is a [`file_digest`], and `salt` the request's cache salt.
    #[must_use]
    pub fn digest(&self, file: &[u8; 32], geometry: &ImageGeometry, salt: &[u8]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 image v1");
        hasher.update(file).update(blake3::hash(salt).as_bytes());
        let cut = [geometry.resizes.len() as u32, geometry.tile_pixels.unwrap_or(0)];
        for pixels in [cut, geometry.grid].iter().chain(&geometry.resizes).flatten() {
            hasher.update(&pixels.to_le_bytes());
        }
        let Tower { heads, merge, eps, kind, .. } = &self.tower;
        let (deepstack, theta) = match kind {
            TowerKind::Qwen3 { deepstack, theta, .. } => (deepstack.as_slice(), *theta),
            _ => (&[][..], 0.0),
        };
        let sections = if let ImagePositions::MultiAxis(sections) = self.positions { sections } else { [0; 2] };
        let counts = [*heads, *merge, self.filter as usize].into_iter().chain(sections.map(usize::from));
        let numbers = self.normalize.as_flattened().iter().map(|number| f64::from(*number)).chain([*eps, theta]);
        for word in numbers.map(f64::to_bits).chain(counts.chain(deepstack.iter().copied()).map(|count| count as u64)) {
            hasher.update(&word.to_le_bytes());
        }
        *hasher.finalize().as_bytes()
    }

    /// The text of [`Self::token`].
    #[must_use]
    pub fn token_text(&self) -> &str {
        &self.texts.image
    }

    /// What the model's own chat template writes for an image part.
    #[must_use]
    pub fn placeholder(&self) -> String {
        let TokenTexts { image, begin, end } = &self.texts;
        match self.tower.kind {
            TowerKind::Idefics3 => image.clone(),
            TowerKind::Gemma3 => begin.clone(),
            TowerKind::Qwen3 { .. } => format!("{begin}{image}{end}"),
        }
    }
}

/// Names an image file of a tenant. Tenants share no names, so none can tell from a cache what another has sent.
#[must_use]
pub fn file_digest(tenant: &str, file: &[u8]) -> [u8; 32] {
    // Version 0.2 read the orientation only in its usual place, so the KV that it stored for other files must not match.
    let context = if orientation::is_in_usual_place(file) { "millrace 2026 image file v1" } else { "millrace 2026 image file v2" };
    let mut hasher = blake3::Hasher::new_derive_key(context);
    *hasher.update(blake3::hash(tenant.as_bytes()).as_bytes()).update(file).finalize().as_bytes()
}

/// The text that stands for image `index` in a chat. It survives every change that fits a chat to its template.
#[must_use]
pub fn image_mark(index: usize) -> String {
    format!("{}{index}{MARK_CLOSE}", *MARK_OPEN)
}

/// The text before the first [mark](image_mark), that mark's index, and the text after it.
#[must_use]
pub fn split_at_image(text: &str) -> Option<(&str, usize, &str)> {
    text.match_indices('\u{fdd0}').find_map(|(at, _)| {
        let rest = text[at..].strip_prefix(MARK_OPEN.as_str())?;
        let (index, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_digit).count());
        Some((&text[..at], index.parse().ok()?, rest.strip_prefix(MARK_CLOSE)?))
    })
}

/// Puts an image part before each mark in a message's content, so that the template writes what it writes around images.
pub(crate) fn add_image_parts(content: &mut serde_json::Value) {
    use serde_json::{Value, json};
    let parts = content.as_array().map_or(std::slice::from_ref(&*content), Vec::as_slice);
    let texts = parts.iter().filter_map(|part| part.as_str().or(part["text"].as_str()));
    if !texts.clone().any(|text| split_at_image(text).is_some()) {
        return;
    }
    let text_part = |text: &str| (!text.is_empty()).then(|| json!({"type": "text", "text": text}));
    let mut parts = Vec::new();
    for mut text in texts {
        while let Some((before, index, rest)) = split_at_image(text) {
            parts.extend([text_part(before), Some(json!({"type": "image"})), text_part(&image_mark(index))].into_iter().flatten());
            text = rest;
        }
        parts.extend(text_part(text));
    }
    *content = Value::Array(parts);
}
