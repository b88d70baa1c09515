//! Reads a model's files: a Hugging Face directory or a GGUF file, mapped into memory, checked before use.
//!
//! Gives the configuration, the tensors under Hugging Face's names, the tokenizer with its chat template, and a fingerprint that says whether two
//! machines hold the same model. Does not compute: dequantising a tensor into numbers is as far as it goes. Has no LibTorch,
//! so the gateway uses it too. Only [`hub`] uses the network. All bytes are untrusted: a wrong file is refused with the name of what is wrong.
//!
//! Replace a model's files by new ones; never edit them in place while a process serves them, because they are mapped.
//!
//! Code map: `gguf` and `safetensors` read containers; `gguf_model`, `gguf_text`, `gguf_pieces`, `directory`, `families`, `names` give
//! them meaning; all end in [`ModelConfig`] (`layers` made of `parts`, from which [`spec`] and `digest` follow), `weights` and [`TextCodec`].

mod codebook;
mod config;
mod control_tokens;
mod digest;
mod directory;
mod directory_config;
mod directory_parts;
mod directory_rope;
mod directory_text;
mod directory_vocabulary;
mod draft_head;
mod embedding;
mod error;
mod families;
mod fine_tunes;
mod generation;
mod gguf;
mod gguf_keys;
mod gguf_model;
mod gguf_parts;
mod gguf_pieces;
mod gguf_roles;
mod gguf_text;
pub mod gpu;
mod grammar;
pub mod hub;
mod identity;
mod json_file;
mod layers;
pub mod lora;
mod mapping;
mod misplaced;
mod names;
mod ngrams;
mod overrides;
pub mod packed;
mod parts;
mod python_json;
mod quantized;
mod recurrent;
mod request_defaults;
mod rope;
mod safetensors;
mod sparse;
pub mod spec;
mod stream;
mod strftime;
mod template;
mod template_deepseek;
mod template_effort;
mod template_file;
mod template_fit;
mod template_kimi;
mod template_messages;
mod template_mistral;
mod template_python;
mod template_schemas;
mod tensor;
mod text;
mod text_cache;
mod text_fast;
mod tiktoken;
pub mod vision;
mod weights;

pub use codebook::{CodebookFormat, CodebookMatrix};
pub use config::{HEAD_DIM_MAX, ModelConfig};
pub use control_tokens::ControlTokens;
pub use draft_head::DraftHead;
pub use embedding::{EmbeddingConfig, EmbeddingInput, EmbeddingTemplate, Reranker};
pub use error::{CheckpointError, TextError};
pub use families::Architecture;
pub use generation::GenerationDefaults;
pub use gguf_roles::InfillKeys;
pub use grammar::{GRAMMAR_BYTES_MAX, GrammarError, GrammarSubject, Grammars, Matcher};
pub use layers::{LayerConfig, LayerMixer, LayerMlp};
pub use mapping::TensorBytes;
pub use mapping::weight_reads;
pub use misplaced::explain_missing;
pub use ngrams::NgramEmbeddings;
pub use overrides::HfOverrides;
pub use parts::{
    Activation, Attention, AttentionKind, EXPERTS_MAX, Experts, GateUp, Grouped, Groups, Latent, LayerTable, LongRope, Mlp,
    MlpBiases, MlpKind, Norm, NormKind, Positions, QkNorm, QueryScale, Router, Score,
};
pub use quantized::{Code, QuantizedMatrix};
pub use recurrent::{DeltaNet, Mamba2, ShortConv, StateShape};
pub use request_defaults::RequestDefaults;
pub use rope::{Llama3Scaling, Rope, Scaling, Yarn};
pub use sparse::{Compress, Compression, GatedStreams, Indexing, Streams};
pub use spec::ModelSpec;
pub use stream::{DecodeStream, Special};
pub use template::{ChatOptions, TemplateTraits};
pub use template_messages::{MESSAGES_MAX, call_arguments, message_text, normalize_with_parts};
pub use template_python::python_json;
pub use template_schemas::SchemaRendering;
pub use tensor::TensorView;
pub use text::TextCodec;
pub use text_cache::{TokenCache, TokenScope};
pub use text_fast::tokenizer_fallbacks;

use config::{HEADS_MAX, HIDDEN_MAX, INTERMEDIATE_MAX, LAYERS_MAX, POSITIONS_MAX, VOCAB_MAX};
use mapping::MappedFile;
use millrace_ggml::GgmlType;
use parts::LATENT_NORM_EPS;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use weights::Weights;

