//! Launches DeepSeek-V4's router, which takes LibTorch up to 17 launches.

#![allow(unsafe_code)]

use cudarc::driver::PushKernelArg;

use super::{Ops, WARP, config};
use crate::cuda::gpu::{GpuError, OnDevice, doing};

/// See `route.cu`.
#[derive(Clone, Copy, Debug)]
pub struct SoftplusRouter {
    /// `[tokens, experts]`.
    pub logits: OnDevice<f32>,
    /// Rows of `logits`.
    pub tokens: usize,
    /// Of the layer.
    pub experts: usize,
    /// Experts of a token.
    pub chosen: usize,
    /// `[experts]`.
    pub bias: Option<OnDevice<f32>>,
    /// The experts of each token id, `[vocabulary, chosen]`, and the ids of the tokens.
    pub table: Option<(OnDevice<f32>, OnDevice<i64>)>,
    /// If a token's weights are divided by their sum, this is added to it.
    pub sum_eps: Option<f32>,
    /// Of all weights.
    pub scale: f32,
    /// `[tokens, chosen]`.
    pub taken: OnDevice<i64>,
    /// `[tokens, chosen]`.
    pub weights: OnDevice<f32>,
}

impl Ops {
    /// Chooses and weighs each token's experts.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn route_softplus(&self, call: &SoftplusRouter) -> Result<(), GpuError> {
        let SoftplusRouter { tokens, experts, chosen, scale, .. } = *call;
        if experts < chosen {
            return Err(GpuError::Shape { what: "experts", got: experts, expected: chosen });
        }
        let logits = call.logits.at_least("logits of a router", tokens * experts)?;
        let bias = call.bias.map_or(Ok(0), |bias| bias.at_least("biases of experts", experts))?;
        let (table, ids) = match call.table {
            Some((table, ids)) => (table.at_least("experts of token ids", chosen)?, ids.at_least("token ids", tokens)?),
            None => (0, 0),
        };
        let taken = call.taken.at_least("numbers for experts", tokens * chosen)?;
        let weights = call.weights.at_least("numbers for weights of experts", tokens * chosen)?;
        let [experts, chosen] = [experts, chosen].map(|count| count as u32);
        let sum_eps = call.sum_eps.unwrap_or(-1.0);
        let mut launch = self.stream.launch_builder(&self.route_softplus);
        launch.arg(&logits).arg(&experts).arg(&chosen).arg(&bias).arg(&table).arg(&ids).arg(&sum_eps).arg(&scale);
        launch.arg(&taken).arg(&weights);
        // SAFETY: the arguments are those of `route_softplus` in route.cu; the lengths are checked, and the engine has checked the ids.
        doing("route_softplus", unsafe { launch.launch(config(tokens, WARP)) }).map(drop)
    }
}
