//! The images of a prompt. An assignment only describes them; a node asks the gateway for the files of those that it has to encode.

use alloc::vec::Vec;
use core::ops::Range;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::AttemptId;

/// Bytes of one image file.
pub const IMAGE_BYTES_MAX: usize = 32 << 20;
/// Bytes of a file in one frame. Tokens and assignments share the link, and wait behind it.
pub const IMAGE_PIECE_BYTES_MAX: usize = 256 << 10;

/// All images of a prompt. The default has none.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptImages {
    /// In the order of their tokens.
    pub images: Vec<PromptImage>,
    /// How the model treats their tokens.
    pub positions: ImagePositions,
}

/// How a model places the tokens of an image.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ImagePositions {
    /// As text.
    #[default]
    Causal,
    /// Each token of a span attends to all of that span (Gemma 3).
    Bidirectional,
    /// Interleaved multi-axis RoPE (Qwen3-VL): so many rotary pairs follow a token's row, and so many its column. A span advances
    /// the position by its longer side.
    MultiAxis([u16; 2]),
}

/// One image of a prompt.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PromptImage {
    /// Covers the file and its preprocessing. It enters the block hashes.
    pub digest: [u8; 32],
    /// What the gateway calls the file.
    pub file: [u8; 32],
    /// The file's size.
    pub file_bytes: u32,
    /// How it is resized and cut.
    pub geometry: ImageGeometry,
    /// The position of the first token of each span, ascending. Each tile has one.
    pub spans: Vec<u32>,
}

/// How an image becomes the tiles that the vision encoder takes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageGeometry {
    /// Width and height after each resize, in order.
    pub resizes: Vec<[u32; 2]>,
    /// If set, the result is cut into squares of this side, row by row, and the whole at that size is the last tile.
    pub tile_pixels: Option<u32>,
    /// Rows and columns of tokens in one tile.
    pub grid: [u32; 2],
}

impl ImageGeometry {
    /// Tokens of one tile.
    #[must_use]
    pub const fn tile_tokens(&self) -> u32 {
        self.grid[0].saturating_mul(self.grid[1])
    }
}

impl PromptImage {
    /// From its first token to its last, with the text between its spans.
    #[must_use]
    pub fn extent(&self) -> Range<u32> {
        let last = self.spans.last().map_or(0, |start| start.saturating_add(self.geometry.tile_tokens()));
        self.spans.first().copied().unwrap_or(0)..last
    }
}

impl PromptImages {
    /// Whether there are none.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.images.is_empty()
    }

    /// The positions of each span, with its image.
    pub fn spans(&self) -> impl DoubleEndedIterator<Item = (Range<u32>, &PromptImage)> {
        self.images.iter().flat_map(|image| {
            image.spans.iter().map(move |start| (*start..start.saturating_add(image.geometry.tile_tokens()), image))
        })
    }

    /// Whether the files are within their limit, and the spans are in order and end before the prompt's last token.
    #[must_use]
    pub fn fit(&self, prompt_tokens: u32) -> bool {
        let after = |end, (span, _): (Range<u32>, _)| (end <= span.start && !span.is_empty()).then_some(span.end);
        let is_whole =
            |image: &PromptImage| !image.spans.is_empty() && (1..=IMAGE_BYTES_MAX).contains(&(image.file_bytes as usize));
        self.is_empty()
            || self.images.iter().all(is_whole) && self.spans().try_fold(0, after).is_some_and(|end| end < prompt_tokens)
    }
}

/// A node asks the gateway of an attempt for the next piece of an image file.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageRequest {
    /// The attempt that needs it.
    pub attempt: AttemptId,
    /// [`PromptImage::file`].
    pub file: [u8; 32],
    /// Bytes that the node has.
    pub offset: u32,
}

impl ImageRequest {
    /// For the first piece of `file`.
    #[must_use]
    pub const fn new(attempt: AttemptId, file: [u8; 32]) -> Self {
        Self { attempt, file, offset: 0 }
    }

    /// The piece of `file` that answers it. Empty if the file is gone.
    #[must_use]
    pub fn piece_of(&self, file: Option<&[u8]>) -> Vec<u8> {
        let rest = file.and_then(|file| file.get(self.offset as usize..)).unwrap_or_default();
        rest[..rest.len().min(IMAGE_PIECE_BYTES_MAX)].to_vec()
    }
}
