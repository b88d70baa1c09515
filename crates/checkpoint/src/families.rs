//! The model families: one file for each, and the table from which every list of them follows.
//!
//! A family says how its files spell the parts in `parts` and `extras`. No other code asks which family a model is of.

mod deepseek_v2;
mod deepseek_v3;
#[cfg(test)]
mod example;
mod gemma2;
mod gemma3;
mod glm4_moe;
mod glm4_moe_lite;
mod gpt2;
mod gpt_oss;
mod granite;
mod llama;
mod llama4;
mod minimax_m2;
mod ministral3;
mod mistral;
mod mixtral;
mod olmo3;
mod phi3;
mod qwen2;
mod qwen3;
mod qwen3_5;
mod qwen3_5_moe;
mod qwen3_moe;
mod qwen3_next;
mod qwen3_vl_moe;
mod smollm3;

use std::fmt;

use serde_json::{Value, json};

use crate::directory_parts::{Heads, Parts};
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::weights::Slot;
use crate::{CheckpointError, Experts, Extras, MlpKind, ModelConfig, NormKind};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Makes [`Architecture`] from rows of a variant and the module that has its `FAMILY`.
macro_rules! families {
    ($($(#[$only:meta])? $variant:ident => $module:ident,)*) => {
        /// The family that a model's files name. For readers and for display: what the layers are is in the other fields.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        #[allow(missing_docs, reason = "the names say it")]
        pub enum Architecture {
            $($(#[$only])? $variant,)*
        }

        impl Architecture {
            /// Every one that is served.
            pub const SUPPORTED: &[Self] = &[$($(#[$only])? Self::$variant,)*];

            pub(crate) fn family(self) -> &'static Family {
                match self {
                    $($(#[$only])? Self::$variant => &$module::FAMILY,)*
                }
            }
        }
    };
}

// Append new rows, so that released variants keep their numbers.
families! {
    Llama => llama,
    Mistral => mistral,
    Qwen2 => qwen2,
    Qwen3 => qwen3,
    Gpt2 => gpt2,
    DeepseekV2 => deepseek_v2,
    DeepseekV3 => deepseek_v3,
    Mixtral => mixtral,
    Qwen3Moe => qwen3_moe,
    Glm4Moe => glm4_moe,
    Phi3 => phi3,
    Gemma3 => gemma3,
    GptOss => gpt_oss,
    Qwen35 => qwen3_5,
    Qwen35Moe => qwen3_5_moe,
    Glm4MoeLite => glm4_moe_lite,
    Qwen3Next => qwen3_next,
    Qwen3VlMoe => qwen3_vl_moe,
    SmolLm3 => smollm3,
    Granite => granite,
    Ministral3 => ministral3,
    MiniMaxM2 => minimax_m2,
    Olmo3 => olmo3,
    Gemma2 => gemma2,
    Llama4 => llama4,
    #[cfg(test)]
    Example => example,
}

impl Architecture {
    /// `model_type` in a Hugging Face configuration.
    pub fn name(self) -> &'static str {
        self.family().name
    }
}

impl fmt::Display for Architecture {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// How the files of one family are read.
pub(crate) struct Family {
    /// Its `model_type`, which is also the name that users see.
    pub(crate) name: &'static str,
    /// Its classes in `architectures`, and other values of `model_type`.
    pub(crate) aliases: &'static [&'static str],
    /// What transformers' `configuration_*.py` supplies for fields that a file leaves out. A `text_config` written by transformers 4
    /// lists only what differs from these.
    pub(crate) defaults: fn() -> Value,
    /// The defaults describe no published model, so they complete only the `text_config` of a multimodal checkpoint.
    pub(crate) needs_complete_config: bool,
    /// The LM head is the embedding unless the configuration says otherwise.
    pub(crate) tied_by_default: bool,
    /// Reads `config.json`, and refuses options that are not implemented.
    pub(crate) read: fn(&JsonFile) -> Result<Parts>,
    /// The canonical name and order of a safetensors tensor, where they are not Llama's.
    pub(crate) canonical: fn(String, Slot) -> (String, Slot),
    pub(crate) stacked: Stacked,
    /// RoPE rotates neighbouring elements of a query or key head together.
    pub(crate) paired_rope: bool,
    /// Multimodal classes whose older configurations have the text model's fields at the top, and no `text_config`.
    pub(crate) flat_wrappers: &'static [&'static str],
    pub(crate) gguf: InGguf,
}

impl Family {
    /// What a family takes for the fields that it does not set.
    const BASE: Self = Self {
        name: "",
        aliases: &[],
        defaults: || json!({}),
        needs_complete_config: false,
        tied_by_default: false,
        read: |json| Heads::PLAIN.parts(json, RopeRules::LLAMA),
        canonical: |name, slot| (name, slot),
        stacked: Stacked::AsLinear,
        paired_rope: false,
        flat_wrappers: &[],
        gguf: InGguf::Unnamed,
    };
}

/// How a safetensors tensor that holds all experts of a layer lies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stacked {
    /// `[experts, out, in]`.
    AsLinear,
    /// `[experts, in, out]`.
    Transposed,
    /// The same, and the gate and up projections stay fused.
    TransposedFused,
    /// Transposed if its shape says so.
    EitherWay,
}

/// What becomes of a family's GGUF files.
pub(crate) enum InGguf {
    /// It has no `general.architecture` of its own.
    Unnamed,
    /// Those with this `general.architecture` are refused, with a hint to use safetensors.
    Refused(&'static str),
    Read(GgufFamily),
}

/// What the keys of a GGUF file leave to the reader's knowledge of the family.
pub(crate) struct GgufFamily {
    /// Its `general.architecture`.
    pub(crate) name: &'static str,
    pub(crate) norm: NormKind,
    pub(crate) mlp: MlpKind,
    pub(crate) heads: Heads,
    pub(crate) rope: RopeExtent,
    /// The converter permutes the rows of queries and keys into rotary pairs.
    pub(crate) paired_rope: bool,
    /// Reads the experts; `None` for a dense family.
    pub(crate) experts: Option<fn(&Keys<'_>) -> Result<Experts>>,
    /// Adds the family's other parts to what has been read.
    pub(crate) complete: fn(&Keys<'_>, &mut ModelConfig) -> Result<Extras>,
    /// Tensors of a layer that mean something else than in Llama, with their endings.
    pub(crate) renames: &'static Renames,
}

impl GgufFamily {
    /// What a family takes for the fields that it does not set.
    const BASE: Self = Self {
        name: "",
        norm: NormKind::Rms,
        mlp: MlpKind::SwiGlu,
        heads: Heads::PLAIN,
        rope: RopeExtent::Whole,
        paired_rope: false,
        experts: None,
        complete: |_, _| Ok(Extras::default()),
        renames: &[],
    };
}

/// How much of a head RoPE rotates.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RopeExtent {
    /// Positions are learned.
    None,
    Whole,
    /// As many elements as `rope.dimension_count` says.
    Partial,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn no_name_stands_for_two_families() {
        let (mut names, mut gguf_names) = (BTreeSet::new(), BTreeSet::new());
        for family in Architecture::SUPPORTED.iter().map(|architecture| architecture.family()) {
            for name in family.aliases.iter().chain([&family.name]) {
                assert!(!name.is_empty() && names.insert(name), "{name:?}");
            }
            if let InGguf::Read(gguf) = &family.gguf {
                assert!(!gguf.name.is_empty() && gguf_names.insert((gguf.name, gguf.experts.is_some())), "{:?}", gguf.name);
            }
        }
    }

    #[test]
    fn the_first_families_keep_their_places() {
        assert_eq!(Architecture::ALL, Architecture::SUPPORTED[..7]);
        assert_eq!(Architecture::Qwen35Moe as usize, 14);
    }
}
