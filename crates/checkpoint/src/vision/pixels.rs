//! Decodes an image file to upright, opaque RGB within bounded memory, and resizes it as Pillow does.

use std::io::Cursor;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fast_image_resize::images::Image;
use fast_image_resize::{FilterType, PixelType, ResizeAlg, ResizeOptions, Resizer};
use image::metadata::Orientation;
use image::{DynamicImage, ImageDecoder, ImageFormat, ImageReader, Limits};
use millrace_core::message::ImageGeometry;

use super::Vision;

/// Pixels of one image. Phones save up to 50 million by default.
pub const IMAGE_PIXELS_MAX: u64 = 64_000_000;
/// Pixels of its longer side.
pub const IMAGE_SIDE_MAX: u32 = 32_768;
/// Its decoded bytes, which 16-bit images reach with fewer pixels.
const DECODED_BYTES_MAX: u64 = 4 * IMAGE_PIXELS_MAX;

/// Why a file cannot be used. Each text continues a sentence that names the image.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ImageError {
    /// Another format, or no image.
    #[error("is {0}; send PNG, JPEG, WebP or GIF")]
    Format(String),
    /// Beyond the limits.
    #[error("is {0}x{1}; the limits are {IMAGE_PIXELS_MAX} pixels, {IMAGE_SIDE_MAX} a side and {DECODED_BYTES_MAX} decoded bytes")]
    TooLarge(u32, u32),
    /// The decoder's words.
    #[error("is damaged: {0}")]
    Damaged(String),
}

/// One input of the tower.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tile {
    /// Width and height.
    pub size: [u32; 2],
    /// `[height, width, 4]`: red, green, blue, and a byte without meaning.
    pub pixels: Vec<u8>,
}

/// Pillow's filters. The numbers are in [`Vision::digest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Filter {
    Lanczos = 1,
    Bilinear = 2,
    Bicubic = 3,
}

/// Width and height of the upright image, from its header alone.
///
/// # Errors
/// The header is not that of an image within the limits.
pub fn image_size(file: &[u8]) -> Result<[u32; 2], ImageError> {
    guarded(|| {
        let (decoder, orientation) = open(file)?;
        let (width, height) = decoder.dimensions();
        use Orientation::{Rotate90, Rotate90FlipH, Rotate270, Rotate270FlipH};
        let is_sideways = matches!(orientation, Rotate90 | Rotate270 | Rotate90FlipH | Rotate270FlipH);
        Ok(if is_sideways { [height, width] } else { [width, height] })
    })
}

/// Decodes the image and drops it.
///
/// # Errors
/// As a node would fail on it.
pub fn check_image(file: &[u8]) -> Result<(), ImageError> {
    guarded(|| DynamicImage::from_decoder(open(file)?.0).map(drop).map_err(damaged))
}

impl Vision {
    /// Decodes and resizes an image. Of an animation, the first frame counts.
    ///
    /// # Errors
    /// The file is unusable, or `geometry` is beyond the limits.
    pub fn tiles(&self, file: &[u8], geometry: &ImageGeometry) -> Result<Vec<Tile>, ImageError> {
        let whole = geometry.resizes.iter().try_fold(guarded(|| decode(file))?, |image, size| image.resized(*size, self.filter))?;
        let Some(side) = geometry.tile_pixels.filter(|side| *side > 0) else { return Ok(vec![whole]) };
        let [columns, rows] = whole.size.map(|pixels| pixels / side);
        let mut tiles: Vec<Tile> =
            (0..rows * columns).map(|index| whole.square([index % columns, index / columns], side)).collect();
        tiles.push(whole.resized([side; 2], self.filter)?);
        Ok(tiles)
    }
}

impl Tile {
    /// Pillow resizes the width first and rounds to bytes in between; the other order differs by several levels at sharp edges.
    fn resized(self, [width, height]: [u32; 2], filter: Filter) -> Result<Self, ImageError> {
        let wide = [width, self.size[1]];
        self.convolved(wide, filter)?.convolved([width, height], filter)
    }

    fn convolved(self, size @ [width, height]: [u32; 2], filter: Filter) -> Result<Self, ImageError> {
        if size == self.size {
            return Ok(self);
        }
        if u64::from(width) * u64::from(height) > 2 * IMAGE_PIXELS_MAX {
            return Err(ImageError::TooLarge(width, height));
        }
        let filter = match filter {
            Filter::Lanczos => FilterType::Lanczos3,
            Filter::Bilinear => FilterType::Bilinear,
            Filter::Bicubic => FilterType::CatmullRom,
        };
        let source = Image::from_vec_u8(self.size[0], self.size[1], self.pixels, PixelType::U8x4).map_err(damaged)?;
        let mut target = Image::new(width, height, PixelType::U8x4);
        let options = ResizeOptions::new().resize_alg(ResizeAlg::Convolution(filter)).use_alpha(false);
        Resizer::new().resize(&source, &mut target, &options).map_err(damaged)?;
        Ok(Self { size, pixels: target.into_vec() })
    }

