//! Finds the tensors that make up each quantised weight, and checks that their types and shapes fit. Reads no tensor data.
//!
//! | Format | Codes | Scales | Zero points | Groups |
//! |---|---|---|---|---|
//! | FP8 | `weight` `[out, in]` | `weight_scale_inv`, `weight_scale` or `scale` | | |
//! | MXFP4 beside FP8 (DeepSeek-V4) | `weight` `[out, in / 2]`, in I8 | the same, `[out, in / 32]` | | |
//! | MXFP4 | `X_blocks` `[.., out, in / 32, 16]` | `X_scales` `[.., out, in / 32]` | | |
//! | NVFP4 of ModelOpt | `weight` `[out, in / 2]` | `weight_scale` `[out, in / 16]`, times `weight_scale_2` | | |
//! | NVFP4 of compressed-tensors | `weight_packed` `[out, in / 2]` | the same, over `weight_global_scale` | | |
//! | AWQ | `qweight` `[in, out / 8]` | `scales` `[groups, out]` | `qzeros` `[groups, out / 8]` | |
//! | GPTQ | `qweight` `[in / 8, out]` | as AWQ | as AWQ | `g_idx` |
//! | compressed-tensors | `weight_packed` `[out, in / 8]` | `weight_scale` `[out, groups]` | `weight_zero_point` `[out / 8, groups]` | `weight_g_idx` |
//!
//! FP8 and NVFP4 tensors that stack a layer's experts may have their last two sides swapped, and so have their scales.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use millrace_ggml::GgmlType;

use super::Code;
use super::method::{Kind, MX_BLOCK, Method, NV_BLOCK, is_optional};
use crate::CheckpointError;
use crate::mapping::MappedFile;
use crate::weights::{Order, Slot};

type Result<T> = std::result::Result<T, CheckpointError>;

/// Groups of a row are numbered in 16 bits.
const GROUPS_MAX: usize = 1 << 16;
const FLOATS: &[&str] = &["F32", "F16", "BF16"];
/// Also bare exponents.
const FP8_SCALES: &[&str] = &["F32", "F16", "BF16", "F8_E8M0", "U8"];

/// One tensor of a file, whose bytes fit its shape.
#[derive(Clone)]
pub(super) struct Stored {
    pub(super) name: String,
    pub(super) slot: Slot,
}

/// Where the parts of a quantised weight are. Its slot describes the f32 tensor that it stands for: a range of that is a range of rows.
pub(crate) struct Layout {
    pub(super) kind: Kind,
    pub(super) code: Code,
    /// Of all experts together, where the tensor stacks them.
    pub(super) rows: usize,
    pub(super) columns: usize,
    /// Rows of one expert; blocks start again at each.
    pub(super) matrix_rows: usize,
    /// Each expert's codes and scales are stored as `[in, out]`.
    pub(super) transposed: bool,
    /// Rows and columns that share a scale.
    pub(super) block: [usize; 2],
    /// Whether the column order in `g_idx` is needed, and not merely allowed.
    pub(super) act_order: bool,
    pub(super) codes: Stored,
    pub(super) scales: Stored,
    pub(super) zeros: Option<Stored>,
    pub(super) g_idx: Option<Stored>,
    /// NVFP4's second scale: one, or the same number for each expert.
    pub(super) tensor_scales: Option<Stored>,
}

impl Layout {
    /// Scales of a row.
    pub(super) fn groups(&self) -> usize {
        self.columns.div_ceil(self.block[1])
    }

    /// The rows that a range of the f32 tensor covers.
    pub(super) fn rows_of(&self, range: &Range<usize>) -> Range<usize> {
        range.start / (4 * self.columns)..range.end / (4 * self.columns)
    }

    /// Bytes of those rows' codes, and of their scales at up to four bytes each.
    pub(crate) fn bytes(&self, range: &Range<usize>) -> usize {
        self.rows_of(range).len() * self.row_bytes(self.columns)
    }

    /// The same for so many columns of one row. With activation order they are in all groups.
    pub(crate) fn row_bytes(&self, columns: usize) -> usize {
        let groups = if self.act_order { self.groups() } else { columns.div_ceil(self.block[1]) };
        self.code.row_bytes(columns) + self.code.scale_bytes(groups)
    }

    /// What the config says about reading the tensors, for the digest of the weights.
    pub(crate) fn settings(&self) -> [u64; 4] {
        let zero_offset = if let Kind::Gptq { zero_offset } = self.kind { zero_offset } else { 0 };
        [self.block[0] as u64, self.block[1] as u64, zero_offset.into(), self.act_order.into()]
    }
}

