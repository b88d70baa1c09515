//! Images in an engine: the job that encodes one outside the step, and what a row is told about those among its tokens.

use alloc::string::String;
use alloc::sync::{Arc, Weak};
use alloc::vec::Vec;
use core::fmt;
use core::ops::Range;
use rkyv::{Archive, Deserialize, Serialize};

use crate::identity::Owner;
use crate::message::{FailKind, ImagePositions, PromptImage};

/// Fills in [`ImageJob::result`]. It may block for long, and is called from several threads beside the engine's.
pub type ImageEncoder = Arc<dyn Fn(&mut ImageJob) + Send + Sync>;

/// Decoding, preprocessing and encoding one image. The scheduler hands it out, and gets it back with its result.
pub struct ImageJob {
    /// Which image.
    pub image: PromptImage,
    /// Its file.
    pub file: Vec<u8>,
    /// Gone once no sequence needs the image. The encoder may then stop without a result.
    pub wanted: Weak<()>,
    /// The error is for the client.
    pub result: Option<Result<ImageEmbeddings, (FailKind, String)>>,
    /// The memory that the process has free after the job, or `u64::MAX` if the encoder does not tell. It bounds the cache of embeddings.
    pub free_bytes: u64,
    pub owner: Owner,
}

impl ImageJob {
    /// A job that is needed for as long as `wanted` lives.
    #[must_use]
    pub fn new(image: PromptImage, file: Vec<u8>, wanted: &Arc<()>) -> Self {
        Self { image, file, wanted: Arc::downgrade(wanted), result: None, free_bytes: u64::MAX, owner: Owner::default() }
    }
}

impl fmt::Debug for ImageJob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ImageJob").field("image", &self.image).finish_non_exhaustive()
    }
}

/// What stands for an image's tokens in the decoder: `[tokens, levels, hidden]`.
///
/// Level 0 replaces a token's embedding, and level `l` is added to the output of layer `l - 1` (Qwen3-VL's DeepStack).
#[derive(Archive, Serialize, Deserialize, Clone, PartialEq, Eq)]
pub struct ImageEmbeddings {
    /// At least 1.
    pub levels: u16,
    /// The decoder's hidden size.
    pub hidden: u32,
    /// 4 for f32, 2 for bf16.
    pub element_bytes: u8,
    /// Little-endian numbers.
    pub bytes: Vec<u8>,
}

impl ImageEmbeddings {
    /// Of no tokens yet.
    #[must_use]
    pub const fn new(levels: u16, hidden: u32, element_bytes: u8) -> Self {
        Self { levels, hidden, element_bytes, bytes: Vec::new() }
    }

    /// Bytes of all levels of one token.
    #[must_use]
    pub const fn token_bytes(&self) -> usize {
        self.levels as usize * self.hidden as usize * self.element_bytes as usize
    }
}

impl fmt::Debug for ImageEmbeddings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ImageEmbeddings({} bytes)", self.bytes.len())
    }
}

/// How images change one row.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct RowImages {
    /// How the model places image tokens. With [`ImagePositions::Bidirectional`] a row never ends inside a span.
    pub positions: ImagePositions,
    /// By how much the spans before `spans` have set rotary positions back.
    pub rope_shift: u32,
    /// The spans that have tokens in the row, in order.
    pub spans: Vec<RowSpan>,
}

/// The tokens of one tile.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct RowSpan {
    /// The position of its first token, which may be before the row.
    pub start: u32,
    /// Rows and columns of its tokens.
    pub grid: [u32; 2],
    /// The token at position `p` is token `p - origin` of `embeddings`.
    pub origin: u32,
    /// Of at least its tokens in the row.
    pub embeddings: Arc<ImageEmbeddings>,
}

impl RowSpan {
    /// The positions of its tokens.
    #[must_use]
    pub const fn positions(&self) -> Range<u32> {
        self.start..self.start + self.grid[0] * self.grid[1]
    }

    /// Its positions within `row`, and their embeddings.
    #[must_use]
    pub fn within(&self, row: &Range<u32>) -> Option<(Range<u32>, &[u8])> {
        let shared = self.start.max(row.start)..self.positions().end.min(row.end);
        let offset = |position: u32| (position - self.origin) as usize * self.embeddings.token_bytes();
        (!shared.is_empty()).then(|| (shared.clone(), &self.embeddings.bytes[offset(shared.start)..offset(shared.end)]))
    }
}

impl RowImages {
    /// For the row at `positions` of a prompt with `spans`, each with its image. `embeddings` is asked only for images in the row.
    pub fn new<'a>(
        positions: ImagePositions,
        spans: impl Iterator<Item = (Range<u32>, &'a PromptImage)>,
        row: Range<u32>,
        embeddings: impl Fn(&PromptImage) -> Arc<ImageEmbeddings>,
    ) -> Self {
        let mut images = Self { positions, ..Self::default() };
        for (span, image) in spans.take_while(|(span, _)| span.start < row.end) {
            let grid = image.geometry.grid;
            if span.end <= row.start {
                images.rope_shift += images.shift_of(grid);
            } else {
                let origin = span.start - image.spans.partition_point(|start| *start < span.start) as u32 * span.len() as u32;
                images.spans.push(RowSpan { start: span.start, grid, origin, embeddings: embeddings(image) });
            }
        }
        images
    }

    /// The position by which rotary pair `pair` of the token at `position` turns.
    #[must_use]
    pub fn rope_position(&self, position: u32, pair: usize) -> u32 {
        let ImagePositions::MultiAxis([row_pairs, column_pairs]) = self.positions else { return position };
        let mut shift = self.rope_shift;
        for span in self.spans.iter().take_while(|span| span.start <= position) {
            if span.positions().contains(&position) {
                let (first, index) = (span.start - shift, position - span.start);
                return match pair % 3 {
                    1 if pair / 3 < usize::from(row_pairs) => first + index / span.grid[1],
                    2 if pair / 3 < usize::from(column_pairs) => first + index % span.grid[1],
                    _ => first,
                };
            }
            shift += self.shift_of(span.grid);
        }
        position - shift
    }

    /// A copy with only the embeddings that `row` needs, for another process.
    #[must_use]
    pub fn cut_to(&self, row: &Range<u32>) -> Self {
        let before = self.spans.iter().filter(|span| span.positions().end <= row.start);
        let cut = |span: &RowSpan| {
            let (shared, bytes) = span.within(row)?;
            let embeddings = Arc::new(ImageEmbeddings { bytes: bytes.to_vec(), ..*span.embeddings });
            Some(RowSpan { origin: shared.start, embeddings, ..*span })
        };
        Self {
            positions: self.positions,
            rope_shift: self.rope_shift + before.map(|span| self.shift_of(span.grid)).sum::<u32>(),
            spans: self.spans.iter().filter_map(cut).collect(),
        }
    }

    fn shift_of(&self, [rows, columns]: [u32; 2]) -> u32 {
        if matches!(self.positions, ImagePositions::MultiAxis(_)) { rows * columns - rows.max(columns) } else { 0 }
    }
}
