//! What a pass takes from the pipeline stage before it, and gives to the next.

use tch::Tensor;

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::split_layer_inputs;
use crate::cuda::residual::Residual;

impl Cuda {
    /// `input` is contiguous, and may be changed in place.
    pub(super) fn begin_stage(&self, pass: &mut Pass<'_>, mut input: Tensor) -> Result<(), ModelError> {
        if self.layer_inputs_width > 0 {
            let [hidden, layer_inputs] = split_layer_inputs(&input, self.layer_inputs_width)?;
            (input, pass.layer_inputs) = (hidden, Some(layer_inputs));
        }
        pass.hidden = Residual::new(input);
        Ok(())
    }

    /// See [`crate::backend::Backend::hidden`].
    pub(super) fn end_stage(&self, pass: &mut Pass<'_>) -> Result<Tensor, ModelError> {
        let hidden = pass.hidden.states()?;
        match pass.layer_inputs.as_ref().filter(|_| !self.is_last_stage) {
            Some(layer_inputs) => Ok(Tensor::f_cat(&[&*hidden, layer_inputs], 1)?),
            None => Ok(hidden.shallow_clone()),
        }
    }
}