/// Replaces the parts of each quantised weight by one slot under the weight's own name.
pub(crate) fn assemble(method: &Method, files: &[MappedFile], slots: Vec<(String, Slot)>) -> Result<Vec<(String, Slot)>> {
    let tensors = Tensors { method, files, slots: slots.iter().map(|(name, slot)| (name.as_str(), slot)).collect() };
    let one = |(name, slot): &(String, Slot)| {
        let found = match method.kind {
            Kind::Awq | Kind::Gptq { .. } if name.ends_with(".qweight") => tensors.qweight(name)?,
            Kind::Mxfp4 if name.ends_with("_blocks") => tensors.blocks(name)?,
            Kind::CompressedTensors if name.ends_with(".weight_packed") => tensors.packed(name)?,
            Kind::Fp8 if type_name(slot) == "I8" && name.ends_with(".weight") => tensors.fp4(name)?,
            _ if type_name(slot) == "U8" && tensors.has(&tensors.scale_name(name, "scale_2")) => {
                tensors.nvfp4(name, name, "scale_2")?
            }
            Kind::ModelOpt if type_name(slot) == "U8" && !is_scale(name) => tensors.nvfp4(name, name, "scale_2")?,
            Kind::ModelOpt if name.ends_with("pre_quant_scale") => {
                let stored = Stored { name: name.clone(), slot: slot.clone() };
                return stored.wrong(files, "scales activations as AWQ does, which is not supported for ModelOpt".into());
            }
            Kind::Fp8 | Kind::CompressedTensors | Kind::ModelOpt if type_name(slot) == "F8_E4M3" && !is_scale(name) => {
                tensors.fp8(name)?
            }
            // The config does not describe this FP8 tensor. If its scales do not fit, it is refused only where it is needed.
            _ if type_name(slot) == "F8_E4M3" && !is_scale(name) && !is_optional(name) => {
                tensors.fp8(name).unwrap_or_else(|_| (name.clone(), slot.clone()))
            }
            _ => (name.clone(), slot.clone()),
        };
        Ok(found)
    };
    slots.iter().map(|stored| one(stored).or_else(|error| is_optional(&stored.0).then(|| stored.clone()).ok_or(error))).collect()
}

fn is_scale(name: &str) -> bool {
    name.ends_with("_zero_point") || name.ends_with("_scale")
}

/// Between the stored shape of a transposed tensor and the canonical one.
fn swapped(shape: &[usize], transposed: bool) -> Vec<usize> {
    match (shape, transposed) {
        (&[experts, rows, columns], true) => vec![experts, columns, rows],
        _ => shape.to_vec(),
    }
}

pub(super) fn type_name(slot: &Slot) -> &str {
    match &slot.dtype {
        Ok(GgmlType::F16) => "F16",
        Ok(GgmlType::BF16) => "BF16",
        Ok(_) => "F32",
        Err(name) => name,
    }
}

/// All tensors of a checkpoint, by their names in the files.
struct Tensors<'a> {
    method: &'a Method,
    files: &'a [MappedFile],
    slots: HashMap<&'a str, &'a Slot>,
}

