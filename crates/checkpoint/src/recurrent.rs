//! The sizes of recurrent layers, which stand in for attention and keep a state in place of KV.

use std::path::Path;

use crate::parts::count;
use crate::{CheckpointError, HEAD_DIM_MAX, HEADS_MAX};

/// Most taps of a recurrent layer's convolution (published models have 4).
pub(crate) const CONV_TAPS_MAX: usize = 64;

/// A Gated DeltaNet layer (arXiv 2412.06464).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaNet {
    /// Its heads and its convolution.
    pub shape: StateShape,
    /// The output is multiplied by the sigmoid of its gate, and not by the SiLU.
    pub sigmoid_gate: bool,
    /// The layer is Kimi Delta Attention (arXiv 2510.26692): each row of a head's state has a decay of its own.
    pub kimi: bool,
}

/// A Mamba-2 layer (arXiv 2405.21060).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mamba2 {
    /// Groups of heads that share B and C; divides `heads`.
    pub groups: usize,
    /// Heads.
    pub heads: usize,
    /// Elements of B and of C.
    pub state_size: usize,
    /// Elements of a head.
    pub head_dim: usize,
    /// Taps of the convolution.
    pub conv_taps: usize,
    /// Both projections have biases.
    pub bias: bool,
    /// The convolution has a bias.
    pub conv_bias: bool,
}

/// LFM2's recurrent layer (arXiv 2511.23404): `C * conv(B * x)`, where `B`, `C` and `x` are projections of the hidden state of its
/// width. The state is the convolution's last inputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShortConv {
    /// Taps of the convolution.
    pub taps: usize,
    /// The convolution and both projections have biases.
    pub bias: bool,
}

/// What Gated DeltaNet and Mamba-2 both keep: the last inputs of a short causal convolution, and a matrix for each value head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateShape {
    /// Query and key heads; divides `value_heads`.
    pub key_heads: usize,
    /// Value heads.
    pub value_heads: usize,
    /// Elements of a query or key head.
    pub key_dim: usize,
    /// Elements of a value head.
    pub value_dim: usize,
    /// Taps of the convolution.
    pub conv_taps: usize,
    /// Value head `h` reads key head `h % key_heads`, as in GGUF files. Otherwise neighbouring value heads share a key head.
    pub tiled: bool,
}

impl DeltaNet {
    /// Refuses zero, absurd and contradicting numbers by the name of their field.
    pub(crate) fn validate(&self, file: &Path) -> Result<(), CheckpointError> {
        let fields = [
            "linear_num_key_heads",
            "linear_num_value_heads",
            "linear_key_head_dim",
            "linear_value_head_dim",
            "linear_conv_kernel_dim",
        ];
        self.shape.validate(file, fields)
    }
}

impl Mamba2 {
    /// Its C, B and x are the query, the key and the value.
    pub(crate) fn state_shape(&self) -> StateShape {
        StateShape {
            key_heads: self.groups,
            value_heads: self.heads,
            key_dim: self.state_size,
            value_dim: self.head_dim,
            conv_taps: self.conv_taps,
            tiled: false,
        }
    }

    /// Refuses zero, absurd and contradicting numbers by the name of their field.
    pub(crate) fn validate(&self, file: &Path) -> Result<(), CheckpointError> {
        self.state_shape().validate(file, ["n_groups", "mamba_num_heads", "ssm_state_size", "mamba_head_dim", "conv_kernel"])
    }
}

impl StateShape {
    /// Channels of the convolution: queries, keys and values of all heads, in this order, which Mamba-2 reverses.
    pub fn channels(&self) -> usize {
        2 * self.key_heads * self.key_dim + self.value_heads * self.value_dim
    }

    /// Lengths of the three parts of a layer's state, which is f32 whatever the KV dtype: the matrices
    /// `[value_heads, key_dim, value_dim]`, the convolution's last inputs `[conv_taps - 1, channels]`, and the count of tokens seen.
    pub fn state_lens(&self) -> [usize; 3] {
        [self.value_heads * self.key_dim * self.value_dim, (self.conv_taps - 1) * self.channels(), 1]
    }

    /// Bytes of one layer's state.
    pub fn state_bytes(&self) -> usize {
        self.state_lens().iter().sum::<usize>() * size_of::<f32>()
    }

    /// `fields` are a config's names for the five sizes, in their order.
    fn validate(&self, file: &Path, fields: [&str; 5]) -> Result<(), CheckpointError> {
        let [key_heads, value_heads, key_dim, value_dim, conv_taps] = fields;
        count(file, key_heads, self.key_heads, HEADS_MAX)?;
        count(file, value_heads, self.value_heads, HEADS_MAX)?;
        count(file, key_dim, self.key_dim, HEAD_DIM_MAX)?;
        count(file, value_dim, self.value_dim, HEAD_DIM_MAX)?;
        count(file, conv_taps, self.conv_taps, CONV_TAPS_MAX)?;
        if !self.value_heads.is_multiple_of(self.key_heads) {
            let reason = format!("{} does not divide {value_heads} {}", self.key_heads, self.value_heads);
            return Err(CheckpointError::malformed(file, key_heads, reason));
        }
        Ok(())
    }
}
