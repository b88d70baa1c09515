//! `quantization_config` of `config.json`, or ModelOpt's `hf_quant_config.json`. Anything that changes how weights are to be read and
//! is not implemented is refused by name.
//!
//! The tensors show which modules are quantised. What the config says about that serves only to estimate sizes without them.

use serde_json::Value;

use super::Code;
use super::auto_round::{self, Selection};
use crate::CheckpointError;
use crate::json_file::JsonFile;

type Result<T> = std::result::Result<T, CheckpointError>;

pub(super) const MX_BLOCK: usize = 32;
pub(super) const NV_BLOCK: usize = 16;
/// ModelOpt's FP8 blocks have this height and width.
const MODELOPT_BLOCK: usize = 128;
/// Largest `hf_quant_config.json`, which may list every module.
const MODELOPT_BYTES_MAX: u64 = 16 << 20;
const MODELOPT_ALGORITHMS: &[&str] =
    &["FP8", "FP8_PER_CHANNEL_PER_TOKEN", "FP8_PB_WO", "FP8_BLOCK_SCALES", "NVFP4", "W4A16_NVFP4", "MIXED_PRECISION"];
/// Spellings of `fmt`.
const E4M3: &[&str] = &["e4m3", "e4m3fn", "fp8_e4m3", "fp8_e4m3fn", "float8_e4m3fn", "torch.float8_e4m3fn"];
/// The fields that list modules which are not quantised.
const IGNORE_LISTS: [&str; 4] = ["modules_to_not_convert", "ignore", "ignored_layers", "exclude_modules"];
const COMPRESSED_FORMATS: &[&str] =
    &["float-quantized", "naive-quantized", "pack-quantized", "mxfp4-pack-quantized", "nvfp4-pack-quantized", "mixed-precision"];

/// How a checkpoint was quantised.
#[derive(Clone, Debug)]
pub(crate) struct Method {
    pub(super) kind: Kind,
    /// The `[rows, columns]` that may share a scale, beside whole rows and whole tensors.
    pub(super) blocks: Vec<[usize; 2]>,
    /// Whether every 4-bit integer weight must have zero points.
    pub(super) asymmetric: bool,
    /// Whether every such weight must have the group of each column.
    pub(super) act_order: bool,
    /// What most quantised weights are; the widest, where the config names several.
    pub(super) code: Code,
    /// That of routed experts, where it differs.
    pub(super) experts: Option<Format>,
    /// Names or patterns of modules that are not quantised.
    pub(super) ignored: Vec<String>,
    /// Ends of the names of modules that are quantised although they are no projections.
    pub(super) converted: Vec<String>,
    /// Names, patterns or classes of modules, with their formats, where the config has several.
    pub(super) targets: Vec<(String, Format)>,
    /// Whether only those modules are quantised.
    pub(super) targets_only: bool,
    /// AutoRound's own way to say all that.
    pub(super) selection: Option<Selection>,
}

/// What decides the size of a quantised weight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Format {
    pub(super) code: Code,
    /// Columns that share a scale.
    pub(super) group: usize,
}

impl Format {
    const MXFP4: Self = Self { code: Code::Fp4, group: MX_BLOCK };
    const NVFP4: Self = Self { code: Code::Nvfp4, group: NV_BLOCK };

