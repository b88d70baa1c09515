//! What a backend gives the shared decoder: its own types for weights, and how it loads them.

pub(crate) mod recurrent;
pub(crate) mod weights;

use millrace_checkpoint::spec;

use self::weights::{Bytes, GatedMlp, Norm};
use crate::ModelError;

/// Computes the operations of a forward pass. It knows no weight names, and not in which order a layer uses its weights.
pub(crate) trait Backend: Send + Sized {
    /// A matmul's weights and bias, in whatever format the backend multiplies.
    type Linear: Bytes + Send;
    /// A small tensor in f32.
    type Floats: Send;
    /// A matrix that is multiplied in f32 whatever the engine's dtype, because rounding would select other experts.
    type Router: Bytes + Send;
    /// The RMS norms of query heads and of key heads.
    type QkNorms: Send;
    /// MLA's up projection, split by head for weight absorption.
    type Absorbed: Bytes + Send;
    /// All routed experts of a layer.
    type Experts: Bytes + Send;
}

/// Converts single weights of the spec to a backend's types.
pub(crate) trait Loader<B: Backend>: Sync {
    fn linear(&self, linear: &spec::Linear) -> Result<B::Linear, ModelError>;

    fn floats(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// The scale of a norm, which a loader of random weights sets to one.
    fn norm_scale(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError> {
        self.floats(weight)
    }

    fn router(&self, weight: &spec::Weight) -> Result<B::Router, ModelError>;

    fn qk_norms(&self, norms: [Norm<B>; 2]) -> Result<B::QkNorms, ModelError>;

    /// Reads [`spec::Mla::kv_up`].
    fn absorbed(&self, mla: &spec::Mla) -> Result<B::Absorbed, ModelError>;

    /// The taps of a depthwise convolution, `[channels, 1, taps]`, in the layout that the backend reads.
    fn conv(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// The decay rates of a Gated DeltaNet layer, from their logarithms.
    fn decay_rates(&self, a_log: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// Calls `expert` once for each index below `count`, in any order and on any thread.
    fn experts(
        &self,
        count: usize,
        expert: impl Fn(usize) -> Result<GatedMlp<B>, ModelError> + Sync,
    ) -> Result<B::Experts, ModelError>;
}
