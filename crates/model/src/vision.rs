//! The vision encoder: from an image file to the embeddings of its tokens.
//!
//! It follows the tower's spec, and knows no weight's name. LibTorch computes it on every device, but in bf16 a CPU runs the operations
//! of its transformer layers in our own kernels. It runs on the engine's device in threads beside the engine's. Rank 0 has all of it.

mod cpu;
mod layers;
mod libtorch;
#[cfg(test)]
mod tests;
mod tower;

use std::cell::Cell;
use std::sync::Arc;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{ImageError, ImageHeader, Vision};
use millrace_host::{Budget, Limit, Shortage};
use millrace_simd::isa::Isa;
use millrace_types::engine::{ImageEmbeddings, ImageEncoder, ImageJob};
use millrace_types::message::FailKind;
use parking_lot::Mutex;
use tch::Device;

use self::libtorch::Loader;
use self::tower::Tower;
use crate::{ModelError, Settings, tensors};
use millrace_types::layout::Dtype;

type Result<T, E = ModelError> = std::result::Result<T, E>;
type Failure = (FailKind, String);

/// A loaded tower, or why the model has none.
pub(crate) struct VisionEncoder {
    loaded: Result<Loaded, String>,
    /// The memory that it takes on a CPU, with one job's activations. For a GPU, see [`millrace_checkpoint::gpu::TowerNeeds`].
    pub(crate) bytes: u64,
    /// The activations' part of that.
    pub(crate) activation_bytes: u64,
    /// The most host memory that jobs may take, beside the process's limits.
    spare: Option<Limit>,
}

struct Loaded {
    vision: Vision,
    /// Tensors are not `Sync`, so each job takes its own handles.
    tower: Mutex<Tower>,
    settings: Settings,
    /// `None` for the model's own limit.
    pixels_max: Option<u64>,
    /// A GPU has memory for one image at a time.
    gpu_turn: Mutex<()>,
}

impl VisionEncoder {
    /// A tower that does not load leaves the model serving text.
    pub(crate) fn load(checkpoint: &Checkpoint, settings: Settings, pixels_max: Option<u64>) -> Self {
        let vision = match checkpoint.vision() {
            Ok(Some(vision)) => vision,
            Ok(None) => return Self::absent("it has no vision encoder"),
            Err(reason) => return Self::failed(reason),
        };
        match load_tower(checkpoint, vision, settings) {
            Ok(tower) => {
                let activation_bytes = tower.activation_bytes(vision);
                let bytes = tower.weight_bytes(vision) + activation_bytes;
                tracing::info!(bytes, layers = vision.tower.layers, "vision encoder loaded");
                Self {
                    loaded: Ok(Loaded {
                        vision: vision.clone(),
                        tower: Mutex::new(tower),
                        settings,
                        pixels_max,
                        gpu_turn: Mutex::new(()),
                    }),
                    bytes,
                    activation_bytes,
                    spare: None,
                }
            }
            Err(error) => Self::failed(&error.to_string()),
        }
    }

    pub(crate) const fn is_loaded(&self) -> bool {
        self.loaded.is_ok()
    }

    /// One that refuses every image.
    pub(crate) fn absent(reason: &str) -> Self {
        Self { loaded: Err(reason.into()), bytes: 0, activation_bytes: 0, spare: None }
    }

    /// Keeps its jobs within `spare`.
    pub(crate) fn within(self, spare: Limit) -> Self {
        Self { spare: Some(spare), ..self }
    }

    fn failed(reason: &str) -> Self {
        tracing::warn!(reason, "the model's vision encoder is not usable; serving text only");
        Self::absent(reason)
    }

    pub(crate) fn into_encoder(self) -> ImageEncoder {
        let memory = Budget::new(self.spare);
        Arc::new(move |job| {
            job.result = match &self.loaded {
                Ok(loaded) => loaded.encode(job, &memory).transpose(),
                Err(reason) => Some(Err((FailKind::BadTicket, format!("the node's model takes no images: {reason}")))),
            };
            job.free_bytes = memory.capacity_bytes();
        })
    }
}

fn load_tower(checkpoint: &Checkpoint, vision: &Vision, settings: Settings) -> Result<Tower> {
    let _no_grad = tch::no_grad_guard();
    let has_kernels = settings.device == Device::Cpu && settings.dtype == Dtype::Bf16 && Isa::best() != Isa::Portable;
    let loader = Loader { checkpoint, dtype: compute_dtype(settings), device: settings.device };
    Tower::load(&loader, &checkpoint.tower_spec(vision)?, has_kernels.then_some(settings.compute.threads.max(1)))
}

/// LibTorch emulates bf16 on older CPUs, many times slower than f32.
fn compute_dtype(settings: Settings) -> Dtype {
    let is_emulated = settings.device == Device::Cpu && crate::cpu::libtorch_lacks_bf16(Isa::best());
    if is_emulated { Dtype::F32 } else { settings.dtype }
}

