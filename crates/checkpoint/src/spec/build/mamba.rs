//! The weights of a Mamba-2 layer.

use super::{Module, conv_channels, linear, value_heads};
use crate::spec::{GatedDeltaNet, Linear, Mixer, Norm};
use crate::{DeltaNet, Mamba};

impl Module<'_> {
    /// The mixer and its output projection.
    pub(super) fn mamba(&self, net: &DeltaNet, mamba: Mamba) -> (Mixer, Linear) {
        let (channels, values, scalars) = (conv_channels(net), value_heads(net, net.value_dim), value_heads(net, 1));
        let mixer = GatedDeltaNet {
            shape: net.clone(),
            input: linear([self.input("in_proj.weight", &[&values[..], &channels, &scalars].concat())], mamba.bias),
            input_by_head: false,
            conv: self.rows("conv1d.weight", &channels, &[1, net.conv_taps]),
            conv_bias: mamba.conv_bias.then(|| self.rows("conv1d.bias", &channels, &[])),
            a_log: self.rows("A_log", &scalars, &[]),
            dt_bias: self.rows("dt_bias", &scalars, &[]),
            skip: Some(self.rows("D", &scalars, &[])),
            norm: Norm { weight: self.rows("norm.weight", &values, &[]), bias: None, eps: self.config.norm.eps },
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("out_proj.weight", &values)], mamba.bias))
    }
}
