//! Predicts how long an engine step takes on a GPU, from the model's shape, the device and the parallel size.
//!
//! The mock engine sleeps for these times and the simulator advances its clock by them. `docs/sizing.md` has the formula and its
//! measured error. The bundled devices describe vLLM and TensorRT-LLM, and say nothing about the speed of Millrace's CUDA backend.

mod device;
mod fit;
mod mock;
mod model;
mod presets;
mod step;

pub use device::{Coefficients, Datasheet, Device};
pub use fit::{Errors, Part, Sample, errors, fit};
pub use mock::MockTiming;
pub use model::{Model, Precision};
pub use step::{DraftHead, Shape, Work};

/// A model, device or option that cannot be used. The text names the cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TimingError(String);
