//! The one exchange between the ranks of a pipeline stage that a forward pass needs.

use tch::Tensor;

use crate::ModelError;

/// The ranks that share a stage's layers. They all make the same calls in the same order, and get the same bits.
pub(crate) trait Collective: Send {
    /// Replaces a contiguous tensor on the rank's device with its sum over all ranks.
    fn all_reduce(&self, tensor: &Tensor) -> Result<(), ModelError>;

    /// The same in host memory.
    fn all_reduce_f32(&self, values: &mut [f32]) -> Result<(), ModelError> {
        let tensor = Tensor::f_from_slice(values)?;
        self.all_reduce(&tensor)?;
        Ok(tensor.f_copy_data(values, values.len())?)
    }
}