/// A model's files, open and checked: every tensor that the configuration asks for is there with its shape.
pub struct Checkpoint {
    /// The model's shape.
    pub config: ModelConfig,
    /// Text to tokens and back; `None` if the files hold no tokenizer that can be used (see [`Self::text_absent`]).
    pub text: Option<TextCodec>,
    /// What the operator sets for the fields that a request leaves out.
    pub request_defaults: RequestDefaults,
    overrides: HfOverrides,
    path: PathBuf,
    text_absent: Option<String>,
    generation: GenerationDefaults,
    /// The fields of `generation` that the operator has set; `None` if that replaced all of them.
    generation_overrides: Option<serde_json::Map<String, serde_json::Value>>,
    embedding_input: OnceLock<EmbeddingInput>,
    grammars: Option<Grammars>,
    /// The end token that only the model's own chat template names.
    turn_end: Option<u32>,
    weights: Weights,
    tokenizer_digest: [u8; 32],
    weights_digest: OnceLock<[u8; 32]>,
    formats: OnceLock<quantized::Formats>,
    vision: Result<Option<vision::Vision>, String>,
}

/// Whether [`Checkpoint::open_with`] opens the weights of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WeightFiles {
    /// As [`Checkpoint::open`].
    Required,
    /// As [`Checkpoint::open_weights_optional`].
    Optional,
    /// As [`Checkpoint::open_without_weights`].
    Skipped,
}

/// What the two readers hand over.
struct Parts {
    config: ModelConfig,
    /// The codec, or why there is none.
    text: Result<TextCodec, String>,
    generation: GenerationDefaults,
    weights: Weights,
    tokenizer_digest: [u8; 32],
}

impl Checkpoint {
    /// Opens a Hugging Face directory or a `.gguf` file, of several the first. Reads headers and the tokenizer; weights are mapped and not
    /// touched (but for a second copy of the embedding), so the gateway may call it as well as the engines.
    pub fn open(path: &Path) -> Result<Self, CheckpointError> {
        Self::open_with(path, WeightFiles::Required, &HfOverrides::default())
    }

    /// Opens a model whose `config.json` is changed by `overrides`. A GGUF file takes none.
    pub fn open_with(path: &Path, weights: WeightFiles, overrides: &HfOverrides) -> Result<Self, CheckpointError> {
        let has_none = || directory::lacks_weights(path) && path.join("config.json").exists();
        if weights == WeightFiles::Skipped || weights == WeightFiles::Optional && has_none() {
            let parts = directory::open_without_weights(path, overrides)?;
            return Ok(Self::from_parts(path, parts, overrides));
        }
        let metadata = std::fs::metadata(path).map_err(|e| CheckpointError::io(path, misplaced::explain_missing(path, e)))?;
        misplaced::refuse_other_weights(path)?;
        if !metadata.is_dir() && !overrides.is_empty() {
            return Err(CheckpointError::malformed(path, "--hf-overrides", "changes config.json, which a GGUF file lacks"));
        }
        let parts = if metadata.is_dir() { directory::open(path, overrides)? } else { open_gguf(path)? };
        parts.weights.check(path, ModelSpec::new(&parts.config).weights())?;
        Ok(Self::from_parts(path, parts, overrides))
    }

    /// As [`Self::open`], but a directory may have no weight files at all. It then has no tensors, and its digests identify no weights.
    /// Incomplete or damaged weights are still an error.
    pub fn open_weights_optional(path: &Path) -> Result<Self, CheckpointError> {
        Self::open_with(path, WeightFiles::Optional, &HfOverrides::default())
    }

    /// Opens only the config and the tokenizer of a directory, whatever weights it has.
    pub fn open_without_weights(directory: &Path) -> Result<Self, CheckpointError> {
        Self::open_with(directory, WeightFiles::Skipped, &HfOverrides::default())
    }

    /// False when [`Self::open_weights_optional`] found no weights.
    pub fn has_weights(&self) -> bool {
        !self.weights.files.is_empty()
    }

    fn from_parts(path: &Path, parts: Parts, overrides: &HfOverrides) -> Self {
        let (text, text_absent) = match parts.text {
            Ok(codec) => (Some(codec), None),
            Err(reason) => (None, Some(reason)),
        };
        let mut ends = end_tokens(&parts.config, text.as_ref());
        let turn_end = text.as_ref().and_then(|text| text.turn_end(&ends));
        ends.extend(turn_end);
        let mut checkpoint = Self {
            grammars: text.clone().map(|text| Grammars::new(text, parts.config.vocab_size, &ends)),
            turn_end,
            generation: parts.generation,
            generation_overrides: Some(serde_json::Map::new()),
            embedding_input: OnceLock::new(),
            config: parts.config,
            text,
            request_defaults: RequestDefaults::default(),
            overrides: overrides.clone(),
            path: path.into(),
            text_absent,
            weights: parts.weights,
            tokenizer_digest: parts.tokenizer_digest,
            weights_digest: OnceLock::new(),
            formats: OnceLock::new(),
            vision: Ok(None),
        };
        checkpoint.vision = vision::Vision::read(&checkpoint).map_err(|error| error.to_string());
        checkpoint
    }