impl Tensors<'_> {
    fn fp8(&self, name: &str) -> Result<(String, Slot)> {
        let codes = self.get(name, &["F8_E4M3"])?;
        let scales = self.scales_of(&codes, FP8_SCALES)?;
        let transposed = self.is_transposed(name, 1);
        let shape = swapped(&codes.slot.shape, transposed);
        let ([rows, columns] | [_, rows, columns]) = shape[..] else { return self.misfit(&codes, "a matrix") };
        let grid = match swapped(&scales.slot.shape, transposed).strip_prefix(&shape[..shape.len() - 2]) {
            _ if scales.is_scalar() => [1, 1],
            Some([]) => [1, 1],
            // ModelOpt's blocks.
            Some(&[rows, 1, columns, 1]) if !transposed => [rows, columns],
            Some(&[rows]) => [rows, 1],
            Some(&[rows, columns]) => [rows, columns],
            _ => return self.misfit(&scales, "a grid of scales"),
        };
        let block = self.block(&scales, [rows, columns], grid)?;
        self.finish(name, shape, Layout { transposed, ..self.layout(Code::Fp8, block, codes, scales) })
    }

    /// Whether `name` stacks experts as `[experts, in / per_byte, out]`. One matrix may be square, but the shapes of a layer's two fit
    /// each other in only one order.
    fn is_transposed(&self, name: &str, per_byte: usize) -> bool {
        let Some((layer, part)) = name.rsplit_once(".experts.") else { return false };
        let ending = if part.ends_with(".weight") { ".weight" } else { "" };
        let shape =
            |projection: &str| self.slots.get(format!("{layer}.experts.{projection}{ending}").as_str()).map(|it| &it.shape[..]);
        let (Some(&[_, hidden_bytes, both]), Some(&[_, width_bytes, hidden])) = (shape("gate_up_proj"), shape("down_proj")) else {
            return false;
        };
        hidden_bytes.checked_mul(per_byte) == Some(hidden) && width_bytes.checked_mul(2 * per_byte) == Some(both)
    }

    fn has(&self, name: &str) -> bool {
        self.slots.contains_key(name)
    }

    /// How the names of a weight's scales begin. ModelOpt adds `_weight` to that of stacked experts.
    fn scales_stem(&self, weight: &str) -> String {
        if self.has(&format!("{weight}_weight_scale")) { format!("{weight}_weight") } else { weight.into() }
    }

    /// The name of a tensor's own scale. The shards of a table may have one for all.
    fn scale_name(&self, stem: &str, ending: &str) -> String {
        let own = format!("{stem}_{ending}");
        let of_whole = crate::names::piece_of(stem).map(|(whole, _)| format!("{whole}_{ending}"));
        of_whole.filter(|whole| self.has(whole) && !self.has(&own)).unwrap_or(own)
    }

    fn fp4(&self, name: &str) -> Result<(String, Slot)> {
        let codes = self.get(name, &["I8"])?;
        let scales = self.scales_of(&codes, &["U8", "F8_E8M0"])?;
        let [rows, bytes] = codes.slot.shape[..] else { return self.misfit(&codes, "a matrix") };
        self.shaped(&scales, &[rows, (2 * bytes).div_ceil(MX_BLOCK)])?;
        self.finish(name, vec![rows, 2 * bytes], self.layout(Code::Fp4, [1, MX_BLOCK], codes, scales))
    }

    /// The scales of a weight in an FP8 checkpoint, under any of their names.
    fn scales_of(&self, codes: &Stored, types: &[&str]) -> Result<Stored> {
        let name = &codes.name;
        let others = [format!("{}_scale", self.scales_stem(name)), format!("{}scale", name.strip_suffix("weight").unwrap_or(name))];
        let found = others.into_iter().chain([self.scale_name(name, "scale")]).find(|other| self.has(other));
        self.beside(codes, &found.unwrap_or_else(|| format!("{name}_scale_inv")), types)
    }

    fn blocks(&self, name: &str) -> Result<(String, Slot)> {
        let stem = name.strip_suffix("_blocks").unwrap_or(name);
        let codes = self.get(name, &["U8"])?;
        let scales = self.beside(&codes, &format!("{stem}_scales"), &["U8", "F8_E8M0"])?;
        let (outer @ ([_] | [_, _]), &[groups, 16]) = codes.slot.shape.split_at(codes.slot.shape.len().saturating_sub(2)) else {
            return self.misfit(&codes, "[experts, out, in / 32, 16]");
        };
        self.shaped(&scales, &[outer, &[groups]].concat())?;
        let shape = [outer, &[32 * groups]].concat();
        self.finish(stem, shape, self.layout(Code::Fp4, [1, 32], codes, scales))
    }

    /// `weight` is what the codes in `name` stand for, and `second` ends the name of the tensor's own scale.
    fn nvfp4(&self, name: &str, weight: &str, second: &str) -> Result<(String, Slot)> {
        let codes = self.get(name, &["U8"])?;
        let (stem, transposed) = (self.scales_stem(weight), self.is_transposed(name, 2));
        let scales = self.beside(&codes, &format!("{stem}_scale"), &["F8_E4M3"])?;
        let tensor_scales = self.beside(&codes, &self.scale_name(&stem, second), FLOATS)?;
        let packed = swapped(&codes.slot.shape, transposed);
        let Some((&bytes, outer @ ([_] | [_, _]))) = packed.split_last() else { return self.misfit(&codes, "a matrix") };
        self.shaped(&scales, &swapped(&[outer, &[(2 * bytes).div_ceil(NV_BLOCK)]].concat(), transposed))?;
        let (experts, count) = (if outer.len() == 2 { outer[0] } else { 1 }, tensor_scales.slot.shape.iter().product::<usize>());
        // A fused gate and up projection may have a scale for each half.
        if ![1, experts].contains(&count) && (tensor_scales.slot.shape != [experts, 2] || outer[outer.len() - 1] % 2 != 0) {
            return self.misfit(&tensor_scales, "one scale for each matrix");
        }
        let (shape, tensor_scales) = ([outer, &[2 * bytes]].concat(), Some(tensor_scales));
        // The name of the tensor's scale tells whether it multiplies or divides.
        let kind = if second == "scale_2" { Kind::ModelOpt } else { Kind::CompressedTensors };
        self.finish(
            weight,
            shape,
            Layout { tensor_scales, kind, transposed, ..self.layout(Code::Nvfp4, [1, NV_BLOCK], codes, scales) },
        )
    }

    /// AWQ and GPTQ.
    fn qweight(&self, name: &str) -> Result<(String, Slot)> {
        let part = |part: &str| format!("{}{part}", name.strip_suffix("qweight").unwrap_or(name));
        let codes = self.get(name, &["I32"])?;
        let scales = self.beside(&codes, &part("scales"), FLOATS)?;
        let [rows, columns] = match (self.method.kind, &codes.slot.shape[..]) {
            (Kind::Awq, &[columns, words]) => [8 * words, columns],
            (_, &[words, rows]) => [rows, 8 * words],
            _ => return self.misfit(&codes, "a matrix"),
        };
        let groups = scales.slot.shape[..].first().copied().unwrap_or(1);
        self.shaped(&scales, &[groups, rows])?;
        let zeros = self.optional(&codes, &part("qzeros"), &["I32"], self.method.asymmetric)?;
        zeros.iter().try_for_each(|zeros| self.shaped(zeros, &[groups, rows.div_ceil(8)]))?;
        let g_idx = self.g_idx(&codes, &part("g_idx"), columns)?;
        let block = self.block(&scales, [rows, columns], [rows, groups])?;
        self.finish(&part("weight"), vec![rows, columns], Layout { zeros, g_idx, ..self.layout(Code::Int4, block, codes, scales) })
    }

    /// compressed-tensors' 4-bit formats.
    fn packed(&self, name: &str) -> Result<(String, Slot)> {
        let weight = name.strip_suffix("_packed").unwrap_or(name);
        if self.slots.get(format!("{weight}_scale").as_str()).is_some_and(|scales| type_name(scales) == "F8_E4M3") {
            return self.nvfp4(name, weight, "global_scale");
        }
        let codes = self.get(name, &["I32", "U8"])?;
        let (code, per_word, types) =
            if type_name(&codes.slot) == "U8" { (Code::Fp4, 2, &["U8"][..]) } else { (Code::Int4, 8, FLOATS) };
        let scales = self.beside(&codes, &format!("{weight}_scale"), types)?;
        let [rows, words] = codes.slot.shape[..] else { return self.misfit(&codes, "a matrix") };
        let grid = match scales.slot.shape[..] {
            [] | [1] => [1, 1],
            [rows, groups] => [rows, groups],
            _ => return self.misfit(&scales, "[out, groups]"),
        };
        let shape = [rows, words * per_word];
        let layout = self.layout(code, self.block(&scales, shape, grid)?, codes, scales);
        if code == Code::Fp4 {
            return self.finish(weight, shape.into(), layout);
        }
        let zeros = self.optional(&layout.codes, &format!("{weight}_zero_point"), &["I32", "I8"], self.method.asymmetric)?;
        if let Some(zeros) = &zeros {
            let packed = [grid[0].div_ceil(8), grid[1]];
            self.shaped(zeros, if type_name(&zeros.slot) == "I8" { &layout.scales.slot.shape } else { &packed })?;
        }
        let g_idx = self.g_idx(&layout.codes, &format!("{weight}_g_idx"), shape[1])?;
        self.finish(weight, shape.into(), Layout { zeros, g_idx, ..layout })
    }

    fn g_idx(&self, codes: &Stored, name: &str, columns: usize) -> Result<Option<Stored>> {
        let g_idx = self.optional(codes, name, &["I32"], self.method.act_order)?;
        g_idx.iter().try_for_each(|g_idx| self.shaped(g_idx, &[columns]))?;
        Ok(g_idx)
    }

    /// The block of which `grid` many cover `shape`. Blocks at the edges may be partial, so only the config can tell their size.
    fn block(&self, scales: &Stored, shape: [usize; 2], grid: [usize; 2]) -> Result<[usize; 2]> {
        let fits = |block: &[usize; 2]| [0, 1].map(|side| shape[side].div_ceil(block[side])) == grid;
        if let Some(whole) = [shape, [1, shape[1]]].into_iter().find(fits) {
            return Ok(whole);
        }
        let mut fitting = self.method.blocks.iter().copied().filter(fits);
        match fitting.next() {
            Some(block) if fitting.all(|other| other == block) && grid[1] <= GROUPS_MAX => Ok(block),
            _ => self.misfit(
                scales,
                &format!("the scales of {shape:?} weights in quantization_config's blocks {:?}", self.method.blocks),
            ),
        }
    }

    /// Its sizes are set by [`Self::finish`].
    fn layout(&self, code: Code, block: [usize; 2], codes: Stored, scales: Stored) -> Layout {
        let (kind, act_order) = match self.method.kind {
            Kind::Awq | Kind::Gptq { .. } if code != Code::Int4 => (Kind::Fp8, false),
            kind => (kind, self.method.act_order),
        };
        Layout {
            kind,
            code,
            rows: 0,
            columns: 0,
            matrix_rows: 0,
            transposed: false,
            block,
            act_order,
            codes,
            scales,
            zeros: None,
            g_idx: None,
            tensor_scales: None,
        }
    }

    fn finish(&self, name: &str, shape: Vec<usize>, layout: Layout) -> Result<(String, Slot)> {
        let [.., matrix_rows, columns] = shape[..] else { unreachable!("callers give matrices") };
        let layout = Layout { rows: shape.iter().product::<usize>() / columns, columns, matrix_rows, ..layout };
        if layout.groups() > GROUPS_MAX {
            return self.misfit(&layout.scales, &format!("at most {GROUPS_MAX} groups"));
        }
        let (file, range) = (layout.codes.slot.file, 0..4 * layout.rows * columns);
        let quantized = Some(Arc::new(layout));
        let slot = Slot { file, range, dtype: Ok(GgmlType::F32), shape, order: Order::Canonical, quantized };
        Ok((name.into(), slot))
    }

    /// The tensor `name`, if there is one. It must have one of `types`, and not be empty: its size then bounds every side.
    fn find(&self, name: &str, types: &[&str]) -> Result<Option<Stored>> {
        let Some(&slot) = self.slots.get(name) else { return Ok(None) };
        let (found, stored) = (type_name(slot), Stored { name: name.into(), slot: slot.clone() });
        let element_bytes: usize = match found {
            _ if !types.contains(&found) => {
                return stored.wrong(self.files, format!("has type {found}, expected {}", types.join(" or ")));
            }
            "F32" | "I32" => 4,
            "F16" | "BF16" => 2,
            _ => 1,
        };
        let bytes = slot.shape.iter().try_fold(element_bytes, |product, &side| product.checked_mul(side));
        if bytes != Some(slot.range.len()) || slot.range.is_empty() {
            return stored.wrong(
                self.files,
                format!("shape {:?} of {found} is empty or does not take {} bytes", slot.shape, slot.range.len()),
            );
        }
        Ok(Some(stored))
    }

    fn get(&self, name: &str, types: &[&str]) -> Result<Stored> {
        Ok(self.find(name, types)?.expect("the name is one of the checkpoint's"))
    }

    /// A tensor that `codes` cannot be read without.
    fn beside(&self, codes: &Stored, name: &str, types: &[&str]) -> Result<Stored> {
        self.find(name, types)?.map_or_else(|| codes.wrong(self.files, format!("needs tensor {name}, which is missing")), Ok)
    }

    fn optional(&self, codes: &Stored, name: &str, types: &[&str], needed: bool) -> Result<Option<Stored>> {
        if needed { self.beside(codes, name, types).map(Some) } else { self.find(name, types) }
    }

    fn shaped(&self, stored: &Stored, shape: &[usize]) -> Result<()> {
        if stored.slot.shape == shape { Ok(()) } else { self.misfit(stored, &format!("{shape:?}")) }
    }

    fn misfit<T>(&self, stored: &Stored, expected: &str) -> Result<T> {
        stored.wrong(self.files, format!("has shape {:?}, expected {expected}", stored.slot.shape))
    }
}

impl Stored {
    pub(super) fn is_scalar(&self) -> bool {
        self.slot.shape.iter().all(|side| *side == 1)
    }

    pub(super) fn wrong<T>(&self, files: &[MappedFile], reason: String) -> Result<T> {
        Err(CheckpointError::malformed(files[self.slot.file].path(), format!("tensor {}", self.name), reason))
    }
}
