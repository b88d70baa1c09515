//! Opens an image file, tells from its headers how much memory decoding it takes, and decodes it.
//!
//! The decoders count few of their own buffers, so the figures here follow their code. `tests/decode_memory.rs` holds them to it.

use std::io::{self, BufRead, Cursor, Read, Seek, SeekFrom};
use std::panic::{AssertUnwindSafe, catch_unwind};

use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits};

use super::orientation;
use super::segments::{self, JPEG_SCAN, JPEG_STRAY, Tag};

/// Pixels of one image. Phones save up to 50 million by default.
pub const IMAGE_PIXELS_MAX: u64 = 64_000_000;
/// Pixels of its longer side.
pub const IMAGE_SIDE_MAX: u32 = 32_768;
/// Its decoded bytes, which 16-bit images reach with fewer pixels.
const DECODED_BYTES_MAX: u64 = 4 * IMAGE_PIXELS_MAX;
/// What a decoder may take for rows, tables and a colour profile.
const SMALL_BYTES_MAX: u64 = 8 << 20;
/// Values of a TIFF tag that describes the pixels. The decoder takes 32 bytes for each before it reads them.
const TAG_VALUES_MAX: u32 = 1 << 16;
/// Bytes of a WebP between two looks at the free memory.
const WATCHED_BYTES: usize = 32 << 10;
/// How zune-jpeg and [`Watched`] begin the error for a failed allocation.
const NO_MEMORY: &str = "Could not allocate";

/// Why a file cannot be used. Each text continues a sentence that names the image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// Another format, or no image.
    #[error("is {0}; send PNG, JPEG, WebP, GIF, BMP or TIFF")]
    Format(String),
    /// Beyond the limits.
    #[error("is {0}x{1}; the limits are {IMAGE_PIXELS_MAX} pixels, {IMAGE_SIDE_MAX} a side and {DECODED_BYTES_MAX} decoded bytes")]
    TooLarge(u32, u32),
    /// The decoder's words.
    #[error("is damaged: {0}")]
    Damaged(String),
    /// A rare form of a known format.
    #[error("is {0}, which is not supported; save it as PNG or as an ordinary JPEG")]
    Unsupported(String),
    /// The decoder ran out of memory, which says nothing about the file.
    #[error("could not be decoded: not enough memory")]
    Memory,
}

/// What a file's headers say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ImageHeader {
    /// Width and height, upright.
    pub size: [u32; 2],
    /// The most memory that [`check_image`] takes.
    pub decode_bytes: u64,
    /// Of the decoded pixels alone.
    pub(super) pixel_bytes: u64,
    pub(super) orientation: Orientation,
}

impl ImageHeader {
    /// The most memory that [`Self::read`] takes: decoders copy the file and its metadata.
    #[must_use]
    pub const fn read_bytes(file_bytes: usize) -> u64 {
        4 * file_bytes as u64 + SMALL_BYTES_MAX
    }

    /// Decodes no pixel.
    ///
    /// # Errors
    /// The header is not that of an image within the limits.
    pub fn read(file: &[u8]) -> Result<Self, ImageError> {
        guarded(|| Ok(open(file)?.1))
    }
}

/// Width and height of the upright image, from its header alone.
///
/// # Errors
/// The header is not that of an image within the limits.
pub fn image_size(file: &[u8]) -> Result<[u32; 2], ImageError> {
    Ok(ImageHeader::read(file)?.size)
}

/// Decodes the image and drops it.
///
/// # Errors
/// As a node would fail on it.
pub fn check_image(file: &[u8]) -> Result<(), ImageError> {
    decode(file).map(drop)
}

/// The pixels as they are stored. Of an animation, the first frame counts.
pub(super) fn decode(file: &[u8]) -> Result<(DynamicImage, ImageHeader), ImageError> {
    guarded(|| {
        let (decoder, header) = open(file)?;
        Ok((DynamicImage::from_decoder(decoder).map_err(failed)?, header))
    })
}

pub(super) fn is_sideways(orientation: Orientation) -> bool {
    use Orientation::{Rotate90, Rotate90FlipH, Rotate270, Rotate270FlipH};
    matches!(orientation, Rotate90 | Rotate270 | Rotate90FlipH | Rotate270FlipH)
}

