//! Reads `vision_config` and the image processor's files, with the defaults of transformers' classes.

use std::path::Path;

use millrace_types::message::ImagePositions;
use serde_json::{Value, json};

use super::pixels::Filter;
use super::{Processor, TokenTexts, Tower, TowerKind, Vision, processor_keys};
use crate::json_file::JsonFile;
use crate::{Checkpoint, CheckpointError, TextCodec};

const FILE_BYTES_MAX: u64 = 16 << 20;
/// Every count of a tower is within this, and so is every side of a resized image.
const COUNT_MAX: usize = 1 << 15;

type Result<T> = std::result::Result<T, CheckpointError>;

/// The files that describe the vision half.
struct Files<'a> {
    model: JsonFile,
    tower: JsonFile,
    processor: JsonFile,
    text: &'a TextCodec,
    output: usize,
}

impl Vision {
    /// `Ok(None)` for a text model. An error leaves the text model usable.
    pub(crate) fn read(checkpoint: &Checkpoint) -> Result<Option<Self>> {
        let directory = checkpoint.path();
        let model = if directory.is_dir() { checkpoint.overrides.config(directory)? } else { None };
        let Some((model, text)) = model.zip(checkpoint.text.as_ref()) else { return Ok(None) };
        let Some(tower) = model.object("vision_config")? else { return Ok(None) };
        let read: fn(Files) -> Result<Vision> = match model.text("model_type")?.unwrap_or_default() {
            "idefics3" | "smolvlm" => idefics3,
            "gemma3" => gemma3,
            "qwen3_vl" | "qwen3_vl_moe" => |files: Files| qwen3(files, &[8, 16, 24], [20, 20]),
            "qwen3_5" | "qwen3_5_moe" => |files: Files| qwen3(files, &[], [11, 10]),
            other => return Err(CheckpointError::unsupported(&model.path, "the vision encoder of model_type", other)),
        };
        tower.only("hidden_act", &["gelu_pytorch_tanh"])?;
        let outer = JsonFile::open(directory.join("processor_config.json"), FILE_BYTES_MAX)?;
        let processor = processor_file(directory, outer.as_ref())?;
        processor.only_flag("do_resize", true)?;
        let vision = read(Files { model, tower, processor: processor.clone(), text, output: checkpoint.config.hidden_size })?;
        outer.iter().chain([&processor]).try_for_each(|settings| processor_keys::check(settings, &vision.tower))?;
        Ok(Some(vision))
    }
}

/// transformers 5 writes the image processor into the processor's file.
fn processor_file(directory: &Path, outer: Option<&JsonFile>) -> Result<JsonFile> {
    if let Some(nested) = outer.map_or(Ok(None), |outer| outer.object("image_processor"))? {
        return Ok(nested);
    }
    let path = directory.join("preprocessor_config.json");
    JsonFile::open(path.clone(), FILE_BYTES_MAX)?.ok_or_else(|| CheckpointError::malformed(&path, "the file", "is missing"))
}

fn idefics3(files: Files) -> Result<Vision> {
    let json = files.tower.clone().with_defaults(json!({
        "hidden_size": 1152, "intermediate_size": 3072, "num_hidden_layers": 12, "num_attention_heads": 16, "image_size": 224,
        "patch_size": 32,
    }));
    let merge = count(&files.model.clone().with_defaults(json!({"scale_factor": 2})), "scale_factor")?;
    let tower = siglip(&json, TowerKind::Idefics3, |_| merge, files.output)?;
    let defaults = json!({"size": {"longest_edge": 1456}, "max_image_size": {"longest_edge": 364}, "resample": 1});
    let settings = files.processor.clone().with_defaults(defaults);
    let edge = |field| count(&settings.need(field, settings.object(field)?)?, "longest_edge");
    let (longest_edge, tile) = (edge("size")? as u32, edge("max_image_size")?);
    if tile / tower.patch != tower.positions_side {
        return settings.wrong("max_image_size", "is not the size of the vision encoder's input");
    }
    let processor = Processor::Tiles { longest_edge, tile: tile as u32, split: settings.flag("do_image_splitting", true)? };
    let (token, image) = files.token(&["image_token_id"], 128_257)?;
    let around = "<fake_token_around_image>";
    let texts = TokenTexts { image, begin: around.into(), end: around.into() };
    let (normalize, filter) = (normalize(&settings, [[0.5; 3]; 2])?, filter(&settings)?);
    Ok(Vision { tower, processor, positions: ImagePositions::Causal, token, normalize, filter, texts })
}

