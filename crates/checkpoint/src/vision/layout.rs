//! From an image's size to its resizes, tiles and prompt text. The arithmetic is that of transformers' image processors, down to
//! their rounding, because it decides the number of tokens.

use millrace_types::message::ImageGeometry;
use serde_json::{Map, Value};

use super::{TokenTexts, Vision};

/// Idefics 3 never resizes beyond this.
const TILED_SIDE_MAX: u32 = 4096;
/// Qwen's processor refuses longer strips.
const ASPECT_RATIO_MAX: f64 = 200.0;

/// How images are resized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Processor {
    /// Scaled up or down to a longest edge, then cut into tiles or squeezed into one.
    Tiles {
        /// In pixels.
        longest_edge: u32,
        /// Pixels of a tile's side.
        tile: u32,
        /// Whether it is cut.
        split: bool,
    },
    /// Squeezed into a square.
    Square {
        /// In pixels.
        side: u32,
    },
    /// Rounded to whole tokens, and scaled only if its area is outside these bounds.
    Area {
        /// The least area.
        min_pixels: u64,
        /// The largest.
        max_pixels: u64,
    },
}

/// What becomes of one image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageLayout {
    /// For the node that encodes it.
    pub geometry: ImageGeometry,
    /// Its text in the prompt, with one image token for each tile.
    pub text: String,
    /// How many there are.
    pub tiles: usize,
}

impl Processor {
    /// With a request's `mm_processor_kwargs`. They cannot make an image larger than the model's own settings allow.
    ///
    /// # Errors
    /// Names the argument.
    pub fn with(self, arguments: &Map<String, Value>) -> Result<Self, String> {
        self.within(self, arguments)
    }

    /// As [`Self::with`], for settings that already differ from those of the `model`.
    ///
    /// # Errors
    /// Names the argument.
    pub fn within(mut self, model: Self, arguments: &Map<String, Value>) -> Result<Self, String> {
        let sizes = arguments.get("size").and_then(Value::as_object).into_iter().flatten();
        let others = arguments.iter().filter(|(name, value)| *name != "size" || !value.is_object());
        for (name, value) in sizes.chain(others).filter(|(_, value)| !value.is_null()) {
            let up_to = |max: u64| {
                let valid = value.as_u64().filter(|number| (1..=max).contains(number));
                valid.ok_or_else(|| format!("{name} must be an integer from 1 to {max}"))
            };
            match (&mut self, model, name.as_str()) {
                (Self::Tiles { split, .. }, _, "do_image_splitting") => {
                    *split = value.as_bool().ok_or("do_image_splitting must be true or false")?;
                }
                (Self::Tiles { longest_edge, .. }, Self::Tiles { longest_edge: max, .. }, "longest_edge") => {
                    *longest_edge = up_to(max.into())? as u32;
                }
                (Self::Area { min_pixels, .. }, Self::Area { max_pixels: max, .. }, "min_pixels" | "shortest_edge") => {
                    *min_pixels = up_to(max)?;
                }
                (Self::Area { max_pixels, .. }, Self::Area { max_pixels: max, .. }, "max_pixels" | "longest_edge") => {
                    *max_pixels = up_to(max)?;
                }
                (Self::Square { .. }, _, "do_pan_and_scan") if value == false => {}
                _ => return Err(format!("{name:.40} is not supported for this model")),
            }
        }
        Ok(self)
    }
}