fn open(file: &[u8]) -> Result<(impl ImageDecoder + '_, ImageHeader), ImageError> {
    let (format, file_bytes) = (format(file)?, file.len() as u64);
    let source = Watched { file: Cursor::new(file), unwatched: (format == ImageFormat::WebP).then_some(WATCHED_BYTES) };
    let mut reader = ImageReader::with_format(source, format);
    reader.limits(allowing(2 * file_bytes + SMALL_BYTES_MAX / 2));
    let mut decoder = reader.into_decoder().map_err(failed)?;
    let ((width, height), pixel_bytes) = (decoder.dimensions(), decoder.total_bytes());
    if width == 0 || height == 0 {
        return Err(damaged("it has no pixels"));
    }
    let pixels = u64::from(width) * u64::from(height);
    if pixels > IMAGE_PIXELS_MAX || width.max(height) > IMAGE_SIDE_MAX || pixel_bytes > DECODED_BYTES_MAX {
        return Err(ImageError::TooLarge(width, height));
    }
    let buffer_bytes = match format {
        ImageFormat::Jpeg => jpeg_buffer_bytes(file, [width, height]),
        ImageFormat::WebP => webp_buffer_bytes(file, [width, height], decoder.color_type().has_alpha())?,
        // A frame that does not fill the screen, and the samples before they are converted.
        ImageFormat::Gif => pixel_bytes,
        ImageFormat::Tiff => pixels * u64::from(decoder.original_color_type().bits_per_pixel().div_ceil(8)) + file_bytes,
        _ => 0,
    };
    decoder.set_limits(allowing(buffer_bytes + SMALL_BYTES_MAX / 2)).map_err(failed)?;
    let orientation = orientation::of(file);
    let size = if is_sideways(orientation) { [height, width] } else { [width, height] };
    let decode_bytes = pixel_bytes + buffer_bytes + ImageHeader::read_bytes(file.len());
    Ok((decoder, ImageHeader { size, decode_bytes, pixel_bytes, orientation }))
}

fn allowing(bytes: u64) -> Limits {
    let mut limits = Limits::default();
    limits.max_alloc = Some(bytes);
    limits
}

/// The content decides the format, whatever media type the client names.
fn format(file: &[u8]) -> Result<ImageFormat, ImageError> {
    match image::guess_format(file) {
        Ok(ImageFormat::Jpeg) => check_jpeg(file).map(|()| ImageFormat::Jpeg),
        Ok(ImageFormat::Tiff) => check_tiff(file).map(|()| ImageFormat::Tiff),
        Ok(format @ (ImageFormat::Png | ImageFormat::WebP | ImageFormat::Gif | ImageFormat::Bmp)) => Ok(format),
        Ok(other) => Err(ImageError::Format(format!("{other:?}").to_uppercase())),
        Err(_) => Err(ImageError::Format(other_format(file).into())),
    }
}

fn other_format(file: &[u8]) -> &'static str {
    match file.trim_ascii_start() {
        [] => "empty",
        _ if matches!(file.get(4..12), Some(b"ftypheic" | b"ftypheix" | b"ftypmif1")) => "HEIC",
        _ if matches!(file.get(4..12), Some(b"ftypavis")) => "AVIF",
        [b'I', b'I', b'+', 0, ..] | [b'M', b'M', 0, b'+', ..] => "BigTIFF",
        [b'%', b'P', b'D', b'F', ..] => "PDF",
        [b'<', ..] => "SVG, HTML or other markup",
        _ => "not an image in a known format",
    }
}

/// The decoder would call other codings damaged, and fill the rest of a cut file with grey.
fn check_jpeg(file: &[u8]) -> Result<(), ImageError> {
    for (marker, content) in segments::jpeg(file) {
        let form = match (marker, content) {
            (0xc9..=0xcb | 0xcd..=0xcf, _) => "an arithmetic-coded JPEG",
            (0xc3 | 0xc5..=0xc7, _) => "a lossless or hierarchical JPEG",
            (0xc1 | 0xc2, [12, ..]) => "a 12-bit JPEG",
            (JPEG_SCAN, scans) if scans.windows(2).rev().any(|pair| pair == [0xff, 0xd9]) => return Ok(()),
            _ => continue,
        };
        return Err(ImageError::Unsupported(form.into()));
    }
    Err(damaged("the JPEG file is cut short"))
}

fn check_tiff(file: &[u8]) -> Result<(), ImageError> {
    const COMPRESSION: u16 = 259;
    const PHOTOMETRIC: u16 = 262;
    /// The decoder reads no tag from this one on.
    const METADATA: u16 = 700;
    for tag in segments::tiff(file).ok_or_else(|| damaged("the TIFF file has no directory"))? {
        let form = match (tag.id, tag.integer()) {
            // Each strip would be a JPEG of any size. A BYTE has no `integer`, but the decoder takes it.
            (COMPRESSION, Some(6 | 7)) => "a TIFF with JPEG compression",
            (COMPRESSION, None) => return Err(damaged("its compression is not a number")),
            (PHOTOMETRIC, Some(3)) => "a TIFF with a palette",
            (..METADATA, _) if tag.kind != Tag::ASCII && tag.count > TAG_VALUES_MAX => "a TIFF with over 65536 strips or tiles",
            _ => continue,
        };
        return Err(ImageError::Unsupported(form.into()));
    }
    Ok(())
}

