//! Names and shapes of the weights of vision towers. They keep the names that transformers gives them.

use super::linear;
use crate::spec::{GeluMlp, Linear, Norm, Projection, Projector, TowerLayer, TowerSpec, Weight};
use crate::vision::{Tower, TowerKind};

/// `has_prefix` says whether the name of any stored tensor begins so.
pub(in crate::spec) fn tower(shape: &Tower, has_prefix: &dyn Fn(&str) -> bool) -> TowerSpec {
    let find = |names: &[&str]| Module::find(shape, names, has_prefix);
    match &shape.kind {
        TowerKind::Idefics3 => {
            let matrix = find(&["connector"]).weight("modality_projection.proj.weight", &[shape.output, merged_width(shape)]);
            find(&["vision_model"]).siglip(Projection::Linear(linear([matrix], false)))
        }
        TowerKind::Gemma3 => {
            let projector = find(&["multi_modal_projector"]);
            let norm = Norm { bias: None, ..projector.norm("mm_soft_emb_norm", shape.hidden) };
            let matrix = projector.weight("mm_input_projection_weight", &[shape.hidden, shape.output]);
            find(&["vision_tower.vision_model", "vision_tower"]).siglip(Projection::Pooled(Box::new(norm), matrix))
        }
        TowerKind::Qwen3 { deepstack, frames, theta } => find(&["visual"]).qwen3(deepstack, *frames, *theta),
    }
}

/// A place in the tree of a tower's names.
struct Module<'a> {
    shape: &'a Tower,
    prefix: String,
}

impl<'a> Module<'a> {
    /// The first of `names` that the files have, with or without `model.` before it; transformers has written both.
    fn find(shape: &'a Tower, names: &[&str], has_prefix: &dyn Fn(&str) -> bool) -> Self {
        let mut all = names.iter().flat_map(|name| [format!("model.{name}."), format!("{name}.")]);
        Self { shape, prefix: all.find(|prefix| has_prefix(prefix)).unwrap_or_else(|| format!("model.{}.", names[0])) }
    }

    fn siglip(&self, projection: Projection) -> TowerSpec {
        let &Tower { layers, hidden, patch, positions_side, .. } = self.shape;
        TowerSpec {
            patches: self.linear("embeddings.patch_embedding", &[hidden, 3, patch, patch]),
            positions: self.weight("embeddings.position_embedding.weight", &[positions_side.pow(2), hidden]),
            rope_theta: None,
            layers: (0..layers).map(|index| self.child(&format!("encoder.layers.{index}")).siglip_layer()).collect(),
            projectors: vec![Projector { layer: layers - 1, norm: self.norm("post_layernorm", hidden), projection }],
        }
    }

    fn siglip_layer(&self) -> TowerLayer {
        let hidden = self.shape.hidden;
        let qkv = ["q", "k", "v"].map(|part| self.weight(&format!("self_attn.{part}_proj.weight"), &[hidden, hidden]));
        TowerLayer {
            input_norm: self.norm("layer_norm1", hidden),
            qkv: linear(qkv, true),
            output: self.linear("self_attn.out_proj", &[hidden, hidden]),
            mlp_norm: self.norm("layer_norm2", hidden),
            mlp: self.mlp(["mlp.fc1", "mlp.fc2"]),
        }
    }

    fn qwen3(&self, deepstack: &[usize], frames: usize, theta: f64) -> TowerSpec {
        let &Tower { layers, hidden, patch, positions_side, .. } = self.shape;
        let level = |(index, layer): (usize, &usize)| {
            self.child(&format!("deepstack_merger_list.{index}")).merger(*layer, merged_width(self.shape))
        };
        let last = self.child("merger").merger(layers - 1, hidden);
        TowerSpec {
            patches: self.linear("patch_embed.proj", &[hidden, 3, frames, patch, patch]),
            positions: self.weight("pos_embed.weight", &[positions_side.pow(2), hidden]),
            rope_theta: Some(theta),
            layers: (0..layers).map(|index| self.child(&format!("blocks.{index}")).qwen3_layer()).collect(),
            projectors: [last].into_iter().chain(deepstack.iter().enumerate().map(level)).collect(),
        }
    }

    fn qwen3_layer(&self) -> TowerLayer {
        let hidden = self.shape.hidden;
        TowerLayer {
            input_norm: self.norm("norm1", hidden),
            qkv: self.linear("attn.qkv", &[3 * hidden, hidden]),
            output: self.linear("attn.proj", &[hidden, hidden]),
            mlp_norm: self.norm("norm2", hidden),
            mlp: self.mlp(["mlp.linear_fc1", "mlp.linear_fc2"]),
        }
    }

    fn merger(&self, layer: usize, norm_width: usize) -> Projector {
        let merged = merged_width(self.shape);
        let both = [self.linear("linear_fc1", &[merged, merged]), self.linear("linear_fc2", &[self.shape.output, merged])];
        Projector { layer, norm: self.norm("norm", norm_width), projection: Projection::Mlp(both) }
    }

    fn mlp(&self, [up, down]: [&str; 2]) -> GeluMlp {
        let &Tower { hidden, intermediate, .. } = self.shape;
        GeluMlp { up: self.linear(up, &[intermediate, hidden]), down: self.linear(down, &[hidden, intermediate]) }
    }

    /// With a bias.
    fn linear(&self, name: &str, shape: &[usize]) -> Linear {
        linear([self.child(name).weight("weight", shape)], true)
    }

    /// A LayerNorm.
    fn norm(&self, name: &str, width: usize) -> Norm {
        let own = self.child(name);
        Norm { weight: own.weight("weight", &[width]), bias: Some(own.weight("bias", &[width])), eps: self.shape.eps }
    }

    fn weight(&self, name: &str, shape: &[usize]) -> Weight {
        Weight::replicated(format!("{}{name}", self.prefix), shape)
    }

    fn child(&self, name: &str) -> Self {
        Self { prefix: format!("{}{name}.", self.prefix), ..*self }
    }
}

/// Of the patches of a token, side by side.
fn merged_width(shape: &Tower) -> usize {
    shape.hidden * shape.merge.pow(2)
}
