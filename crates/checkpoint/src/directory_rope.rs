//! The rotary settings of a `config.json`, in the forms of transformers 4 and 5. Defaults and formulas: `modeling_rope_utils.py`.

use serde_json::Value;

use crate::json_file::JsonFile;
use crate::parts::count;
use crate::rope::ROPE_THETA_MAX;
use crate::{CheckpointError, HEAD_DIM_MAX, Llama3Scaling, LongRope, POSITIONS_MAX, Rope, Scaling, Yarn};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Fields of the rotary object that change the result and are not implemented.
const REFUSED: [&str; 3] = ["llama_4_scaling_beta", "short_mscale", "long_mscale"];

/// What a family's implementation in transformers does with the rotary settings.
#[derive(Clone, Copy)]
pub(crate) struct RopeRules {
    /// `rope_theta` where the file has none.
    pub(crate) theta: f64,
    /// `partial_rotary_factor` where the file has none; `None` where the family always rotates whole heads.
    pub(crate) partial: Option<f64>,
    /// The one kind of scaling is LongRoPE, which early files call `su` or `yarn`.
    pub(crate) long: bool,
    /// Each type of layer has an object of its own; that of this type is read.
    pub(crate) layer_type: Option<&'static str>,
    /// The family reads `llama_4_scaling_beta` itself.
    pub(crate) query_scale: bool,
    /// The family has the type `proportional`.
    pub(crate) proportional: bool,
}

/// The settings, read.
pub(crate) struct Rotary {
    pub(crate) rope: Rope,
    /// As the fields of [`crate::ModelConfig`].
    pub(crate) dim: Option<usize>,
    pub(crate) scale: Option<f64>,
    pub(crate) long: Option<LongRope>,
    /// The context that the scaling is for, in tokens; 0 if it names none.
    pub(crate) positions: usize,
}

impl RopeRules {
    pub(crate) const LLAMA: Self =
        Self { theta: 10_000.0, partial: None, long: false, layer_type: None, query_scale: false, proportional: false };

    /// Reads the settings for heads of `head_dim` elements. `rope_theta` stands in the scaling object (transformers 5), beside it (4), or
    /// in `rope_parameters` where `rope_scaling` was added.
    pub(crate) fn read(self, json: &JsonFile, head_dim: usize, max_positions: usize) -> Result<Rotary> {
        let newer = match (json.object("rope_parameters")?, self.layer_type) {
            (Some(flat), Some(_)) if ["rope_type", "type", "rope_theta"].iter().any(|field| flat.has(field)) => {
                return json.wrong("rope_parameters", "needs an object for each of full_attention and sliding_attention");
            }
            (Some(by_type), Some(layer_type)) => by_type.object(layer_type)?,
            (newer, _) => newer,
        };
        // The older fields describe the layers with full attention.
        let (older, theta_field) = match self.layer_type {
            Some("sliding_attention") => (None, "rope_local_base_freq"),
            _ => (json.object("rope_scaling")?.filter(|object| !object.is_empty()), "rope_theta"),
        };
        let scaling = older.as_ref().or(newer.as_ref());
        if let Some(scaling) =
            scaling.filter(|scaling| self.proportional && scaling.get("rope_type") == Some(&"proportional".into()))
        {
            return self.proportional(scaling, head_dim);
        }
        let (mut theta, mut partial) = (None, None);
        for (place, field) in [(scaling, "rope_theta"), (Some(json), theta_field), (newer.as_ref(), "rope_theta")] {
            let Some(place) = place else { continue };
            let factor = place.number("partial_rotary_factor")?;
            if let Some(factor) = factor.filter(|&factor| factor != 1.0 && self.partial.is_none()) {
                return Err(CheckpointError::unsupported(&json.path, "partial_rotary_factor", factor));
            }
            (theta, partial) = (theta.or(place.number(field)?), partial.or(factor));
        }
        let dim = rotary_dim(json, head_dim, partial.or(self.partial))?;
        let rope = Rope { theta: theta.unwrap_or(self.theta), scaling: Scaling::Plain };
        let plain = Rotary { rope, dim, scale: None, long: None, positions: 0 };
        match scaling {
            Some(scaling) => self.scaled(plain, &Context { json, scaling, dim: dim.unwrap_or(head_dim), max_positions }),
            None => Ok(plain),
        }
    }

