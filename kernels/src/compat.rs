//! Released functions that wrap more general ones.
#![allow(deprecated)]

use crate::cuda::{Gpu, GpuError, Scores, Singles};

impl Gpu {
    /// [`Self::attend_with`] without sinks or a soft cap.
    ///
    /// # Errors
    /// As [`Self::attend_with`].
    pub fn attend(&self, layer: usize, singles: &Singles) -> Result<(), GpuError> {
        self.attend_with(layer, singles, Scores::default())
    }
}