    /// Without a block, a scale is that of a whole row or more.
    pub(super) fn new(code: Code, block: Option<[usize; 2]>) -> Self {
        Self { code, group: block.map_or(usize::MAX, |[_, columns]| columns) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Fp8,
    Mxfp4,
    Awq,
    /// The first checkpoint format stores zero points less one.
    Gptq {
        zero_offset: u8,
    },
    CompressedTensors,
    ModelOpt,
}

impl Method {
    /// `None` for a checkpoint that is not quantised.
    pub(crate) fn read(config: &JsonFile) -> Result<Option<Self>> {
        let nested = config.object("text_config")?.map_or(Ok(None), |text| text.object("quantization_config"))?;
        let json = match config.object("quantization_config")?.or(nested) {
            Some(json) if !is_modelopt(&json)? => json,
            own => return Self::of_modelopt(config, own),
        };
        check_kv_scheme(&json)?;
        if json.is_true("load_in_4bit")? || json.is_true("load_in_8bit")? {
            return refuse(&json, "quant_method", "bitsandbytes");
        }
        let method = match json.need("quant_method", json.text("quant_method")?)? {
            "fp8" | "fbgemm_fp8" => fp8(&json),
            "mxfp4" => Ok(Self::new(Kind::Mxfp4, Code::Fp4, Some([1, MX_BLOCK]))),
            "awq" => awq(&json),
            "gptq" => gptq(&json),
            "auto-round" => auto_round::read(&json),
            "compressed-tensors" => compressed_tensors(&json),
            other => refuse(&json, "quant_method", other),
        };
        let method = Self { converted: listed(&json, &["modules_to_convert"]), ..method? };
        if method.experts.is_some() {
            // Its list of modules is of those that ModelOpt left in FP8.
            return Ok(Some(Self { ignored: ignored(&json.without("ignore")), ..method }));
        }
        let fp4_experts = json.text("expert_dtype")?.or(config.text("expert_dtype")?) == Some("fp4");
        Ok(Some(Self { ignored: ignored(&json), experts: fp4_experts.then_some(Format::MXFP4), ..method }))
    }

    /// Older exports have only their own file, and newer ones repeat it in `config.json`.
    fn of_modelopt(config: &JsonFile, own: Option<JsonFile>) -> Result<Option<Self>> {
        let json = match own {
            Some(json) if json.get("quant_algo").or(json.get("quantization")).is_some() => Some(json),
            own => JsonFile::open(config.path.with_file_name("hf_quant_config.json"), MODELOPT_BYTES_MAX)?.or(own),
        };
        json.map(|json| modelopt(&json.object("quantization")?.unwrap_or(json))).transpose().map(Option::flatten)
    }

    pub(super) fn new(kind: Kind, code: Code, block: Option<[usize; 2]>) -> Self {
        Self {
            kind,
            blocks: block.into_iter().collect(),
            asymmetric: false,
            act_order: false,
            code,
            experts: None,
            ignored: Vec::new(),
            converted: Vec::new(),
            targets: Vec::new(),
            targets_only: false,
            selection: None,
        }
    }
}

fn is_modelopt(json: &JsonFile) -> Result<bool> {
    Ok(json.text("quant_method")?.map_or(json.has("quant_algo"), |method| method.starts_with("modelopt")))
}

/// `None` where only the KV cache was calibrated. Its scales are not used, so `kv_cache_quant_algo` is not read.
fn modelopt(json: &JsonFile) -> Result<Option<Method>> {
    if json.has("quant_algo") && json.get("quant_algo").is_none() {
        return Ok(None);
    }
    let algorithm = json.need("quant_algo", json.text("quant_algo")?)?;
    let ((code, block), mut targets) = (modelopt_scheme(json)?, quantized_layers(json)?);
    targets.retain(|_| algorithm.eq_ignore_ascii_case("MIXED_PRECISION"));
    let targets_only = !targets.is_empty();
    Ok(Some(Method { ignored: ignored(json), targets, targets_only, ..Method::new(Kind::ModelOpt, code, block) }))
}

/// The code and the block of a whole checkpoint or of one module.
fn modelopt_scheme(json: &JsonFile) -> Result<(Code, Option<[usize; 2]>)> {
    one_of(json, "quant_algo", MODELOPT_ALGORITHMS)?;
    absent(json, "pre_quant_scale")?;
    Ok(match json.text("quant_algo")?.unwrap_or_default().to_ascii_uppercase().as_str() {
        "NVFP4" | "W4A16_NVFP4" => (Code::Nvfp4, Some(nvfp4_block(json)?)),
        "FP8_PB_WO" | "FP8_BLOCK_SCALES" | "MIXED_PRECISION" => (Code::Fp8, Some([MODELOPT_BLOCK; 2])),
        _ => (Code::Fp8, None),
    })
}

fn nvfp4_block(json: &JsonFile) -> Result<[usize; 2]> {
    match json.count("group_size")? {
        None | Some(NV_BLOCK) => Ok([1, NV_BLOCK]),
        Some(size) => refuse(json, "group_size", size),
    }
}

/// Whether a module or tensor belongs to an MTP head. The model serves without one, so its format is no reason to refuse the model.
pub(super) fn is_optional(name: &str) -> bool {
    name.starts_with("mtp.") || name.contains(".mtp.")
}

/// ModelOpt's list of modules with their formats.
fn quantized_layers(json: &JsonFile) -> Result<Vec<(String, Format)>> {
    let (Some(layers), mut all) = (json.object("quantized_layers")?, Vec::new()) else { return Ok(Vec::new()) };
    for name in layers.fields() {
        let Some(scheme) = layers.object(name)? else { continue };
        let (code, block) = match modelopt_scheme(&scheme) {
            Err(_) if is_optional(name) => continue,
            known => known?,
        };
        all.push((name.into(), Format::new(code, block)));
    }
    Ok(all)
}

/// Scales for an FP8 KV cache leave the weights as they are, and are not used.
fn check_kv_scheme(json: &JsonFile) -> Result<()> {
    let is_fp8 = json.get("kv_cache_scheme").is_some_and(|scheme| scheme["type"] == "float" && scheme["num_bits"] == 8);
    if is_fp8 { Ok(()) } else { absent(json, "kv_cache_scheme") }
}

fn ignored(json: &JsonFile) -> Vec<String> {
    listed(json, &IGNORE_LISTS)
}

fn listed(json: &JsonFile, fields: &[&str]) -> Vec<String> {
    let lists = fields.iter().filter_map(|field| json.get(field)?.as_array());
    lists.flatten().filter_map(Value::as_str).map(String::from).collect()
}

fn fp8(json: &JsonFile) -> Result<Method> {
    one_of(json, "fmt", E4M3)?;
    one_of(json, "activation_scheme", &["dynamic", "static"])?;
    one_of(json, "scale_fmt", &["float", "float32", "ue8m0", "e8m0", "float8_e8m0fnu"])?;
    one_of(json, "expert_dtype", &["fp8", "fp4"])?;
    // ModelOpt may have quantised the routed experts again.
    one_of(json, "moe_quant_algo", &["NVFP4", "W4A16_NVFP4"])?;
    let experts = json.get("moe_quant_algo").map(|_| nvfp4_block(json).and(quantized_layers(json)).map(|_| Format::NVFP4));
    Ok(Method { experts: experts.transpose()?, ..Method::new(Kind::Fp8, Code::Fp8, block(json, "weight_block_size")?) })
}

fn awq(json: &JsonFile) -> Result<Method> {
    four_bits(json, "bits")?;
    one_of(json, "version", &["gemm"])?;
    one_of(json, "format", &["gemm"])?;
    one_of(json, "checkpoint_format", &["gemm"])?;
    if json.text("backend")? == Some("llm-awq") {
        return refuse(json, "backend", "llm-awq");
    }
    if !json.flag("zero_point", true)? {
        return refuse(json, "zero_point", false);
    }
    Ok(Method { asymmetric: true, ..Method::new(Kind::Awq, Code::Int4, group(json)?) })
}

fn gptq(json: &JsonFile) -> Result<Method> {
    four_bits(json, "bits")?;
    one_of(json, "pack_dtype", &["int32"])?;
    ["is_marlin_format", "adapter", "rotation"].into_iter().try_for_each(|field| absent(json, field))?;
    ["checkpoint_format", "format"].into_iter().try_for_each(|field| one_of(json, field, &["gptq", "gptq_v2"]))?;
    let format = json.text("checkpoint_format")?.or(json.text("format")?);
    let zero_offset = u8::from(!format.is_some_and(|format| format.eq_ignore_ascii_case("gptq_v2")));
    let mut method = Method::new(Kind::Gptq { zero_offset }, Code::Int4, group(json)?);
    (method.asymmetric, method.act_order) = (!json.flag("sym", true)?, json.is_true("desc_act")?);
    // Settings of single modules, by pattern.
    for own in members(json, "dynamic")? {
        four_bits(&own, "bits")?;
        absent(&own, "adapter")?;
        method.blocks.extend(group(&own)?);
        method.act_order &= own.flag("desc_act", true)?;
    }
    Ok(method)
}

fn compressed_tensors(json: &JsonFile) -> Result<Method> {
    one_of(json, "format", COMPRESSED_FORMATS)?;
    absent(json, "transform_config")?;
    if let Some(sparsity) = json.object("sparsity_config")? {
        one_of(&sparsity, "format", &["dense"])?;
    }
    let mut method = Method { asymmetric: true, act_order: true, ..Method::new(Kind::CompressedTensors, Code::Int4, None) };
    for scheme in members(json, "config_groups")? {
        one_of(&scheme, "format", COMPRESSED_FORMATS)?;
        absent(&scheme, "output_activations")?;
        let Some(weights) = scheme.object("weights")? else { continue };
        one_of(&weights, "type", &["int", "float"])?;
        one_of(&weights, "strategy", &["tensor", "channel", "group", "tensor_group", "block"])?;
        absent(&weights, "dynamic")?;
        let (float, bits) = (weights.text("type")? == Some("float"), weights.count("num_bits")?.unwrap_or(8));
        let symmetric = weights.flag("symmetric", true)?;
        if weights.text("strategy")? == Some("tensor_group") && (float, bits) != (true, 4) {
            return refuse(&weights, "strategy", "tensor_group");
        }
        let code = match (float, bits) {
            (true, _) if !symmetric => return refuse(&weights, "symmetric", false),
            (true, 8) => Code::Fp8,
            (true, 4) if weights.count("group_size")? == Some(NV_BLOCK) => Code::Nvfp4,
            (true, 4) => Code::Fp4,
            (false, 4) => {
                method.asymmetric &= !symmetric;
                method.act_order &=
                    weights.get("actorder").is_some_and(|order| order == "group" || order == "dynamic" || order == true);
                Code::Int4
            }
            _ => return refuse(&weights, "num_bits", format_args!("{bits} ({})", if float { "float" } else { "int" })),
        };
        if method.code != Code::Fp8 && code != Code::Int4 {
            method.code = code;
        }
        let blocks = [group(&weights)?, block(&weights, "block_structure")?];
        method.blocks.extend(blocks.into_iter().flatten());
        let targets = scheme.get("targets").and_then(Value::as_array).into_iter().flatten().filter_map(Value::as_str);
        method.targets.extend(targets.map(|target| (target.into(), Format::new(code, blocks[1].or(blocks[0])))));
    }
    Ok(method)
}

pub(super) fn refuse<T>(json: &JsonFile, field: &str, value: impl ToString) -> Result<T> {
    Err(CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), value))
}