fn gemma3(files: Files) -> Result<Vision> {
    let json = files.tower.clone().with_defaults(json!({
        "hidden_size": 768, "intermediate_size": 3072, "num_hidden_layers": 12, "num_attention_heads": 12, "image_size": 224,
        "patch_size": 16,
    }));
    let tokens = count(&files.model.clone().with_defaults(json!({"mm_tokens_per_image": 256})), "mm_tokens_per_image")?;
    let tower = siglip(&json, TowerKind::Gemma3, |side| side / tokens.isqrt(), files.output)?;
    if (tower.positions_side / tower.merge).pow(2) != tokens {
        return files.model.wrong("mm_tokens_per_image", "is not a square that the patches pool to");
    }
    let settings = files.processor.clone().with_defaults(json!({"size": {"height": 224, "width": 224}, "resample": 2}));
    settings.only_flag("do_pan_and_scan", false)?;
    let size = settings.need("size", settings.object("size")?)?;
    let side = count(&size, "height")?;
    if side != count(&size, "width")? || side / tower.patch != tower.positions_side {
        return settings.wrong("size", "is not the size of the vision encoder's input");
    }
    let (token, image) = files.token(&["image_token_index", "image_token_id"], 262_144)?;
    let begin = files.token(&["boi_token_index", "boi_token_id"], 255_999)?.1;
    let texts = TokenTexts { image, begin, end: files.token(&["eoi_token_index", "eoi_token_id"], 256_000)?.1 };
    let (processor, positions) = (Processor::Square { side: side as u32 }, ImagePositions::Bidirectional);
    Ok(Vision {
        tower,
        processor,
        positions,
        token,
        normalize: normalize(&settings, [[0.5; 3]; 2])?,
        filter: filter(&settings)?,
        texts,
    })
}

fn siglip(json: &JsonFile, kind: TowerKind, merge: impl Fn(usize) -> usize, output: usize) -> Result<Tower> {
    let patch = count(json, "patch_size")?;
    let positions_side = count(json, "image_size")? / patch;
    let tower = Tower {
        kind,
        layers: count(json, "num_hidden_layers")?,
        hidden: count(json, "hidden_size")?,
        intermediate: count(json, "intermediate_size")?,
        heads: count(json, "num_attention_heads")?,
        patch,
        positions_side,
        merge: merge(positions_side),
        eps: json.number("layer_norm_eps")?.unwrap_or(1e-6),
        output,
    };
    if positions_side == 0 || !positions_side.is_multiple_of(tower.merge) {
        return json.wrong("image_size", "is not a whole number of tokens");
    }
    if tower.hidden.is_multiple_of(tower.heads) { Ok(tower) } else { json.wrong("hidden_size", "is not a multiple of the heads") }
}

/// `deepstack` and `sections` are the family's defaults. One without DeepStack ignores the field.
fn qwen3(files: Files, deepstack: &[usize], sections: [u16; 2]) -> Result<Vision> {
    let json = files.tower.clone().with_defaults(json!({
        "depth": 27, "hidden_size": 1152, "intermediate_size": 4304, "num_heads": 16, "patch_size": 16, "spatial_merge_size": 2,
        "temporal_patch_size": 2, "num_position_embeddings": 2304, "deepstack_visual_indexes": deepstack,
    }));
    let listed = json.tokens("deepstack_visual_indexes")?.filter(|_| !deepstack.is_empty()).unwrap_or_default();
    let theta = json.object("rope_parameters")?.map_or(Ok(None), |rope| rope.number("rope_theta"))?.unwrap_or(10_000.0);
    let (layers, frames) = (count(&json, "depth")?, count(&json, "temporal_patch_size")?);
    let deepstack: Vec<usize> = listed.into_iter().map(|layer| layer as usize).collect();
    if !deepstack.is_sorted_by(|a, b| a < b) || deepstack.last().is_some_and(|last| *last >= layers) {
        return json.wrong("deepstack_visual_indexes", "is not an ascending list of layers");
    }
    let tower = Tower {
        kind: TowerKind::Qwen3 { deepstack, frames, theta },
        layers,
        hidden: count(&json, "hidden_size")?,
        intermediate: count(&json, "intermediate_size")?,
        heads: count(&json, "num_heads")?,
        patch: count(&json, "patch_size")?,
        positions_side: count(&json, "num_position_embeddings")?.isqrt(),
        merge: count(&json, "spatial_merge_size")?,
        eps: 1e-6,
        output: files.output,
    };
    if !tower.hidden.is_multiple_of(4 * tower.heads) || tower.patch * tower.merge > COUNT_MAX {
        return json.wrong("hidden_size", "does not fit the heads and patches");
    }
    let defaults = json!({"size": {"shortest_edge": 56 * 56, "longest_edge": 28 * 28 * 1280}, "resample": 3});
    let settings = files.processor.clone().with_defaults(defaults);
    let size = settings.need("size", settings.object("size")?)?;
    let pixels = |old: &str, new: &str| match settings.count(old)?.or(size.count(old)?) {
        Some(pixels) => Ok(pixels as u64),
        None => size.needed(new).map(|pixels| pixels as u64),
    };
    let (min_pixels, max_pixels) = (pixels("min_pixels", "shortest_edge")?, pixels("max_pixels", "longest_edge")?);
    let max_pixels = max_pixels.min(super::IMAGE_PIXELS_MAX);
    let (token, image) = files.token(&["image_token_id"], 151_655)?;
    let begin = files.token(&["vision_start_token_id"], 151_652)?.1;
    let clip = [[0.481_454_66, 0.457_827_5, 0.408_210_73], [0.268_629_54, 0.261_302_58, 0.275_777_11]];
    Ok(Vision {
        tower,
        processor: Processor::Area { min_pixels: min_pixels.min(max_pixels), max_pixels },
        positions: ImagePositions::MultiAxis(rope_sections(&files.model)?.unwrap_or(sections)),
        token,
        normalize: normalize(&settings, clip)?,
        filter: filter(&settings)?,
        texts: TokenTexts { image, begin, end: files.token(&["vision_end_token_id"], 151_653)?.1 },
    })
}

