//! What follows a projection: a norm, RoPE and a scale on each head. A kernel does all three, and can cache the result too.

use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::rope::Rotation;
use crate::backend::weights::Norm;
use crate::backend::{Backend, TensorOps};
use crate::cuda::{FinishSteps, NormTensors, Target};
use crate::sparse::Scope;
use crate::sparse::sequences::Cache;
use crate::tensors::unweighted_norm;

/// The steps, in their order.
pub(crate) struct Finish<'a, B: Backend> {
    pub(crate) norm: Option<HeadNorm<'a, B>>,
    /// It is left out in a layer without RoPE.
    pub(crate) rotation: Option<Rotation>,
    /// Whether that rotates back.
    pub(crate) is_reversed: bool,
    pub(crate) scale: f64,
}

pub(crate) enum HeadNorm<'a, B: Backend> {
    /// Of so many leading elements.
    Weighted(&'a Norm<B>, i64),
    /// An RMS norm with this epsilon.
    Unweighted(f64),
}

impl<'a, B: Backend> Finish<'a, B> {
    pub(crate) fn new(norm: Option<HeadNorm<'a, B>>, rotation: Option<Rotation>) -> Self {
        Self { norm, rotation, is_reversed: false, scale: 1.0 }
    }
}

impl<B: TensorOps> Scope<'_, B> {
    /// `heads` and the result are `[tokens, heads, dim]`, each in f32 or the engine's dtype. It may change `heads`.
    pub(in crate::sparse) fn finished(&self, heads: &Tensor, finish: &Finish<'_, B>) -> Result<Tensor, ModelError> {
        if let Some(kernels) = self.kernels() {
            let out = kernels.empty_activations(&heads.size())?;
            kernels.finish(heads, &self.steps(finish, heads), Target::Tensor(&out))?;
            return Ok(out);
        }
        let mut heads = heads.f_to_kind(Kind::Float)?;
        match finish.norm {
            Some(HeadNorm::Weighted(norm, dim)) if dim == heads.size()[2] => heads = B::norm(norm, &heads)?,
            Some(HeadNorm::Weighted(norm, dim)) => {
                let mut leading = heads.f_narrow(2, 0, dim)?;
                leading.f_copy_(&B::norm(norm, &leading)?)?;
            }
            Some(HeadNorm::Unweighted(eps)) => heads = unweighted_norm(&heads, eps)?,
            None => {}
        }
        match self.rope.zip(finish.rotation) {
            Some(((_, angles), rotation)) if finish.is_reversed => angles.reversed()?.rotate(&heads, rotation)?,
            Some(((_, angles), rotation)) => angles.rotate(&heads, rotation)?,
            None => {}
        }
        Ok(if finish.scale == 1.0 { heads } else { heads.f_mul_scalar_(finish.scale)? })
    }

    /// Caches what [`Self::finished`] gives of `vectors`, `[tokens, dim]`, in a cache with an entry for each token.
    pub(in crate::sparse) fn write_finished(
        &mut self,
        cache: usize,
        vectors: &Tensor,
        finish: &Finish<'_, B>,
    ) -> Result<(), ModelError> {
        let (cache, vectors) = (Cache { index: cache, ratio: 1 }, vectors.f_unsqueeze(1)?);
        if let Some(kernels) = self.kernels() {
            return kernels.finish(&vectors, &self.steps(finish, &vectors), Target::Cache(cache));
        }
        let (tokens, finished) = (self.sequences.all_tokens()?, self.finished(&vectors, finish)?);
        self.write(cache, (&tokens, false), &finished)
    }

    /// Caches a vector for each token of the pass as it is.
    pub(in crate::sparse) fn write_all(&mut self, cache: usize, vectors: &Tensor) -> Result<(), ModelError> {
        self.write_finished(cache, &vectors.f_flatten(1, -1)?, &Finish::new(None, None))
    }

    /// As the kernel takes them.
    pub(super) fn steps<'a>(&'a self, finish: &'a Finish<'_, B>, heads: &Tensor) -> FinishSteps<'a> {
        let norm = finish.norm.as_ref().map(|norm| match *norm {
            HeadNorm::Weighted(norm, dim) => {
                NormTensors { weight: B::tensor(&norm.weight), bias: norm.bias.as_ref().and_then(B::tensor), eps: norm.eps, dim }
            }
            HeadNorm::Unweighted(eps) => NormTensors { weight: None, bias: None, eps, dim: heads.size()[2] },
        });
        let rope = self.rope.map(|(rope, _)| rope).zip(finish.rotation);
        FinishSteps { norm, rope, shift: 0, is_reversed: finish.is_reversed, scale: finish.scale }
    }
}