/// Refuses a field that is set to anything but null, false or an empty object.
pub(super) fn absent(json: &JsonFile, field: &str) -> Result<()> {
    match json.get(field) {
        None | Some(Value::Bool(false)) => Ok(()),
        Some(Value::Object(object)) if object.is_empty() => Ok(()),
        Some(Value::Object(_)) => refuse(json, field, "{...}"),
        Some(value) => refuse(json, field, value),
    }
}

pub(super) fn one_of(json: &JsonFile, field: &str, allowed: &[&str]) -> Result<()> {
    match json.text(field)? {
        Some(text) if !allowed.iter().any(|word| word.eq_ignore_ascii_case(text)) => refuse(json, field, text),
        _ => Ok(()),
    }
}

pub(super) fn four_bits(json: &JsonFile, field: &str) -> Result<()> {
    json.get(field).filter(|bits| bits.as_f64() != Some(4.0)).map_or(Ok(()), |bits| refuse(json, field, bits))
}

/// The objects in the object `field`.
fn members(json: &JsonFile, field: &str) -> Result<Vec<JsonFile>> {
    let Some(all) = json.object(field)? else { return Ok(Vec::new()) };
    let names = json.get(field).and_then(Value::as_object).into_iter().flat_map(|object| object.keys());
    names.filter_map(|name| all.object(name).transpose()).collect()
}

/// `group_size` as a block of one row; -1 stands for the whole row.
pub(super) fn group(json: &JsonFile) -> Result<Option<[usize; 2]>> {
    if json.get("group_size").is_some_and(|size| size == -1) {
        return Ok(None);
    }
    match json.count("group_size")? {
        Some(0) => json.wrong("group_size", "is 0"),
        size => Ok(size.map(|size| [1, size])),
    }
}

/// `[128, 128]`, or `"128x128"` in older files.
fn block(json: &JsonFile, field: &str) -> Result<Option<[usize; 2]>> {
    let sides: Option<Vec<usize>> = match json.get(field) {
        None => return Ok(None),
        Some(Value::String(text)) => text.split('x').map(|side| side.parse().ok()).collect(),
        Some(value) => serde_json::from_value(value.clone()).ok(),
    };
    match sides.as_deref() {
        Some(&[rows, columns]) if rows > 0 && columns > 0 => Ok(Some([rows, columns])),
        _ => json.wrong(field, "is not two positive whole numbers"),
    }
}
