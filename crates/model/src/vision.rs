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
use millrace_checkpoint::vision::Vision;
use millrace_core::engine::{ImageEmbeddings, ImageEncoder, ImageJob};
use millrace_core::message::FailKind;
use millrace_kernels::Isa;
use parking_lot::Mutex;
use tch::Device;

use self::libtorch::Loader;
use self::tower::Tower;
use crate::{Dtype, ModelError, Settings, tensors};

type Result<T, E = ModelError> = std::result::Result<T, E>;
type Failure = (FailKind, String);

/// A loaded tower, or why the model has none.
pub(crate) struct VisionEncoder {
    loaded: Result<Loaded, String>,
    /// The memory that it takes on its device, with one job's activations.
    pub(crate) bytes: u64,
}

struct Loaded {
    vision: Vision,
    /// Tensors are not `Sync`, so each job takes its own handles.
    tower: Mutex<Tower>,
    settings: Settings,
}

impl VisionEncoder {
    /// A tower that does not load leaves the model serving text.
    pub(crate) fn load(checkpoint: &Checkpoint, settings: Settings) -> Self {
        let vision = match checkpoint.vision() {
            Ok(Some(vision)) => vision,
            Ok(None) => return Self::absent("it has no vision encoder"),
            Err(reason) => return Self::failed(reason),
        };
        match load_tower(checkpoint, vision, settings) {
            Ok(tower) => {
                let bytes = tower.bytes(vision);
                tracing::info!(bytes, layers = vision.tower.layers, "vision encoder loaded");
                Self { loaded: Ok(Loaded { vision: vision.clone(), tower: Mutex::new(tower), settings }), bytes }
            }
            Err(error) => Self::failed(&error.to_string()),
        }
    }

    /// One that refuses every image.
    pub(crate) fn absent(reason: &str) -> Self {
        Self { loaded: Err(reason.into()), bytes: 0 }
    }

    fn failed(reason: &str) -> Self {
        tracing::warn!(reason, "the model's vision encoder is not usable; serving text only");
        Self::absent(reason)
    }

    pub(crate) fn into_encoder(self) -> ImageEncoder {
        Arc::new(move |job| {
            job.result = match &self.loaded {
                Ok(loaded) => loaded.encode(job).transpose(),
                Err(reason) => Some(Err((FailKind::BadTicket, format!("the node's model takes no images: {reason}")))),
            };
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
    fn encode(&self, job: &ImageJob) -> Result<Option<ImageEmbeddings>, Failure> {
        let unusable = |error| (FailKind::BadTicket, format!("an image {error}"));
        let tiles = self.vision.tiles(&job.file, &job.image.geometry).map_err(unusable)?;
        let (_no_grad, tower, kind) = (tch::no_grad_guard(), self.tower.lock().clone(), tensors::kind(self.settings.dtype));
        use_threads(self.settings.compute.threads);
        let mut all = ImageEmbeddings::new(tower.levels(), self.vision.tower.output as u32, kind.elt_size_in_bytes() as u8);
        let mut encode = || {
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