/// A JPEG of several scans keeps all its coefficients until the last one.
fn jpeg_buffer_bytes(file: &[u8], size: [u32; 2]) -> u64 {
    const SEQUENTIAL_BITS: u64 = 48;
    const PROGRESSIVE_BITS: u64 = 17;
    let [width, height] = size.map(|side| u64::from(side.next_multiple_of(32)));
    let first = |wanted: fn(u8) -> bool| segments::jpeg(file).find(|(marker, _)| wanted(*marker));
    let (frame, scan) =
        (first(|marker| matches!(marker, JPEG_STRAY | 0xc0..=0xc2)), first(|marker| matches!(marker, JPEG_STRAY | JPEG_SCAN)));
    let rows_bytes = width << 10;
    // After stray bytes, the decoder may find other segments than these.
    let (Some((marker, [_, _, _, _, _, count, components @ ..])), Some((JPEG_SCAN, [_, _, in_scan, ..]))) = (frame, scan) else {
        return rows_bytes + width * height * 4 * SEQUENTIAL_BITS / 8;
    };
    let blocks = components.as_chunks::<3>().0.iter().map(|component| u64::from(component[1] >> 4) * u64::from(component[1] & 15));
    let samples = width * height * blocks.clone().sum::<u64>() / blocks.max().unwrap_or(1).max(1);
    rows_bytes
        + match marker {
            0xc2 => samples * PROGRESSIVE_BITS / 8,
            _ if in_scan == count => 0,
            _ => samples * SEQUENTIAL_BITS / 8,
        }
}

fn webp_buffer_bytes(file: &[u8], size: [u32; 2], has_alpha: bool) -> Result<u64, ImageError> {
    let has = |wanted: &[u8; 4]| segments::webp(file).any(|(kind, _)| kind == wanted);
    let frames = segments::webp(file).filter(|(kind, _)| *kind == b"ANMF").flat_map(|(_, frame)| segments::webp_frame(frame));
    // The decoder allocates a lossy frame before it compares its size with the canvas's.
    for (_, content) in segments::webp(file).chain(frames) {
        if let [_, _, _, 0x9d, 0x01, 0x2a, a, b, c, d, ..] = *content
            && [[a, b], [c, d]].into_iter().zip(size).any(|(side, max)| u32::from(u16::from_le_bytes(side) & 0x3fff) > max)
        {
            return Err(damaged("a frame is larger than the image"));
        }
    }
    let bytes_per_pixel = match (has(b"VP8L"), has_alpha) {
        _ if has(b"ANMF") => 10,
        (true, true) => 1,
        (true, false) => 5,
        (false, true) => 8,
        (false, false) => 2,
    };
    Ok(size.map(|side| u64::from(side.next_multiple_of(16))).iter().product::<u64>() * bytes_per_pixel)
}

/// A file whose reading fails once memory runs out. The Huffman tables of a lossless WebP can take hundreds of times the bytes that
/// describe them, and no header says how many there are.
struct Watched<'a> {
    file: Cursor<&'a [u8]>,
    /// Bytes until the next look; `None` for other formats.
    unwatched: Option<usize>,
}

impl BufRead for Watched<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.unwatched == Some(0) {
            millrace_host::check_margin().map_err(|_| io::Error::other(NO_MEMORY))?;
            self.unwatched = Some(WATCHED_BYTES);
        }
        self.file.fill_buf()
    }

    fn consume(&mut self, bytes: usize) {
        self.unwatched = self.unwatched.map(|left| left.saturating_sub(bytes));
        self.file.consume(bytes);
    }
}

impl Read for Watched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.file.read(buffer)
    }
}

impl Seek for Watched<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}

fn failed(error: image::ImageError) -> ImageError {
    match error {
        image::ImageError::Unsupported(form) => ImageError::Unsupported(format!("a rare form of its format ({form})")),
        image::ImageError::Limits(_) => damaged("a part of it is larger than its size allows"),
        other if other.to_string().contains(NO_MEMORY) => ImageError::Memory,
        other => damaged(other),
    }
}

pub(super) fn damaged(error: impl ToString) -> ImageError {
    ImageError::Damaged(error.to_string())
}

/// A decoder that panics on a file has found it damaged.
fn guarded<T>(run: impl FnOnce() -> Result<T, ImageError>) -> Result<T, ImageError> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(damaged("the decoder cannot read it")))
}