/// The rotary pairs of rows and of columns.
fn rope_sections(model: &JsonFile) -> Result<Option<[u16; 2]>> {
    let text = model.object("text_config")?.unwrap_or_else(|| model.clone());
    let Some(rope) = text.object("rope_parameters")?.or(text.object("rope_scaling")?) else { return Ok(None) };
    match rope.tokens("mrope_section")?.as_deref() {
        None => Ok(None),
        Some(&[_, rows, columns]) if rows.max(columns) < 1024 => Ok(Some([rows as u16, columns as u16])),
        Some(_) => rope.wrong("mrope_section", "is not three counts"),
    }
}

impl Files<'_> {
    /// The id under the first of `fields` that is there, and its text.
    fn token(&self, fields: &[&str], default: u32) -> Result<(u32, String)> {
        let field = fields.iter().find(|field| self.model.get(field).is_some()).unwrap_or(&fields[0]);
        let id = self.model.tokens(field)?.and_then(|ids| ids.first().copied()).unwrap_or(default);
        let text = String::from_utf8_lossy(&self.text.token_bytes(id)).into_owned();
        let is_token = self.text.encode_bare(&text).is_ok_and(|ids| ids == [id]);
        if is_token { Ok((id, text)) } else { self.model.wrong(field, "is not a token of its own in the tokenizer") }
    }
}

fn count(json: &JsonFile, field: &str) -> Result<usize> {
    match json.needed(field)? {
        count @ 1..=COUNT_MAX => Ok(count),
        _ => json.wrong(field, &format!("is not between 1 and {COUNT_MAX}")),
    }
}

/// By Pillow's numbers.
fn filter(settings: &JsonFile) -> Result<Filter> {
    match settings.needed("resample")? {
        1 => Ok(Filter::Lanczos),
        2 => Ok(Filter::Bilinear),
        3 => Ok(Filter::Bicubic),
        other => Err(CheckpointError::unsupported(&settings.path, "resample", other)),
    }
}

/// `defaults` are the means and the deviations.
fn normalize(settings: &JsonFile, defaults: [[f64; 3]; 2]) -> Result<[[f32; 2]; 3]> {
    let channels = |field: &str, default: [f64; 3]| {
        let Some(value) = settings.get(field) else { return Ok(default) };
        let list = value.as_array().and_then(|list| list.iter().map(Value::as_f64).collect::<Option<Vec<_>>>()?.try_into().ok());
        list.or(value.as_f64().map(|all| [all; 3])).map_or_else(|| settings.wrong(field, "is not three numbers"), Ok)
    };
    let (mean, deviation) = match settings.flag("do_normalize", true)? {
        true => (channels("image_mean", defaults[0])?, channels("image_std", defaults[1])?),
        false => ([0.0; 3], [1.0; 3]),
    };
    if deviation.contains(&0.0) {
        return settings.wrong("image_std", "has a zero");
    }
    let factor = if settings.flag("do_rescale", true)? { settings.number("rescale_factor")?.unwrap_or(1.0 / 255.0) } else { 1.0 };
    Ok(std::array::from_fn(|at| [(factor / deviation[at]) as f32, (-mean[at] / deviation[at]) as f32]))
}
