//! The tensors of an MTP head in a GGUF file, which has them as the layer after the model's last.
//!
//! llama.cpp's converter writes that layer into the model's file, or with `--mtp` into a file of its own.

use std::path::Path;

use super::Result;
use crate::families::InGguf;
use crate::names::{self, Renames};
use crate::weights::Weights;
use crate::{CheckpointError, ModelConfig, gguf_model, read_gguf};

/// The head's modules beside its layer. Its copies of the embedding and the LM head are not read.
const MODULES: &Renames = &[
    ("nextn.eh_proj.weight", "eh_proj.weight"),
    ("nextn.enorm.weight", "enorm.weight"),
    ("nextn.hnorm.weight", "hnorm.weight"),
    ("nextn.shared_head_norm.weight", "model.norm.weight"),
];

/// The tensors of the first prediction step, named as in a model of one layer, which `head` describes.
pub(super) fn weights(path: &Path, head: &ModelConfig, model_layers: usize) -> Result<Weights> {
    let InGguf::Read(family) = &head.architecture.family().gguf else {
        return Err(CheckpointError::unsupported(path, "MTP head", format!("a GGUF file for {}", head.architecture)));
    };
    let layer = format!("blk.{model_layers}.");
    let (weights, ()) = read_gguf(path, |gguf, _, weights| {
        for info in &gguf.tensors {
            let Some(tensor) = info.name.strip_prefix(&layer) else { continue };
            let slot = gguf_model::slot(info);
            let named = match MODULES.iter().find(|(own, _)| *own == tensor) {
                Some((_, canonical)) => vec![((*canonical).to_owned(), slot)],
                None => names::in_gguf(head, family, &format!("blk.0.{tensor}"), slot),
            };
            for (name, slot) in named {
                weights.insert(path, name, slot)?;
            }
        }
        Ok(())
    })?;
    Ok(weights)
}
