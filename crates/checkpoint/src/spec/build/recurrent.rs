//! The weights of recurrent layers, Gated DeltaNet, KDA, Mamba-2 and gated convolutions, and how ranks divide their heads.

use super::{Module, linear, total_len};
use crate::spec::{self, GatedConv, GatedDeltaNet, Linear, Mixer, Norm, Part, Recurrence, Unit};
use crate::{DeltaNet, Mamba2, ShortConv, StateShape};

impl Module<'_> {
    /// The mixer and its output projection.
    pub(super) fn delta_net(&self, net: DeltaNet) -> (Mixer, Linear) {
        let shape = &net.shape;
        let channels = delta_channels(shape);
        let values = value_heads(shape, shape.value_dim);
        let scalars = value_heads(shape, 1);

        let by_head = |parts: &[&[Part]]| vec![Part { len: total_len(&parts.concat()) / shape.key_heads, ..channels[0] }];
        let inputs = match self.config.delta_inputs_by_head {
            true => vec![("qkvz", by_head(&[&channels, &values])), ("ba", by_head(&[&scalars, &scalars]))],
            false => vec![("qkv", channels.clone()), ("z", values.clone()), ("b", scalars.clone()), ("a", scalars.clone())],
        };
        let inputs: Vec<_> = inputs.iter().map(|(name, parts)| self.input(&format!("in_proj_{name}.weight"), parts)).collect();

        let norm = self.rms_norm("norm", shape.value_dim, self.config.norm.eps);
        let mixer = GatedDeltaNet {
            input: linear(inputs, false),
            input_by_head: self.config.delta_inputs_by_head,
            low_rank: None,
            decay_lower_bound: None,
            sigmoid_gate: net.sigmoid_gate,
            recurrence: self.recurrence(shape, &channels, norm),
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("out_proj.weight", &values)], false))
    }

    /// The mixer and its output projection. Both latents are as wide as a head.
    pub(super) fn kimi_delta_attention(&self, net: DeltaNet) -> (Mixer, Linear) {
        let shape = &net.shape;
        let values = value_heads(shape, shape.value_dim);
        let scalars = value_heads(shape, 1);
        let rank = shape.value_dim;

        let of_heads = [("q", &values), ("k", &values), ("v", &values), ("b", &scalars)];
        let of_heads = of_heads.map(|(name, parts)| self.input(&format!("{name}_proj.weight"), parts));
        let latents = ["g", "f"].map(|name| self.replicated(&format!("{name}_a_proj.weight"), &[rank, self.config.hidden_size]));

        let norm = self.rms_norm("o_norm", shape.value_dim, self.config.norm.eps);
        let dt_bias = self.rows("dt_bias", &values, &[]);
        let mixer = GatedDeltaNet {
            input: linear([&of_heads[..], &latents].concat(), false),
            input_by_head: false,
            low_rank: Some(["g", "f"].map(|name| linear([self.rows(&format!("{name}_b_proj.weight"), &values, &[rank])], false))),
            decay_lower_bound: self.config.decay_lower_bound,
            sigmoid_gate: net.sigmoid_gate,
            recurrence: Recurrence { dt_bias, ..self.recurrence(shape, &delta_channels(shape), norm) },
        };
        (Mixer::DeltaNet(Box::new(mixer)), linear([self.output("o_proj.weight", &values)], false))
    }

    /// The mixer and its output projection.
    pub(super) fn mamba2(&self, mamba: Mamba2) -> (Mixer, Linear) {
        let shape = &mamba.state_shape();
        let channels = mamba_channels(shape);
        let values = value_heads(shape, shape.value_dim);
        let scalars = value_heads(shape, 1);

        let norm = Norm { weight: self.rows("norm.weight", &values, &[]), bias: None, eps: self.config.norm.eps };
        let conv_bias = mamba.conv_bias.then(|| self.rows("conv1d.bias", &channels, &[]));
        let mixer = spec::Mamba2 {
            input: linear([self.input("in_proj.weight", &[&values[..], &channels, &scalars].concat())], mamba.bias),
            skip: self.rows("D", &scalars, &[]),
            recurrence: Recurrence { conv_bias, ..self.recurrence(shape, &channels, norm) },
        };
        (Mixer::Mamba2(Box::new(mixer)), linear([self.output("out_proj.weight", &values)], mamba.bias))
    }

    /// The mixer and its output projection.
    pub(super) fn short_conv(&self, shape: ShortConv) -> (Mixer, Linear) {
        let channels = single_channels(self.config.hidden_size);
        let mixer = GatedConv {
            input: linear([self.input("in_proj.weight", &[channels; 3])], shape.bias),
            conv: self.rows("conv.weight", &[channels], &[1, shape.taps]),
            conv_bias: shape.bias.then(|| self.rows("conv.bias", &[channels], &[])),
        };
        (Mixer::ShortConv(Box::new(mixer)), linear([self.output("out_proj.weight", &[channels])], shape.bias))
    }

    /// With one decay for each value head, and a convolution without a bias.
    fn recurrence(&self, shape: &StateShape, channels: &[Part], norm: Norm) -> Recurrence {
        let scalars = value_heads(shape, 1);
        Recurrence {
            shape: *shape,
            conv: self.rows("conv1d.weight", channels, &[1, shape.conv_taps]),
            conv_bias: None,
            a_log: self.rows("A_log", &scalars, &[]),
            dt_bias: self.rows("dt_bias", &scalars, &[]),
            norm,
        }
    }
}

/// Those of a gated convolution, which depend on no other.
pub(in crate::spec) fn single_channels(count: usize) -> Part {
    Part { unit: Unit::DeltaHead, count, len: 1 }
}

/// Queries, keys and values, as Gated DeltaNet's convolution has them.
pub(in crate::spec) fn delta_channels(shape: &StateShape) -> Vec<Part> {
    [queries_and_keys(shape), value_heads(shape, shape.value_dim)].concat()
}

/// x, B and C, as Mamba-2's convolution has them.
pub(in crate::spec) fn mamba_channels(shape: &StateShape) -> Vec<Part> {
    [value_heads(shape, shape.value_dim), queries_and_keys(shape)].concat()
}

fn queries_and_keys(shape: &StateShape) -> Vec<Part> {
    vec![Part { unit: Unit::DeltaHead, count: shape.key_heads, len: shape.key_dim }; 2]
}

/// `len` elements for each value head, grouped by the key head that it reads.
pub(in crate::spec) fn value_heads(net: &StateShape, len: usize) -> Vec<Part> {
    let (per_key_head, part) = (net.value_heads / net.key_heads, Part { unit: Unit::DeltaHead, count: net.key_heads, len });
    if net.tiled { vec![part; per_key_head] } else { vec![Part { len: per_key_head * len, ..part }] }
}
