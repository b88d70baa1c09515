//! What each layer of a model is made of. A family with unlike layers lists them as [`LayerParts`], and the spec is built from those.
//!
//! Released programs read and set the fields of [`Extras`], and fingerprints hash them. So they remain how the list is stored: as lists of
//! exceptions, with Mamba-2 as a [`DeltaNet`]. This module translates in both directions.

use super::{DeltaNet, Extras, Mamba};
use crate::{ModelConfig, Positions};

/// One layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LayerParts {
    pub(crate) mixer: MixerPart,
    /// Whether it has RoPE.
    pub(crate) rotary: bool,
    pub(crate) mlp: MlpPart,
}

/// What mixes a layer's tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MixerPart {
    /// [`ModelConfig::attention`].
    Attention,
    /// [`Extras::delta_net`].
    DeltaNet,
    /// The same in all such layers of a model.
    Mamba2(Mamba2),
    /// [`Extras::short_conv`].
    ShortConv,
    Absent,
}

/// What transforms each of its tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MlpPart {
    /// [`ModelConfig::mlp`].
    Dense,
    /// [`ModelConfig::experts`].
    Experts,
    Absent,
}

/// A Mamba-2 layer (arXiv 2405.21060).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Mamba2 {
    /// Of heads that share B and C; divides `heads`.
    pub(crate) groups: usize,
    pub(crate) heads: usize,
    /// Elements of B and of C.
    pub(crate) state_size: usize,
    pub(crate) head_dim: usize,
    pub(crate) conv_taps: usize,
    /// Both projections have biases.
    pub(crate) bias: bool,
    pub(crate) conv_bias: bool,
}

/// Which projections of gated MLPs and mixtures have biases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MlpBiases {
    None,
    /// Those that every token goes through, but not the router.
    Dense,
    All,
}

impl Extras {
    /// Those of a model with these layers. One with Gated DeltaNet layers then sets [`Self::delta_net`].
    pub(crate) fn of_layers(layers: &[LayerParts], biases: MlpBiases) -> Self {
        let with = |is_wanted: &dyn Fn(&LayerParts) -> bool| (0..layers.len()).filter(|at| is_wanted(&layers[*at])).collect();
        let mamba = |layer: &LayerParts| if let MixerPart::Mamba2(mamba) = layer.mixer { Some(mamba) } else { None };
        Self {
            delta_net: layers.iter().find_map(mamba).map(|own| own.encode(with(&|layer| mamba(layer).is_some()))),
            no_mixer_layers: with(&|layer| layer.mixer == MixerPart::Absent),
            no_rope_layers: with(&|layer| !layer.rotary),
            no_mlp_layers: with(&|layer| layer.mlp == MlpPart::Absent),
            dense_layers: with(&|layer| layer.mlp == MlpPart::Dense),
            mlp_bias: biases != MlpBiases::None,
            unbiased_experts: biases == MlpBiases::Dense,
            ..Self::default()
        }
    }

    pub(crate) fn layer(&self, config: &ModelConfig, index: usize) -> LayerParts {
        let net = self.delta_net_of(index);
        let is_conv = self.short_conv.as_ref().is_some_and(|conv| conv.layers.contains(&index));
        let mixer = match net {
            _ if self.no_mixer_layers.contains(&index) => MixerPart::Absent,
            Some(net) => Mamba2::decode(net).map_or(MixerPart::DeltaNet, MixerPart::Mamba2),
            None if is_conv => MixerPart::ShortConv,
            None => MixerPart::Attention,
        };
        let rotary = net.is_none() && !is_conv && config.positions != Positions::Learned && !self.no_rope_layers.contains(&index);
        LayerParts { mixer, rotary, mlp: self.mlp_part(config, index) }
    }

    pub(super) fn mlp_part(&self, config: &ModelConfig, index: usize) -> MlpPart {
        let is_routed = config.experts.as_ref().is_some_and(|experts| index >= experts.first_layer);
        match is_routed && !self.dense_layers.contains(&index) {
            _ if self.no_mlp_layers.contains(&index) => MlpPart::Absent,
            true => MlpPart::Experts,
            false => MlpPart::Dense,
        }
    }

    pub(crate) fn mlp_biases(&self) -> MlpBiases {
        match (self.mlp_bias, self.unbiased_experts) {
            (false, _) => MlpBiases::None,
            (true, true) => MlpBiases::Dense,
            (true, false) => MlpBiases::All,
        }
    }
}

impl Mamba2 {
    fn encode(self, layers: Vec<usize>) -> DeltaNet {
        let Self { groups: key_heads, heads: value_heads, state_size: key_dim, head_dim: value_dim, conv_taps, bias, conv_bias } =
            self;
        DeltaNet {
            layers,
            key_heads,
            value_heads,
            key_dim,
            value_dim,
            conv_taps,
            mamba: Some(Mamba { bias, conv_bias }),
            ..DeltaNet::GATED
        }
    }

    fn decode(net: &DeltaNet) -> Option<Self> {
        let DeltaNet { key_heads: groups, value_heads: heads, key_dim: state_size, value_dim: head_dim, conv_taps, .. } = *net;
        net.mamba.map(|Mamba { bias, conv_bias }| Self { groups, heads, state_size, head_dim, conv_taps, bias, conv_bias })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::Checkpoint;

    #[test]
    fn layers_are_read_as_they_were_listed() {
        let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-nemotron-h");
        let config = Checkpoint::open(&model).unwrap().config;
        let mamba = Mamba2 { groups: 2, heads: 4, state_size: 8, head_dim: 20, conv_taps: 3, bias: true, conv_bias: false };
        let mixers = [
            (MixerPart::Attention, true),
            (MixerPart::Attention, false),
            (MixerPart::Mamba2(mamba), false),
            (MixerPart::Absent, false),
        ];
        let with_mlps =
            |(mixer, rotary)| [MlpPart::Dense, MlpPart::Experts, MlpPart::Absent].map(|mlp| LayerParts { mixer, rotary, mlp });
        let layers = mixers.map(with_mlps).concat();
        for biases in [MlpBiases::None, MlpBiases::Dense, MlpBiases::All] {
            let extras = Extras::of_layers(&layers, biases);
            let read: Vec<_> = (0..layers.len()).map(|index| extras.layer(&config, index)).collect();
            assert_eq!((&read, extras.mlp_biases()), (&layers, biases));
        }
    }
}
