//! The model families: one file for each, and the table from which every list of them follows.
//!
//! A family says how its files spell the parts in `parts` and `layers`. No other code asks which family a model is of.

mod deepseek_v2;
mod deepseek_v3;
mod deepseek_v32;
mod deepseek_v4;
#[cfg(test)]
mod example;
mod gemma2;
mod gemma3;
mod gemma4;
mod gemma4_unified;
mod glm4_moe;
mod glm4_moe_lite;
mod glm5_next;
mod glm_moe_dsa;
mod gpt2;
mod gpt_oss;
mod granite;
mod granitemoe;
mod granitemoehybrid;
mod lfm2;
mod lfm2_moe;
mod llama;
mod llama4;
mod minimax_m2;
mod ministral3;
mod mistral;
mod mistral4;
mod mixtral;
mod nemotron_h;
mod olmo2;
mod olmo3;
mod phi3;
mod qwen2;
mod qwen3;
mod qwen3_5;
mod qwen3_5_moe;
mod qwen3_moe;
mod qwen3_next;
mod qwen3_vl_moe;
mod qwen4;
mod qwen4_moe;
mod smollm3;

use std::fmt;

use serde_json::{Value, json};

use crate::directory_parts::Heads;
use crate::directory_rope::RopeRules;
use crate::gguf_model::Keys;
use crate::json_file::JsonFile;
use crate::names::Renames;
use crate::weights::Slot;
use crate::{Attention, CheckpointError, Experts, MlpKind, ModelConfig, NormKind};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Makes [`Architecture`] from rows of a variant, the module that has its `FAMILY`, and the models that the docs list for it.
macro_rules! families {
    ($($(#[$only:meta])? $variant:ident => $module:ident: $models:literal,)*) => {
        /// The family that a model's files name. For readers and for display: what the layers are is in the other fields.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[allow(missing_docs, reason = "the names say it")]
        pub enum Architecture {
            $($(#[$only])? $variant,)*
        }

        impl Architecture {
            /// Every one that is served.
            pub(crate) const SUPPORTED: &[Self] = &[$($(#[$only])? Self::$variant,)*];

            #[cfg(test)]
            const MODELS: &[&str] = &[$($models,)*];

            pub(crate) fn family(self) -> &'static Family {
                match self {
                    $($(#[$only])? Self::$variant => &$module::FAMILY,)*
                }
            }
        }
    };
}

families! {
    Llama => llama: "Llama 2 and 3, SmolLM and SmolLM2",
    Mistral => mistral: "Mistral, Ministral, Mistral Small 3",
    Qwen2 => qwen2: "Qwen2, Qwen2.5, Qwen2-VL, Qwen2.5-VL",
    Qwen3 => qwen3: "Qwen3, Qwen3-VL",
    Gpt2 => gpt2: "GPT-2",
    DeepseekV2 => deepseek_v2: "DeepSeek-V2",
    DeepseekV3 => deepseek_v3: "DeepSeek-V3, R1, Kimi K2",
    Mixtral => mixtral: "Mixtral",
    Qwen3Moe => qwen3_moe: "Qwen3-MoE",
    Glm4Moe => glm4_moe: "GLM-4.5 to 4.7",
    Phi3 => phi3: "Phi-3, Phi-4",
    Gemma3 => gemma3: "Gemma 3",
    GptOss => gpt_oss: "gpt-oss",
    Qwen35 => qwen3_5: "Qwen3.5",
    Qwen35Moe => qwen3_5_moe: "Qwen3.5 MoE",
    Glm4MoeLite => glm4_moe_lite: "GLM-4.7-Flash",
    Qwen3Next => qwen3_next: "Qwen3-Next",
    Qwen3VlMoe => qwen3_vl_moe: "Qwen3-VL MoE",
    SmolLm3 => smollm3: "SmolLM3",
    Granite => granite: "Granite 3",
    Ministral3 => ministral3: "Ministral 3, Devstral 2",
    MiniMaxM2 => minimax_m2: "MiniMax-M2",
    Olmo3 => olmo3: "OLMo 3",
    Gemma2 => gemma2: "Gemma 2",
    Llama4 => llama4: "Llama 4",
    Gemma4 => gemma4: "Gemma 4 E2B, E4B, 26B-A4B and 31B",
    Gemma4Unified => gemma4_unified: "Gemma 4 12B",
    NemotronH => nemotron_h: "Nemotron-H, Nemotron Nano 2, Nemotron 3",
    DeepseekV32 => deepseek_v32: "DeepSeek-V3.2",
    GlmMoeDsa => glm_moe_dsa: "GLM-5 to 5.2",
    DeepseekV4 => deepseek_v4: "DeepSeek-V4",
    GraniteMoeHybrid => granitemoehybrid: "Granite 4.0",
    Olmo2 => olmo2: "OLMo 2",
    Lfm2 => lfm2: "LFM2, LFM2.5",
    Lfm2Moe => lfm2_moe: "LFM2 MoE, LFM2.5 MoE",
    Mistral4 => mistral4: "Mistral Small 4",
    GraniteMoe => granitemoe: "Granite 3 MoE",
    Qwen4 => qwen4: "Qwen4",
    Qwen4Moe => qwen4_moe: "Qwen4 MoE, Qwen3.8-Flash-Next",
    Glm5Next => glm5_next: "GLM-5.3-Flash",
    #[cfg(test)]
    Example => example: "",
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
    /// A field that wins over `tie_word_embeddings`.
    pub(crate) tied_field: Option<&'static str>,
    /// Reads `config.json`, and refuses options that are not implemented. The caller adds the name, the vocabulary and its tokens.
    pub(crate) read: fn(&JsonFile) -> Result<ModelConfig>,
    /// `read` handles `per_layer_config`, which is otherwise refused.
    pub(crate) reads_per_layer_config: bool,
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
        tied_field: None,
        read: |json| Heads::PLAIN.config(json, RopeRules::LLAMA),
        reads_per_layer_config: false,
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
    /// The same, and the gate and up projections stay fused.
    Fused,
    /// `[experts, in, out]`.
    Transposed,
    /// The same, and the gate and up projections stay fused.
    TransposedFused,
    /// Transposed if its shape says so.
    EitherWay,
}

/// What becomes of a family's GGUF files.
pub(crate) enum InGguf {
    /// It has no `general.architecture` of its own: another family reads its files, or llama.cpp has none.
    Unnamed,
    /// Those with this `general.architecture` are refused, with a hint to use safetensors.
    Refused(&'static str),
    Read(GgufFamily),
}

/// What the keys of a GGUF file leave to the reader's knowledge of the family.
pub(crate) struct GgufFamily {
    /// Its `general.architecture`.
    pub(crate) name: &'static str,
    /// Other values of that key, such as that of a multimodal model's text.
    pub(crate) aliases: &'static [&'static str],
    /// Tells the files of families that share a name apart, where their experts do not.
    pub(crate) claims: fn(&Keys<'_>) -> bool,
    pub(crate) norm: NormKind,
    pub(crate) mlp: MlpKind,
    pub(crate) heads: Heads,
    pub(crate) rope: RopeExtent,
    /// The converter permutes the rows of queries and keys into rotary pairs.
    pub(crate) paired_rope: bool,
    /// Whether YaRN rounds its range to whole frequencies, unless the file says.
    pub(crate) truncates_yarn: bool,
    /// Reads attention that is not grouped, which has no windows.
    pub(crate) attention: Option<fn(&Keys<'_>) -> Result<Attention>>,
    /// Reads the experts; `None` for a dense family.
    pub(crate) experts: Option<fn(&Keys<'_>) -> Result<Experts>>,
    /// A file of this family need not have experts.
    pub(crate) may_be_dense: bool,
    /// Adds the family's other parts to what has been read.
    pub(crate) complete: fn(&Keys<'_>, &mut ModelConfig) -> Result<()>,
    /// Tensors that mean something else than in Llama, with their endings. Those of a layer are named without it.
    pub(crate) renames: &'static Renames,
    /// Takes apart a tensor that the converter lays out otherwise than the spec.
    pub(crate) split: Split,
    /// Tokens that end an answer whatever the file's `eos_token_id` says, because some converters left them out. They are part of
    /// the fingerprint, so further ones belong in `gguf_roles`.
    pub(crate) ends: &'static [&'static str],
}

/// From a canonical name and its place to the parts of that tensor; `None` leaves it whole.
pub(crate) type Split = fn(&ModelConfig, &str, &Slot) -> Option<Vec<(String, Slot)>>;

impl GgufFamily {
    /// What a family takes for the fields that it does not set.
    const BASE: Self = Self {
        name: "",
        aliases: &[],
        claims: |_| true,
        norm: NormKind::Rms,
        mlp: MlpKind::SwiGlu,
        heads: Heads::PLAIN,
        rope: RopeExtent::Whole,
        paired_rope: false,
        truncates_yarn: true,
        attention: None,
        experts: None,
        may_be_dense: false,
        complete: |_, _| Ok(()),
        renames: &[],
        split: |_, _, _| None,
        ends: &["<|im_end|>", "<|eot_id|>", "<|eom_id|>", "<|end|>", "<end_of_turn>", "<|endoftext|>", "<|end_of_text|>"],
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
        let mut names = BTreeSet::new();
        for family in Architecture::SUPPORTED.iter().map(|architecture| architecture.family()) {
            for name in family.aliases.iter().chain([&family.name]) {
                assert!(!name.is_empty() && names.insert(name), "{name:?}");
            }
        }
    }

    /// The `model_type` of each model that llama.cpp has converted into `tests/data/llama-cpp`. Its file must open.
    fn converted_types() -> BTreeSet<String> {
        let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/llama-cpp");
        let sources: Value = serde_json::from_slice(&std::fs::read(folder.join("sources.json")).unwrap()).unwrap();
        let opened = |(name, source): (&String, &Value)| {
            crate::Checkpoint::open(&folder.join(format!("{name}.gguf"))).unwrap();
            source.as_str().unwrap().to_owned()
        };
        sources.as_object().unwrap().iter().map(opened).collect()
    }

    /// `UPDATE_DOCS=1` rewrites the table.
    #[test]
    fn the_docs_list_every_family() {
        let published = [
            (Architecture::Llama, "SmolLM2-135M and 1.7B"),
            (Architecture::Gpt2, "GPT-2 124M"),
            (Architecture::GraniteMoeHybrid, "granite-4.0-350m, which has neither Mamba nor experts"),
            (Architecture::GraniteMoe, "granite-3.1-1b-a400m-instruct"),
            (Architecture::Olmo2, "OLMo-2-0425-1B-Instruct"),
            (Architecture::SmolLm3, "SmolLM3-3B"),
        ];
        let converted = converted_types();
        let row = |(&architecture, models): (&Architecture, &&str)| {
            let gguf = match (&architecture.family().gguf, converted.contains(architecture.name())) {
                (InGguf::Read(_), false) => panic!("{architecture} needs a file in tests/data/llama-cpp"),
                (InGguf::Refused(_), true) => "Without Mamba",
                (_, true) => "Yes",
                (_, false) => "No",
            };
            let weights = published.iter().find(|(of, _)| *of == architecture).map_or("None", |(_, weights)| weights);
            format!("| {models} | `{architecture}` | {gguf} | {weights} |\n")
        };
        let mut rows: Vec<_> =
            Architecture::SUPPORTED.iter().zip(Architecture::MODELS).filter(|(_, models)| !models.is_empty()).map(row).collect();
        rows.sort_by_key(|row| row.to_lowercase());
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/models.md");
        let docs = std::fs::read_to_string(path).unwrap();
        let head = "| Models | `model_type` | GGUF | Published weights that ran |\n|---|---|---|---|\n";
        let (before, rest) = docs.split_once(head).unwrap();
        let wanted = format!("{before}{head}{}\n{}", rows.concat(), rest.split_once("\n\n").unwrap().1);
        if std::env::var_os("UPDATE_DOCS").is_some() {
            return std::fs::write(path, wanted).unwrap();
        }
        assert!(docs == wanted, "docs/models.md is out of date; run this test with UPDATE_DOCS=1");
    }
}