impl Loaded {
    /// `None` if the job is not wanted any more.
    fn encode(&self, job: &ImageJob, memory: &Budget) -> Result<Option<ImageEmbeddings>, Failure> {
        let (_no_grad, tower, kind) = (tch::no_grad_guard(), self.tower.lock().clone(), tensors::kind(self.settings.dtype));
        let mut all = ImageEmbeddings::new(tower.levels(), self.vision.tower.output as u32, kind.elt_size_in_bytes() as u8);
        let header = read_header(&job.file, memory)?;
        let (geometry, tile_count) = (&job.image.geometry, job.image.spans.len() as u64);
        let (tokens, side) = (geometry.tile_tokens(), (self.vision.tower.patch * self.vision.tower.merge) as u64);
        if let Some(pixels_max) = self.pixels_max.filter(|pixels_max| u64::from(tokens) > (pixels_max / (side * side)).max(1)) {
            return Err(too_many_pixels(u64::from(tokens) * side * side, pixels_max));
        }
        let [tile_bytes, output_bytes] = [4 * side * side, all.token_bytes() as u64].map(|bytes| bytes * u64::from(tokens));
        // A tile's output exists for each level, stacked, and converted.
        let tower_bytes =
            tile_count * (tile_bytes + output_bytes) + 3 * output_bytes + tower.host_bytes(&self.vision.tower, tokens);
        let bytes = header.tiles_bytes(geometry).max(tower_bytes);
        let [width, height] = header.size;
        let mut reserved =
            memory.reserve(bytes..=bytes).map_err(|shortage| no_memory(&format!(" of {width}x{height}"), shortage))?;
        if job.wanted.strong_count() == 0 {
            return Ok(None);
        }
        let tiles = self.vision.tiles(&job.file, geometry).map_err(unusable)?;
        reserved.shrink_to(tower_bytes);
        use_threads(self.settings.compute.threads);
        all.bytes.reserve_exact((tile_count * output_bytes) as usize);
        let mut encode = || {
            let _turn = self.settings.device.is_cuda().then(|| self.gpu_turn.lock());
            for tile in &tiles {
                let Some(tokens) = tower.encode(&self.vision, tile, &|| job.wanted.strong_count() > 0)? else { return Ok(false) };
                let (tokens, filled) = (tokens.f_to_kind(kind)?.f_to_device(Device::Cpu)?.f_contiguous()?, all.bytes.len());
                all.bytes.resize(filled + tokens.numel() * kind.elt_size_in_bytes(), 0);
                tokens.f_copy_data_u8(&mut all.bytes[filled..], tokens.numel())?;
            }
            Ok::<_, ModelError>(true)
        };
        let is_whole = encode().map_err(|error| (FailKind::Engine, format!("vision encoder: {error}")))?;
        Ok(is_whole.then_some(all))
    }
}

fn read_header(file: &[u8], memory: &Budget) -> Result<ImageHeader, Failure> {
    let bytes = ImageHeader::read_bytes(file.len());
    let _reserved = memory.reserve(bytes..=bytes).map_err(|shortage| no_memory("", shortage))?;
    ImageHeader::read(file).map_err(unusable)
}

/// A job waits for other jobs, so a shortage means that this node is too small.
fn no_memory(size: &str, shortage: Shortage) -> Failure {
    (FailKind::ImageMemory, format!("the node cannot encode an image{size}: {shortage}"))
}

fn too_many_pixels(pixels: u64, pixels_max: u64) -> Failure {
    let cure = "lower max_pixels in mm_processor_kwargs, or raise the nodes' --max-image-pixels";
    (
        FailKind::ImageMemory,
        format!("the node cannot encode an image of {pixels} pixels, because it takes at most {pixels_max}; {cure}"),
    )
}

fn unusable(error: ImageError) -> Failure {
    match error {
        ImageError::Memory => (FailKind::ImageMemory, format!("the node cannot encode an image: it {error}")),
        _ => (FailKind::BadTicket, format!("an image {error}")),
    }
}

/// Gives LibTorch `threads` in this thread. The CPU backend may have set the process's default to 1, which must stay.
fn use_threads(threads: usize) {
    thread_local!(static IS_SET: Cell<bool> = const { Cell::new(false) });
    static CHANGING: Mutex<()> = Mutex::new(());
    if !IS_SET.replace(true) {
        let _alone = CHANGING.lock();
        let default = tch::get_num_threads();
        tch::set_num_threads(i32::try_from(threads.max(1)).unwrap_or(i32::MAX));
        std::thread::scope(|scope| drop(scope.spawn(|| tch::set_num_threads(default))));
    }
}
