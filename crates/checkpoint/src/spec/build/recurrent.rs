//! The weights of recurrent layers, Gated DeltaNet, KDA, Mamba-2 and gated convolutions, and how ranks divide their heads.

use super::{Module, linear, total_len};
use crate::DeltaNet;
use crate::extras::Mamba2;
use crate::spec::{GatedConv, GatedDeltaNet, Linear, Mixer, Norm, Part, Unit};

impl Module<'_> {
    /// The mixer and its output projection.
    pub(super) fn delta_net(&self) -> (Mixer, Linear) {
        let net = self.state_shape();
        let (channels, values, scalars) = (conv_channels(net), value_heads(net, net.value_dim), value_heads(net, 1));
        let by_head = |parts: &[&[Part]]| vec![Part { len: total_len(&parts.concat()) / net.key_heads, ..channels[0] }];
        let inputs = match self.extras.delta_inputs_by_head {
            true => vec![("qkvz", by_head(&[&channels, &values])), ("ba", by_head(&[&scalars, &scalars]))],
            false => vec![("qkv", channels.clone()), ("z", values.clone()), ("b", scalars.clone()), ("a", scalars.clone())],
        };
        let inputs: Vec<_> = inputs.iter().map(|(name, parts)| self.input(&format!("in_proj_{name}.weight"), parts)).collect();
        let mixer = GatedDeltaNet {
            shape: net.clone(),
            input: linear(inputs, false),
            input_by_head: self.extras.delta_inputs_by_head,
            conv: self.rows("conv1d.weight", &channels, &[1, net.conv_taps]),
            conv_bias: None,
            a_log: self.rows("A_log", &scalars, &[]),
            dt_bias: self.rows("dt_bias", &scalars, &[]),
            low_rank: None,
            decay_lower_bound: None,
            skip: None,
            norm: self.rms_norm("norm", net.value_dim, self.config.norm.eps),
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("out_proj.weight", &values)], false))
    }

    /// The mixer and its output projection. Both latents are as wide as a head.
    pub(super) fn kimi_delta_attention(&self) -> (Mixer, Linear) {
        let net = self.state_shape();
        let (values, scalars, rank) = (value_heads(net, net.value_dim), value_heads(net, 1), net.value_dim);
        let of_heads = [("q", &values), ("k", &values), ("v", &values), ("b", &scalars)];
        let of_heads = of_heads.map(|(name, parts)| self.input(&format!("{name}_proj.weight"), parts));
        let latents = ["g", "f"].map(|name| self.replicated(&format!("{name}_a_proj.weight"), &[rank, self.config.hidden_size]));
        let mixer = GatedDeltaNet {
            shape: net.clone(),
            input: linear([&of_heads[..], &latents].concat(), false),
            input_by_head: false,
            conv: self.rows("conv1d.weight", &conv_channels(net), &[1, net.conv_taps]),
            conv_bias: None,
            a_log: self.rows("A_log", &scalars, &[]),
            dt_bias: self.rows("dt_bias", &values, &[]),
            low_rank: Some(["g", "f"].map(|name| linear([self.rows(&format!("{name}_b_proj.weight"), &values, &[rank])], false))),
            decay_lower_bound: self.extras.decay_lower_bound,
            skip: None,
            norm: self.rms_norm("o_norm", net.value_dim, self.config.norm.eps),
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("o_proj.weight", &values)], false))
    }

    /// The mixer and its output projection. Released programs expect it as a [`Mixer::DeltaNet`] that has a `skip`.
    pub(super) fn mamba2(&self, mamba: Mamba2) -> (Mixer, Linear) {
        let net = self.state_shape();
        let (channels, values, scalars) = (conv_channels(net), value_heads(net, net.value_dim), value_heads(net, 1));
        let mixer = GatedDeltaNet {
            shape: net.clone(),
            input: linear([self.input("in_proj.weight", &[&values[..], &channels, &scalars].concat())], mamba.bias),
            input_by_head: false,
            conv: self.rows("conv1d.weight", &channels, &[1, net.conv_taps]),
            conv_bias: mamba.conv_bias.then(|| self.rows("conv1d.bias", &channels, &[])),
            a_log: self.rows("A_log", &scalars, &[]),
            dt_bias: self.rows("dt_bias", &scalars, &[]),
            low_rank: None,
            decay_lower_bound: None,
            skip: Some(self.rows("D", &scalars, &[])),
            norm: Norm { weight: self.rows("norm.weight", &values, &[]), bias: None, eps: self.config.norm.eps },
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("out_proj.weight", &values)], mamba.bias))
    }

    /// The mixer and its output projection.
    pub(super) fn short_conv(&self) -> (Mixer, Linear) {
        let shape = self.extras.short_conv.as_ref().expect("the model has gated convolutions");
        let channels = single_channels(self.config.hidden_size);
        let mixer = GatedConv {
            input: linear([self.input("in_proj.weight", &[channels; 3])], shape.bias),
            conv: self.rows("conv.weight", &[channels], &[1, shape.taps]),
            conv_bias: shape.bias.then(|| self.rows("conv.bias", &[channels], &[])),
        };
        (Mixer::ShortConv(Box::new(mixer)), linear([self.output("out_proj.weight", &[channels])], shape.bias))
    }

    pub(super) fn state_shape(&self) -> &DeltaNet {
        self.extras.delta_net.as_ref().expect("the model has recurrent layers")
    }
}

/// Those of a gated convolution, which depend on no other.
pub(in crate::spec) fn single_channels(count: usize) -> Part {
    Part { unit: Unit::DeltaHead, count, len: 1 }
}

/// Queries, keys and values, as the convolution has them.
pub(in crate::spec) fn conv_channels(net: &DeltaNet) -> Vec<Part> {
    let keys = Part { unit: Unit::DeltaHead, count: net.key_heads, len: net.key_dim };
    let (keys, values) = (vec![keys; 2], value_heads(net, net.value_dim));
    if net.mamba.is_some() { [values, keys] } else { [keys, values] }.concat()
}

/// `len` elements for each value head, grouped by the key head that it reads.
pub(in crate::spec) fn value_heads(net: &DeltaNet, len: usize) -> Vec<Part> {
    let (per_key_head, part) = (net.value_heads / net.key_heads, Part { unit: Unit::DeltaHead, count: net.key_heads, len });
    if net.tiled { vec![part; per_key_head] } else { vec![Part { len: per_key_head * len, ..part }] }
}
