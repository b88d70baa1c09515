//! The operations that sparse layers are made of. They know caches and tensors, and no kind of layer.
//!
//! Each is a method of [`Scope`]. It launches the backend's kernel if there is one, and else runs LibTorch's operators on pieces of the
//! pass whose memory is bounded.

mod attend;
mod choose;
mod finish;
mod pool;

pub(crate) use self::attend::{Recent, Seen};
pub(super) use self::choose::scored_numbers;
pub(crate) use self::finish::{Finish, HeadNorm};
pub(crate) use self::pool::Pooling;
use super::Scope;
use crate::backend::TensorOps;
use crate::cuda::LayerKernels;

impl<B: TensorOps> Scope<'_, B> {
    fn kernels(&self) -> Option<LayerKernels<'_>> {
        self.backend.sparse_kernels().map(|kernels| kernels.of_layer(self.layer, self.sequences))
    }
}
