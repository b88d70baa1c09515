//! DeepSeek-V3 and Kimi K2: V2 with experts that are chosen by sigmoid and a learned bias.

use super::{Family, InGguf, Result, deepseek_v2};
use crate::json_file::JsonFile;
use crate::{Experts, ModelConfig, Router, Score};

pub(super) const FAMILY: Family = Family {
    name: "deepseek_v3",
    aliases: &["DeepseekV3ForCausalLM"],
    needs_complete_config: true,
    read,
    gguf: InGguf::Read(deepseek_v2::gguf::V3),
    ..Family::BASE
};

fn read(json: &JsonFile) -> Result<ModelConfig> {
    deepseek_v2::latent_model(json, json.flag("rope_interleave", true)?, experts)
}

pub(super) fn experts(json: &JsonFile, count: usize) -> Result<Experts> {
    json.only("topk_method", &["noaux_tc"])?;
    json.only("scoring_func", &["sigmoid"])?;
    let (normalised, scale) = (json.flag("norm_topk_prob", true)?, json.number("routed_scaling_factor")?.unwrap_or(2.5));
    let router = Router { score: Score::Sigmoid, bias: true, groups: Some(deepseek_v2::groups(json, 2)?), normalised, scale };
    deepseek_v2::with_shared_experts(json, count, 1, router)
}