    /// How the model takes images: `None` for a text model, and an error if it has a vision encoder that cannot be used.
    pub fn vision(&self) -> Result<Option<&vision::Vision>, &str> {
        self.vision.as_ref().map(Option::as_ref).map_err(String::as_str)
    }

    /// Where the model was opened.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Why `text` is `None`, for the log and for the answer to a text prompt.
    pub fn text_absent(&self) -> Option<&str> {
        self.text_absent.as_deref()
    }

    /// The model's own sampling defaults.
    pub fn generation(&self) -> &GenerationDefaults {
        &self.generation
    }

    /// The tokens that end any output: those of the config, which the fingerprint covers, and those that a GGUF file does not name.
    pub fn end_tokens(&self) -> Vec<u32> {
        end_tokens(&self.config, self.text.as_ref())
    }

    /// The tokens that end a chat's answer: [`Self::end_tokens`], and the one with which the template closes the turn. A base model
    /// that was tuned for chat often names that one nowhere else. It is no part of the fingerprint.
    pub fn chat_end_tokens(&self) -> Vec<u32> {
        let mut ends = self.end_tokens();
        ends.extend(self.turn_end);
        // `--chat-template` may have replaced the model's own.
        ends.extend(self.text.as_ref().and_then(|text| text.turn_end(&ends)));
        ends
    }

    /// The compiler of grammars for this model's tokens; `None` without a tokenizer.
    pub fn grammars(&self) -> Option<Grammars> {
        self.grammars.clone()
    }

    /// The tensor of a canonical name such as `model.layers.0.self_attn.q_proj.weight`. Borrows from the mapped file, except where
    /// numbers have to be put in order (a copy): GPT-2's linear layers, and what is turned in GGUF's Llama and in DeepSeek.
    pub fn tensor(&self, name: &str) -> Result<TensorView<'_>, CheckpointError> {
        let missing = || CheckpointError::MissingTensor { file: self.path.clone(), tensor: name.into(), expected: Vec::new() };
        if let Some(joined) = self.joined(name, None)? {
            return Ok(joined);
        }
        match self.quantized(name)? {
            Some(matrix) => {
                let shape = vec![matrix.rows, matrix.groups.len()];
                Ok(TensorView { dtype: GgmlType::F32, shape, bytes: matrix.to_f32_bytes().into() })
            }
            None => self.weights.view(name).ok_or_else(missing),
        }
    }

    /// The codes and scales of a weight that a safetensors checkpoint stores quantised, or a GGUF file as MXFP4; `None` for any other.
    /// [`Self::tensor`] gives such a weight dequantised, as [`GgmlType::F32`].
    pub fn quantized(&self, name: &str) -> Result<Option<QuantizedMatrix>, CheckpointError> {
        self.weights.quantized(name).transpose()
    }

    /// The memory that such a weight needs without being dequantised. Reads nothing.
    pub fn quantized_bytes(&self, name: &str) -> Option<usize> {
        self.weights.quantized_bytes(name)
    }

    /// How [`Self::tensor`] gives a tensor, without reading it.
    pub fn tensor_type(&self, name: &str) -> Option<GgmlType> {
        self.weights.dtype(name)
    }

    /// Names of all tensors in the files, sorted; more than [`Self::tensors`] if the files hold extra ones.
    pub fn tensor_names(&self) -> impl Iterator<Item = &str> {
        self.weights.names()
    }

    /// Digest of the weights and of what says where they lie. The first call reads every byte of them.
    pub fn weights_digest(&self) -> [u8; 32] {
        *self.weights_digest.get_or_init(|| self.weights.digest())
    }

    /// Takes [`Self::weights_digest`] from another process that has read the same files, unless it is known already.
    pub fn adopt_weights_digest(&self, digest: [u8; 32]) {
        let _ = self.weights_digest.set(digest);
    }

    /// Digest of the tokenizer and chat template as they are in the files.
    pub fn tokenizer_digest(&self) -> [u8; 32] {
        self.tokenizer_digest
    }

    /// [`ModelConfig::digest`] of its configuration.
    pub fn config_digest(&self) -> [u8; 32] {
        self.config.digest()
    }

    /// As [`Self::config_digest`], but equal with and without the weight files.
    pub fn weightless_digest(&self) -> [u8; 32] {
        self.config.weightless_digest()
    }

    /// Names the model: equal on two machines exactly if weights, configuration and tokenizer are. The first call reads all weights.
    pub fn fingerprint(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("millrace 2026 model fingerprint v1");
        for part in [self.weights_digest(), self.config_digest(), self.tokenizer_digest()] {
            hasher.update(&part);
        }
        *hasher.finalize().as_bytes()
    }
}

