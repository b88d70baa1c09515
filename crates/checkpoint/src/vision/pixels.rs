//! Makes an image upright, opaque RGB, and resizes it as Pillow does.

use fast_image_resize::images::Image;
use fast_image_resize::{FilterType, PixelType, ResizeAlg, ResizeOptions, Resizer};
use image::DynamicImage;
use image::metadata::Orientation;
use millrace_types::message::ImageGeometry;

use super::Vision;
use super::decode::{IMAGE_PIXELS_MAX, ImageError, ImageHeader, damaged, decode, is_sideways};

/// Pixels of the rows that are turned, converted and resized at a time. Whole copies of a large image would triple its memory.
const BAND_PIXELS: u32 = 1 << 19;
/// Copies of a band, and a filter's coefficients.
const BAND_BYTES: u64 = 16 << 20;

/// One input of the tower.
#[derive(Clone, Debug, PartialEq, Eq)]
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

impl ImageHeader {
    /// The most memory that [`Vision::tiles`] takes for this image, its result included.
    #[must_use]
    pub fn tiles_bytes(&self, geometry: &ImageGeometry) -> u64 {
        let bytes = |[width, height]: [u32; 2]| 4 * u64::from(width) * u64::from(height);
        let (mut size, mut source_bytes, mut most) = (self.size, self.pixel_bytes, self.decode_bytes);
        for next in geometry.resizes.iter().copied().chain(geometry.tile_pixels.map(|side| [side; 2])) {
            most = most.max(bytes([next[0], size[1]]) + source_bytes.max(bytes(next)) + BAND_BYTES);
            // The tiles are a second copy of the last size.
            (size, source_bytes) = (next, bytes(next) * if geometry.tile_pixels.is_some() { 2 } else { 1 });
        }
        most
    }
}

impl Vision {
    /// Decodes and resizes an image. Of an animation, the first frame counts.
    ///
    /// # Errors
    /// The file is unusable, or `geometry` is beyond the limits.
    pub fn tiles(&self, file: &[u8], geometry: &ImageGeometry) -> Result<Vec<Tile>, ImageError> {
        let (image, header) = decode(file)?;
        let wide = upright(image, &header, geometry.resizes.first().unwrap_or(&header.size)[0], self.filter)?;
        let whole = geometry.resizes.iter().try_fold(wide, |image, size| image.resized(*size, self.filter))?;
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
        check_size(size)?;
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

fn check_size([width, height]: [u32; 2]) -> Result<(), ImageError> {
    if u64::from(width) * u64::from(height) > 2 * IMAGE_PIXELS_MAX { Err(ImageError::TooLarge(width, height)) } else { Ok(()) }
}

/// The upright image, resized to `width` with its own height.
fn upright(image: DynamicImage, header: &ImageHeader, width: u32, filter: Filter) -> Result<Tile, ImageError> {
    use Orientation::{FlipVertical, Rotate180, Rotate270, Rotate270FlipH};
    let ImageHeader { size: [own_width, height], orientation, .. } = *header;
    check_size([width, height])?;
    let (mut pixels, band_rows) =
        (Vec::with_capacity(4 * width as usize * height as usize), (BAND_PIXELS / own_width.max(width)).max(1));
    for top in (0..height).step_by(band_rows as usize) {
        let rows = band_rows.min(height - top);
        let first =
            if matches!(orientation, FlipVertical | Rotate180 | Rotate270 | Rotate270FlipH) { height - top - rows } else { top };
        let mut band = if is_sideways(orientation) {
            image.crop_imm(first, 0, rows, own_width)
        } else {
            image.crop_imm(0, first, own_width, rows)
        };
        band.apply_orientation(orientation);
        pixels.extend_from_slice(&opaque(band).convolved([width, rows], filter)?.pixels);
    }
    Ok(Tile { size: [width, height], pixels })
}

/// Transparent pixels are laid over white, as in transformers and vLLM.
fn opaque(image: DynamicImage) -> Tile {
    let (size, has_alpha) = ([image.width(), image.height()], image.color().has_alpha());
    let mut pixels = image.into_rgba8().into_raw();
    if has_alpha {
        for [colours @ .., alpha] in pixels.as_chunks_mut::<4>().0.iter_mut().filter(|pixel| pixel[3] < u8::MAX) {
            *colours = colours.map(|colour| 255 - ((u16::from(255 - colour) * u16::from(*alpha) + 127) / 255) as u8);
        }
    }
    Tile { size, pixels }
}
