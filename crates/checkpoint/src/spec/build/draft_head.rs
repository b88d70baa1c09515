//! Names and shapes of a draft head's weights. Its layers and its final norm are named as those of a model.

use super::{IDENTITY_EPS, Module, linear, model};
use crate::ModelConfig;
use crate::spec::{Cache, Combine, HeadInput, HeadSpec, Linear, Mixer, ModelSpec, Values};

/// What an EAGLE-3 head has beside a layer of Llama or Qwen3.
pub(crate) struct Eagle3 {
    /// `None`: it reads the model's output instead.
    pub(crate) taps: Option<Vec<usize>>,
    pub(crate) has_embedding: bool,
    pub(crate) norm_before_fc: bool,
    pub(crate) fc_norm: bool,
    pub(crate) norm_before_residual: bool,
    pub(crate) norm_output: bool,
    pub(crate) token_ids: Vec<u32>,
}

impl HeadSpec {
    /// `config` describes the head's layers, which follow those of `served`.
    pub(crate) fn mtp(config: &ModelConfig, served: &ModelConfig) -> Self {
        let (root, hidden) = (Module { config, prefix: String::new() }, config.hidden_size);
        let has_streams = config.streams.is_some() || config.gated_streams.is_some();
        let input = if has_streams {
            HeadInput::Summed(["e_proj", "h_proj"].map(|name| root.to_hidden(name, hidden)))
        } else {
            HeadInput::Projected(root.to_hidden("eh_proj", 2 * hidden))
        };
        let combine = match served.streams {
            _ if has_streams => Combine::Streams,
            Some(streams) => {
                let scale = Module { config: served, prefix: String::new() }.merged_scale();
                Combine::MeanOfStreams { streams: streams.count, scale }
            }
            None => Combine::FinalNorm,
        };
        let hidden_norm = match config.gated_streams {
            Some(streams) => root.rms_norm("hnorm", streams.count * hidden, config.norm.eps),
            None => root.norm("hnorm"),
        };

        Self {
            decoder: decoder(config),
            has_embedding: false,
            taps: vec![served.layers.len()],
            combine,
            embedding_norm: root.norm("enorm"),
            hidden_norm,
            input,
            recycles_norm: !has_streams,
            token_ids: Vec::new(),
        }
    }

    pub(crate) fn eagle3(config: &ModelConfig, own: Eagle3, served: &ModelConfig) -> Self {
        let (root, both) = (Module { config, prefix: String::new() }, 2 * config.hidden_size);
        let mut decoder = decoder(config);
        let layer = &mut decoder.layers[0];
        let identity = root.constant_norm("identity", both, (IDENTITY_EPS.sqrt(), IDENTITY_EPS.into()));
        let embedding_norm = std::mem::replace(&mut layer.input_norm, identity);
        if let Mixer::Attention(attention) = &mut layer.mixer {
            attention.qkv.weights.iter_mut().for_each(|weight| weight.shape[1] = both);
        }
        if let Some(head) = decoder.head.as_mut().filter(|_| !own.token_ids.is_empty()) {
            head.weights[0].shape[0] = own.token_ids.len();
        }
        Self {
            decoder,
            has_embedding: own.has_embedding,
            combine: own.taps.as_ref().map_or(Combine::FinalNorm, |taps| root.combine(&own, taps.len(), served)),
            taps: own.taps.unwrap_or(vec![served.layers.len()]),
            embedding_norm,
            hidden_norm: root.norm("model.layers.0.hidden_norm"),
            input: HeadInput::Concatenated { normed_residual: own.norm_before_residual },
            recycles_norm: own.norm_output,
            token_ids: own.token_ids,
        }
    }
}

/// A head's pages stay as long as their block, also if it reads only a window of them.
fn decoder(config: &ModelConfig) -> ModelSpec {
    let mut decoder = model(config);
    decoder.attention.first_position = 1;
    for layer in &mut decoder.layers {
        layer.window = None;
        for cache in &mut layer.caches {
            if let Cache::Entries(entries) = cache {
                entries.window = None;
            }
        }
    }
    decoder
}

impl Module<'_> {
    fn to_hidden(&self, name: &str, columns: usize) -> Linear {
        linear([self.replicated(&format!("{name}.weight"), &[self.config.hidden_size, columns])], false)
    }

    fn combine(&self, own: &Eagle3, taps: usize, served: &ModelConfig) -> Combine {
        let (width, eps) = (served.hidden_size, self.config.norm.eps);
        let mut projection = self.to_hidden("fc", taps * width);
        // The model keeps its hidden state divided by this, which a norm does not notice.
        if let Some(scale) = served.residual_scale.filter(|_| !own.norm_before_fc && !own.fc_norm) {
            projection.weights[0].values = Values::Scaled((scale as f32).to_bits());
        }
        Combine::Projection {
            norm: own.norm_before_fc.then(|| Box::new(self.rms_norm("input_norm", taps * width, eps))),
            tap_norms: (0..taps).filter(|_| own.fc_norm).map(|tap| self.rms_norm(&format!("fc_norm.{tap}"), width, eps)).collect(),
            projection,
        }
    }
}