    fn square(&self, place: [u32; 2], side: u32) -> Self {
        let ([left, top], bytes) = (place.map(|index| (index * side) as usize), 4 * side as usize);
        let lines = self.pixels.chunks_exact(4 * self.size[0] as usize).skip(top).take(side as usize);
        Self { size: [side; 2], pixels: lines.map(|line| &line[4 * left..][..bytes]).collect::<Vec<_>>().concat() }
    }
}

/// Transparent pixels are laid over white, as in transformers and vLLM.
fn decode(file: &[u8]) -> Result<Tile, ImageError> {
    let (decoder, orientation) = open(file)?;
    let mut image = DynamicImage::from_decoder(decoder).map_err(damaged)?;
    image.apply_orientation(orientation);
    let (size, has_alpha) = ([image.width(), image.height()], image.color().has_alpha());
    let mut pixels = image.into_rgba8().into_raw();
    if has_alpha {
        for [colours @ .., alpha] in pixels.as_chunks_mut::<4>().0.iter_mut().filter(|pixel| pixel[3] < u8::MAX) {
            *colours = colours.map(|colour| 255 - ((u16::from(255 - colour) * u16::from(*alpha) + 127) / 255) as u8);
        }
    }
    Ok(Tile { size, pixels })
}

/// The content decides the format, whatever media type the client names.
fn open(file: &[u8]) -> Result<(impl ImageDecoder + '_, Orientation), ImageError> {
    let format = match image::guess_format(file) {
        Ok(format @ (ImageFormat::Png | ImageFormat::Jpeg | ImageFormat::WebP | ImageFormat::Gif)) => format,
        Ok(other) => return Err(ImageError::Format(format!("{other:?}").to_uppercase())),
        Err(_) => return Err(ImageError::Format(other_format(file).into())),
    };
    if format == ImageFormat::Jpeg && !has_end_marker(file) {
        return Err(damaged("the JPEG file is cut short"));
    }
    let (mut reader, mut limits) = (ImageReader::with_format(Cursor::new(file), format), Limits::default());
    limits.max_alloc = Some(DECODED_BYTES_MAX);
    reader.limits(limits);
    let mut decoder = reader.into_decoder().map_err(damaged)?;
    let (width, height) = decoder.dimensions();
    if width == 0 || height == 0 {
        return Err(damaged("it has no pixels"));
    }
    let pixels = u64::from(width) * u64::from(height);
    if pixels > IMAGE_PIXELS_MAX || width.max(height) > IMAGE_SIDE_MAX || decoder.total_bytes() > DECODED_BYTES_MAX {
        return Err(ImageError::TooLarge(width, height));
    }
    // Viewers show an image with unreadable EXIF data as it is stored.
    let orientation = decoder.orientation().unwrap_or(Orientation::NoTransforms);
    Ok((decoder, orientation))
}

fn other_format(file: &[u8]) -> &'static str {
    match file.trim_ascii_start() {
        [] => "empty",
        _ if matches!(file.get(4..12), Some(b"ftypheic" | b"ftypheix" | b"ftypmif1")) => "HEIC",
        [b'%', b'P', b'D', b'F', ..] => "PDF",
        [b'<', ..] => "SVG, HTML or other markup",
        _ => "not an image in a known format",
    }
}

/// Whether the end marker follows the first scan. The decoder would fill the rest of a cut file with grey. Segments are skipped by
/// their lengths, because an EXIF thumbnail has an end marker of its own.
fn has_end_marker(file: &[u8]) -> bool {
    let mut rest = &file[2..];
    loop {
        rest = match rest {
            [0xff, 0xda, scans @ ..] => return scans.windows(2).rev().any(|pair| pair == [0xff, 0xd9]),
            [0xff, 0xc0..=0xcf | 0xdb..=0xfe, high, low, ..] => {
                rest.get(2 + usize::from(u16::from_be_bytes([*high, *low]))..).unwrap_or_default()
            }
            [_, after @ ..] => after,
            [] => return false,
        };
    }
}

fn damaged(error: impl ToString) -> ImageError {
    ImageError::Damaged(error.to_string())
}

/// A decoder that panics on a file has found it damaged.
fn guarded<T>(run: impl FnOnce() -> Result<T, ImageError>) -> Result<T, ImageError> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|_| Err(damaged("the decoder cannot read it")))
}