fn end_tokens(config: &ModelConfig, text: Option<&TextCodec>) -> Vec<u32> {
    let unnamed = text.into_iter().flat_map(TextCodec::unnamed_ends);
    let further = unnamed.filter(|id| !config.eos.contains(id) && (**id as usize) < config.vocab_size);
    config.eos.iter().chain(further).copied().collect()
}

fn open_gguf(path: &Path) -> Result<Parts, CheckpointError> {
    let (weights, parts) = read_gguf(path, |gguf, files, weights| {
        let config = gguf_model::config(gguf, files, model_name(path))?;
        gguf_model::fill(gguf, &config, weights)?;
        let text = gguf_text::codec(gguf, config.vocab_size)?;
        let tokenizer_digest = gguf_text::digest(gguf);
        let generation = GenerationDefaults::of_gguf(gguf);
        Ok(Parts { config, text, generation, weights: Weights::default(), tokenizer_digest })
    })?;
    Ok(Parts { weights, ..parts })
}

/// Maps all files of a GGUF model. `read` gets their joined headers and their bytes, and names the tensors.
fn read_gguf<T>(
    path: &Path,
    read: impl FnOnce(&gguf::Gguf<'_>, &[&[u8]], &mut Weights) -> Result<T, CheckpointError>,
) -> Result<(Weights, T), CheckpointError> {
    let mapped = MappedFile::open(path)?;
    if !mapped.bytes().starts_with(b"GGUF") {
        let reason = "neither a directory with config.json nor a file that begins with GGUF".to_owned();
        return Err(CheckpointError::NotAModel { file: path.into(), reason });
    }
    let (mut weights, mut later) = (Weights::default(), Vec::new());
    let mut gguf = gguf::Gguf::parse(path, mapped.bytes())?;
    weights.digested.push(gguf.weights_start..mapped.bytes().len());
    for path in gguf.later_files()? {
        let file = MappedFile::open(&path)?;
        let part = gguf::Gguf::parse(&path, file.bytes())?;
        weights.digested.push(part.weights_start..file.bytes().len());
        gguf.join(later.len() + 1, part);
        later.push(file);
    }
    let files: Vec<&[u8]> = std::iter::once(&mapped).chain(&later).map(MappedFile::bytes).collect();
    let found = read(&gguf, &files, &mut weights)?;
    weights.files.push(mapped);
    weights.files.extend(later);
    Ok((weights, found))
}

/// The id of a snapshot in the Hugging Face cache. Else the last part of the path without a `.gguf` ending and the number of the file. Links are not followed: download caches name what they point to by its digest.
fn model_name(path: &Path) -> String {
    if let Some((repository, _)) = hub::snapshot_of(path) {
        return repository;
    }
    let full = std::path::absolute(path).unwrap_or_else(|_| path.into());
    let name = full.file_name().map_or_else(|| "model".into(), |n| n.to_string_lossy().into_owned());
    let name = name.strip_suffix(".gguf").unwrap_or(&name);
    let whole = name.rsplit_once("-00001-of-").filter(|(_, count)| count.bytes().all(|byte| byte.is_ascii_digit()));
    whole.map_or(name, |(whole, _)| whole).to_owned()
}

#[cfg(test)]
mod tests {
    /// Gateways and engines share one open model between threads.
    #[test]
    fn an_open_model_can_be_shared() {
        fn shared<T: Send + Sync + 'static>() {}
        shared::<super::Checkpoint>();
        shared::<super::TextCodec>();
        shared::<super::DecodeStream>();
        shared::<super::Grammars>();
        shared::<super::Matcher>();
    }

    #[test]
    fn a_model_is_named_as_its_path_ends() {
        let name = |path: &str| super::model_name(path.as_ref());
        assert_eq!(["a/tiny.gguf", "/m/tiny/", "tiny/.", "tiny-00001-of-00003.gguf"].map(name), ["tiny"; 4]);
        assert_eq!(name("."), std::env::current_dir().unwrap().file_name().unwrap().to_str().unwrap());
        assert_eq!(name("/"), "model");
        assert_eq!(name("hub/models--org--tiny-1.5/snapshots/c0ffee/"), "org/tiny-1.5");
        assert_eq!(name("hub/models--org--tiny/snapshots/c0ffee/q4.gguf"), "q4");
        assert_eq!(name("models--org--tiny/other/c0ffee"), "c0ffee");
    }
}