impl Vision {
    /// The layout of an upright image of `[width, height]`, neither 0.
    ///
    /// # Errors
    /// Why the model takes no image of that shape.
    pub fn layout(&self, processor: Processor, size: [u32; 2]) -> Result<ImageLayout, String> {
        let TokenTexts { image, begin, end } = &self.texts;
        let (mut geometry, mut tiles) = (ImageGeometry::default(), 1);
        geometry.grid = [(self.tower.positions_side / self.tower.merge) as u32; 2];
        let text = match processor {
            Processor::Tiles { longest_edge, tile, split } => {
                let scaled = to_longest_edge(size, longest_edge);
                let whole = if split { to_whole_tiles(scaled, tile) } else { [tile; 2] };
                let mut text = String::new();
                if whole != [tile; 2] {
                    let [columns, rows] = whole.map(|side| side / tile);
                    for row in 1..=rows {
                        text.extend((1..=columns).map(|column| format!("{begin}<row_{row}_col_{column}>{image}")));
                        text.push('\n');
                    }
                    text.push('\n');
                    (geometry.tile_pixels, tiles) = (Some(tile), (rows * columns + 1) as usize);
                }
                geometry.resizes = vec![scaled, whole];
                format!("{text}{begin}<global-img>{image}{end}")
            }
            Processor::Square { side } => {
                geometry.resizes = vec![[side; 2]];
                format!("\n\n{begin}{image}{end}\n\n")
            }
            Processor::Area { min_pixels, max_pixels } => {
                let step = (self.tower.patch * self.tower.merge) as u32;
                let [columns, rows] = to_area(size, step, [min_pixels, max_pixels])?;
                (geometry.resizes, geometry.grid) = (vec![[columns * step, rows * step]], [rows, columns]);
                format!("{begin}{image}{end}")
            }
        };
        Ok(ImageLayout { geometry, text, tiles })
    }

    /// If an image of `size` is beyond the model's largest and is scaled down: the largest size of its shape that is not.
    #[must_use]
    pub fn downsized(&self, processor: Processor, size: [u32; 2]) -> Option<[u32; 2]> {
        let edge = match processor {
            Processor::Tiles { longest_edge, split: true, .. } => longest_edge.min(TILED_SIDE_MAX),
            Processor::Tiles { longest_edge, tile, .. } => longest_edge.min(tile),
            Processor::Square { side } => side,
            Processor::Area { max_pixels, .. } => {
                let step = (self.tower.patch * self.tower.merge) as u32;
                let [fitted, whole] = [max_pixels, u64::MAX].map(|max| to_area(size, step, [0, max]).ok());
                return fitted.filter(|_| fitted != whole).map(|steps| steps.map(|steps| steps * step));
            }
        };
        (size[0].max(size[1]) > edge).then(|| scaled(size, edge, |side| side))
    }
}

/// Sets the longer side, and makes the other of `shorter`, which gets it in proportion and rounded down.
fn scaled([width, height]: [u32; 2], longer: u32, shorter: impl Fn(u32) -> u32) -> [u32; 2] {
    let ratio = f64::from(width) / f64::from(height);
    match width >= height {
        true => [longer, shorter((f64::from(longer) / ratio) as u32).max(1)],
        false => [shorter((f64::from(longer) * ratio) as u32).max(1), longer],
    }
}

fn to_longest_edge(size: [u32; 2], edge: u32) -> [u32; 2] {
    let size = scaled(size, edge, |side| side.next_multiple_of(2));
    if edge > TILED_SIDE_MAX { scaled(size, TILED_SIDE_MAX, |side| side) } else { size }
}

fn to_whole_tiles(size: [u32; 2], tile: u32) -> [u32; 2] {
    scaled(size, size[0].max(size[1]).next_multiple_of(tile), |side| side.max(1).next_multiple_of(tile))
}

/// Width and height in steps.
fn to_area(size: [u32; 2], step: u32, bounds: [u64; 2]) -> Result<[u32; 2], String> {
    let (sides @ [width, height], step, [min, max]) = (size.map(f64::from), f64::from(step), bounds.map(|pixels| pixels as f64));
    if width.max(height) / width.min(height) > ASPECT_RATIO_MAX {
        return Err(format!("is {width}x{height}, and this model takes an aspect ratio of at most {ASPECT_RATIO_MAX}"));
    }
    let rounded = sides.map(|side| (side / step).round_ties_even());
    let steps = match rounded[0] * rounded[1] * step * step {
        area if area > max => sides.map(|side| (side / (height * width / max).sqrt() / step).floor()),
        area if area < min => sides.map(|side| (side * (min / (height * width)).sqrt() / step).ceil()),
        _ => rounded,
    };
    Ok(steps.map(|steps| (steps as u32).max(1)))
}