    /// The frequencies are those of a whole head, but only the fastest `partial_rotary_factor` of its pairs turn.
    fn proportional(self, scaling: &JsonFile, head_dim: usize) -> Result<Rotary> {
        count(&scaling.path, "head_dim", head_dim, HEAD_DIM_MAX)?;
        let (share, factor) = (scaling.number("partial_rotary_factor")?.unwrap_or(1.0), scaling.number("factor")?.unwrap_or(1.0));
        if !(0.0..=1.0).contains(&share) {
            return scaling.wrong("partial_rotary_factor", &format!("{share} is not between 0 and 1"));
        }
        if !(1.0 / ROPE_THETA_MAX..=ROPE_THETA_MAX).contains(&factor) {
            return scaling.wrong("factor", &format!("{factor} is not a number above 0 and at most {ROPE_THETA_MAX}"));
        }
        let turned = (share * head_dim as f64) as usize / 2;
        let divisors = (0..head_dim / 2).map(|pair| if pair < turned { factor as f32 } else { f32::INFINITY }).collect();
        let rope = Rope { theta: scaling.number("rope_theta")?.unwrap_or(self.theta), scaling: Scaling::Factors(divisors) };
        Ok(Rotary { rope, dim: None, scale: None, long: None, positions: 0 })
    }

    fn scaled(self, plain: Rotary, context: &Context<'_>) -> Result<Rotary> {
        let scaling = context.scaling;
        let unsupported = |field: &str, value: &dyn std::fmt::Display| {
            Err(CheckpointError::unsupported(&scaling.path, format!("{}{field}", scaling.prefix), value))
        };
        let mut refused = REFUSED.iter().filter(|field| !(self.query_scale && **field == "llama_4_scaling_beta"));
        if let Some((field, value)) = refused.find_map(|field| Some((field, scaling.get(field)?))) {
            return unsupported(field, value);
        }
        let kind = scaling.text("rope_type")?.map_or_else(|| scaling.text("type"), |kind| Ok(Some(kind)))?;
        let number = |field: &str| scaling.number(field).and_then(|found| scaling.need(field, found));
        let scaled = match (kind.unwrap_or("default"), self.long) {
            // The sections of multimodal RoPE all have the same position in text.
            ("default" | "mrope", _) => Scaling::Plain,
            ("longrope" | "su" | "yarn", true) => return context.long_rope(plain),
            ("linear", false) => Scaling::Linear(number("factor")?),
            ("llama3", false) => Scaling::Llama3(Llama3Scaling {
                factor: number("factor")?,
                low: number("low_freq_factor")?,
                high: number("high_freq_factor")?,
                original_max: context.original_max()?.unwrap_or(context.max_positions as f64),
            }),
            ("yarn", false) => return context.yarn(plain),
            (other, _) => return unsupported("rope_type", &other),
        };
        Ok(Rotary { rope: Rope { scaling: scaled, ..plain.rope }, ..plain })
    }
}

/// The object that says how frequencies are scaled: `rope_parameters` (transformers 5) or `rope_scaling` (4). Where both are there the second
/// was added by hand, to stretch the context, and wins as in transformers.
pub(crate) fn rope_object(json: &JsonFile) -> Result<Option<JsonFile>> {
    let older = json.object("rope_scaling")?.filter(|object| !object.is_empty());
    older.map_or_else(|| json.object("rope_parameters"), |object| Ok(Some(object)))
}

/// Elements of a head that are rotated, where that is not all.
fn rotary_dim(json: &JsonFile, head_dim: usize, factor: Option<f64>) -> Result<Option<usize>> {
    let Some(factor) = factor.filter(|&factor| factor != 1.0) else { return Ok(None) };
    match (head_dim as f64 * factor) as usize {
        dim if dim > 0 && dim < head_dim && dim.is_multiple_of(2) => Ok(Some(dim)),
        _ => json.wrong("partial_rotary_factor", &format!("{factor} of a head of {head_dim} is not an even part of it")),
    }
}

