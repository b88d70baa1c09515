//! Released items that product code has replaced by more general ones.
#![allow(deprecated)]

use millrace_types::layout::{Dtype, KvDtype, KvLayout};

use crate::gpu::{Kernels, StepCost};
use crate::spec::{GpuNeeds, GpuStep};
use crate::{Architecture, ChatOptions, DecodeStream, Experts, Extras, ModelConfig, ModelSpec, Special, TextCodec, TextError};

impl Architecture {
    /// The first seven of [`Self::SUPPORTED`]; its length is part of its type.
    pub const ALL: [Self; 7] =
        [Self::Llama, Self::Mistral, Self::Qwen2, Self::Qwen3, Self::Gpt2, Self::DeepseekV2, Self::DeepseekV3];
}

impl ModelConfig {
    /// As [`Checkpoint::tensors`](crate::Checkpoint::tensors), for a model without [`Extras`].
    pub fn tensors(&self) -> Vec<(String, Vec<usize>)> {
        ModelSpec::new(self, &Extras::default()).shapes()
    }

    /// As [`Extras::experts_of`], for a model without [`Extras`].
    pub fn experts_of(&self, layer: usize) -> Option<&Experts> {
        Extras::default().experts_of(self, layer)
    }
}

impl Extras {
    /// The name within a layer of [`Layer::mlp_norm`](crate::spec::Layer::mlp_norm).
    pub fn mlp_norm_name(&self) -> &'static str {
        if self.sandwich_norms { "pre_feedforward_layernorm" } else { "post_attention_layernorm" }
    }
}

impl TextCodec {
    /// As [`Self::render_chat_with`], with the default options.
    pub fn render_chat(&self, messages: &serde_json::Value) -> Result<String, TextError> {
        self.render_chat_with(messages, &ChatOptions::default())
    }

    /// As [`Self::decode_stream_with`], leaving out special tokens.
    pub fn decode_stream(&self, before: &[u32]) -> DecodeStream {
        self.decode_stream_with(before, Special::Skip)
    }
}

impl GpuNeeds {
    /// An estimate for dequantised weights, without vLLM's kernels.
    /// `layout` is that of the device's pool, whose type the activations have too; with FP8 they are bf16.
    /// Without flash attention, prefill needs a mask.
    pub fn of(spec: &ModelSpec, layout: KvLayout, step: GpuStep, has_flash: bool) -> Self {
        let dtype = if layout.dtype == KvDtype::F32 { Dtype::F32 } else { Dtype::Bf16 };
        let kernels = Kernels { has_paged_flash: false, ..Kernels::all(if has_flash { 8 } else { 7 }) };
        Self::new(spec, Self::weight_bytes(spec, dtype), StepCost::new(spec, layout, kernels).bytes(step))
    }
}
