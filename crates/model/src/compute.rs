//! How an engine computes its linear layers: on which threads, with which rounding, and from how many rows on LibTorch multiplies.
//!
//! The own kernels read weights once, in the form they have in the file, and win where memory is the limit. LibTorch needs a copy of its own
//! in the engine's type; where a measurement at the start says that it wins for many rows, that copy is made, and the log says so.

use millrace_options::{Switch, Weights};
use millrace_types::layout::KvDtype;

use crate::ModelError;
use millrace_types::layout::Dtype;

/// What an engine may choose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compute {
    /// Threads of the own kernels and of LibTorch; 0 is 1.
    pub threads: usize,
    /// When LibTorch multiplies.
    pub switch: Switch,
    /// A row's bits do not depend on its neighbours, on the number of rows, or on how its prompt was cut into chunks: own kernels only, one form of
    /// activations, attention token by token.
    pub batch_invariant: bool,
    /// What the weights are kept as; with activations in f32 only as in the file.
    pub weights: Weights,
    /// What keys and values are cached as; as the activations are where absent.
    pub kv_dtype: Option<KvDtype>,
}

impl Compute {
    /// What keys and values are cached as, with activations of `dtype`.
    #[must_use]
    pub(crate) fn cached_as(&self, dtype: Dtype) -> KvDtype {
        self.kv_dtype.unwrap_or(dtype.into())
    }

    /// Refuses weights that do not go with activations of `dtype`.
    pub(crate) fn check(&self, dtype: Dtype) -> Result<(), ModelError> {
        if dtype == Dtype::F32 && self.weights != Weights::Kept { Err(ModelError::ExactWeights) } else { Ok(()) }
    }

    /// The same on every machine and in every run: for tests.
    #[must_use]
    pub fn fixed(threads: usize) -> Self {
        Self { threads, switch: Switch::Above(32), ..Self::default() }
    }
}