/// A scaling object and what it applies to.
struct Context<'a> {
    json: &'a JsonFile,
    scaling: &'a JsonFile,
    /// Elements of a head that are rotated.
    dim: usize,
    max_positions: usize,
}

impl Context<'_> {
    /// Context length of the pre-training, in tokens. As in transformers' `standardize_rope_params` the one beside the object wins over its own.
    fn original_max(&self) -> Result<Option<f64>> {
        let field = "original_max_position_embeddings";
        self.json.number(field)?.map_or_else(|| self.scaling.number(field), |found| Ok(Some(found)))
    }

    /// With the defaults of `_compute_yarn_parameters`.
    fn yarn(&self, plain: Rotary) -> Result<Rotary> {
        let (scaling, original_max, max_positions) = (self.scaling, self.original_max()?, self.max_positions as f64);
        let implied = original_max.map(|original| max_positions / original);
        let factor = scaling.need("factor", scaling.number("factor")?.or(implied))?;
        let set = |field: &str| scaling.number(field).map(|found| found.filter(|&x| x != 0.0));
        let turn_scale = match (scaling.number("attention_factor")?, set("mscale")?, set("mscale_all_dim")?) {
            (Some(given), _, _) => given,
            (None, Some(one), Some(all)) => Yarn::sharpening(factor, one) / Yarn::sharpening(factor, all),
            _ => Yarn::sharpening(factor, 1.0),
        };
        let (fast, slow) = (set("beta_fast")?.unwrap_or(32.0), set("beta_slow")?.unwrap_or(1.0));
        let yarn = Yarn { factor, fast, slow, original_max: original_max.unwrap_or(max_positions), turn_scale };
        let rope = Rope { scaling: Scaling::Yarn(yarn), ..plain.rope };
        let positions = rope.stretched_positions();
        if scaling.flag("truncate", true)? {
            return Ok(Rotary { rope, positions, ..plain });
        }
        count(&scaling.path, "head_dim", self.dim, HEAD_DIM_MAX)?;
        rope.validate(&scaling.path, self.dim)?;
        let scaling = Scaling::Factors(yarn.untruncated_divisors(self.dim, rope.theta));
        Ok(Rotary { rope: Rope { scaling, ..rope }, scale: Some(turn_scale), positions, ..plain })
    }

    /// With the defaults of `_compute_longrope_parameters`.
    fn long_rope(&self, plain: Rotary) -> Result<Rotary> {
        let original_max = self.original_max()?.unwrap_or(self.max_positions as f64);
        let short_tokens = original_max as usize;
        count(&self.json.path, "original_max_position_embeddings", short_tokens, POSITIONS_MAX)?;
        let factor = self.scaling.number("factor")?.unwrap_or(self.max_positions as f64 / original_max);
        let implied = if factor <= 1.0 { 1.0 } else { (1.0 + factor.ln() / original_max.ln()).sqrt() };
        let scale = Some(self.scaling.number("attention_factor")?.unwrap_or(implied));
        let rope = |field| self.divisors(field).map(|by| Rope { theta: plain.rope.theta, scaling: Scaling::Factors(by) });
        let long = (self.max_positions > short_tokens).then_some(LongRope { short_tokens, rope: rope("long_factor")? });
        Ok(Rotary { rope: rope("short_factor")?, scale, long, ..plain })
    }

    fn divisors(&self, field: &str) -> Result<Vec<f32>> {
        let list = self.scaling.need(field, self.scaling.get(field))?.as_array();
        let divisor = |value: &Value| value.as_f64().map(|x| x as f32).filter(|x| x.is_normal() && *x > 0.0);
        match list.and_then(|list| list.iter().map(divisor).collect::<Option<Vec<f32>>>()) {
            Some(divisors) if divisors.len() == self.dim / 2 => Ok(divisors),
            _ => self.scaling.wrong(field, &format!("is not a list of {} numbers above 0", self.dim / 2)),
        }
    }
}
