//! `quantization_config` of `config.json`. Anything that changes how weights are to be read and is not implemented is refused by name.
//!
//! Lists of modules that were left unquantised are not needed: the tensors show which are.

use serde_json::Value;

use crate::CheckpointError;
use crate::json_file::JsonFile;

type Result<T> = std::result::Result<T, CheckpointError>;

const MX_BLOCK: usize = 32;
const COMPRESSED_FORMATS: &[&str] =
    &["float-quantized", "naive-quantized", "pack-quantized", "mxfp4-pack-quantized", "mixed-precision"];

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
}

impl Method {
    /// `None` for a checkpoint that is not quantised.
    pub(crate) fn read(config: &JsonFile) -> Result<Option<Self>> {
        let nested = config.object("text_config")?.map_or(Ok(None), |text| text.object("quantization_config"))?;
        let Some(json) = config.object("quantization_config")?.or(nested) else { return Ok(None) };
        absent(&json, "kv_cache_scheme")?;
        if json.is_true("load_in_4bit")? || json.is_true("load_in_8bit")? {
            return refuse(&json, "quant_method", "bitsandbytes");
        }
        let method = match json.need("quant_method", json.text("quant_method")?)? {
            "fp8" | "fbgemm_fp8" => fp8(&json),
            "mxfp4" => Ok(Self::new(Kind::Mxfp4, Some([1, MX_BLOCK]))),
            "awq" => awq(&json),
            "gptq" => gptq(&json),
            "compressed-tensors" => compressed_tensors(&json),
            other => refuse(&json, "quant_method", other),
        };
        method.map(Some)
    }

    fn new(kind: Kind, block: Option<[usize; 2]>) -> Self {
        Self { kind, blocks: block.into_iter().collect(), asymmetric: false, act_order: false }
    }
}

fn fp8(json: &JsonFile) -> Result<Method> {
    one_of(json, "fmt", &["e4m3"])?;
    one_of(json, "activation_scheme", &["dynamic", "static"])?;
    one_of(json, "scale_fmt", &["float", "ue8m0"])?;
    one_of(json, "expert_dtype", &["fp8"])?;
    Ok(Method::new(Kind::Fp8, block(json, "weight_block_size")?))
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
    Ok(Method { asymmetric: true, ..Method::new(Kind::Awq, group(json)?) })
}

fn gptq(json: &JsonFile) -> Result<Method> {
    four_bits(json, "bits")?;
    one_of(json, "pack_dtype", &["int32"])?;
    ["is_marlin_format", "adapter", "rotation"].into_iter().try_for_each(|field| absent(json, field))?;
    ["checkpoint_format", "format"].into_iter().try_for_each(|field| one_of(json, field, &["gptq", "gptq_v2"]))?;
    let format = json.text("checkpoint_format")?.or(json.text("format")?);
    let zero_offset = u8::from(!format.is_some_and(|format| format.eq_ignore_ascii_case("gptq_v2")));
    let mut method = Method::new(Kind::Gptq { zero_offset }, group(json)?);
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
    let mut method = Method { asymmetric: true, act_order: true, ..Method::new(Kind::CompressedTensors, None) };
    for scheme in members(json, "config_groups")? {
        one_of(&scheme, "format", COMPRESSED_FORMATS)?;
        absent(&scheme, "output_activations")?;
        let Some(weights) = scheme.object("weights")? else { continue };
        one_of(&weights, "type", &["int", "float"])?;
        one_of(&weights, "strategy", &["tensor", "channel", "group", "block"])?;
        absent(&weights, "dynamic")?;
        let (float, bits) = (weights.text("type")? == Some("float"), weights.count("num_bits")?.unwrap_or(8));
        let symmetric = weights.flag("symmetric", true)?;
        match (float, bits) {
            (true, _) if !symmetric => return refuse(&weights, "symmetric", false),
            (true, 4 | 8) => (),
            (false, 4) => {
                method.asymmetric &= !symmetric;
                method.act_order &=
                    weights.get("actorder").is_some_and(|order| order == "group" || order == "dynamic" || order == true);
            }
            _ => return refuse(&weights, "num_bits", format_args!("{bits} ({})", if float { "float" } else { "int" })),
        }
        method.blocks.extend(group(&weights)?.into_iter().chain(block(&weights, "block_structure")?));
    }
    Ok(method)
}

fn refuse<T>(json: &JsonFile, field: &str, value: impl ToString) -> Result<T> {
    Err(CheckpointError::unsupported(&json.path, format!("{}{field}", json.prefix), value))
}

/// Refuses a field that is set to anything but null, false or an empty object.
fn absent(json: &JsonFile, field: &str) -> Result<()> {
    match json.get(field) {
        None | Some(Value::Bool(false)) => Ok(()),
        Some(Value::Object(object)) if object.is_empty() => Ok(()),
        Some(Value::Object(_)) => refuse(json, field, "{...}"),
        Some(value) => refuse(json, field, value),
    }
}

fn one_of(json: &JsonFile, field: &str, allowed: &[&str]) -> Result<()> {
    match json.text(field)? {
        Some(text) if !allowed.iter().any(|word| word.eq_ignore_ascii_case(text)) => refuse(json, field, text),
        _ => Ok(()),
    }
}

fn four_bits(json: &JsonFile, field: &str) -> Result<()> {
    json.get(field).filter(|bits| bits.as_f64() != Some(4.0)).map_or(Ok(()), |bits| refuse(json, field, bits))
}

/// The objects in the object `field`.
fn members(json: &JsonFile, field: &str) -> Result<Vec<JsonFile>> {
    let Some(all) = json.object(field)? else { return Ok(Vec::new()) };
    let names = json.get(field).and_then(Value::as_object).into_iter().flat_map(|object| object.keys());
    names.filter_map(|name| all.object(name).transpose()).collect()
}

/// `group_size` as a block of one row; -1 stands for the whole row.
fn group(json: &JsonFile) -> Result<Option<[usize; 2]>> {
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
