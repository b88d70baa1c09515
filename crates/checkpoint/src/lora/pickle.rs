//! The tensors of `adapter_model.bin`, which `torch.save` wrote: a ZIP archive with a pickle and one entry for each storage.
//!
//! Nothing is imported or called. The reader knows the opcodes and the three constructors of a state dict, and refuses all else
//! (`torch/_weights_only_unpickler.py` is the same idea). `serde-pickle` cannot read the persistent ids that name storages.

use std::collections::HashMap;
use std::io::Cursor;
use std::ops::Range;

use millrace_ggml::GgmlType;
use zip::{CompressionMethod, ZipArchive};

use crate::CheckpointError;
use crate::mapping::MappedFile;
use crate::weights::{Order, Slot};

/// A tensor takes about 150 bytes of the pickle.
const PICKLE_BYTES_MAX: usize = 32 << 20;
const NO_STATE_DICT: &str = "is not a state dict of tensors";

type Result<T> = std::result::Result<T, String>;
/// An index into [`Machine::objects`]. Objects refer to each other by it, so none is copied however often a pickle names it.
type Id = usize;

enum Object<'a> {
    Int(i64),
    Text(&'a str),
    /// A class or function, by its module and name.
    Global(&'a str, &'a str),
    Tuple(Vec<Id>),
    /// Keys and values in turn.
    Dict(Vec<Id>),
    /// With the type and the bytes of an element.
    Storage(Result<GgmlType>, usize, Range<usize>),
    Tensor(Box<Slot>),
    /// `None` or a boolean.
    Constant,
}

struct Machine<'a> {
    rest: &'a [u8],
    /// The bytes of each entry of the archive, by its name below the top folder.
    entries: HashMap<String, Range<usize>>,
    objects: Vec<Object<'a>>,
    stack: Vec<Id>,
    /// Heights of the stack.
    marks: Vec<usize>,
    memo: HashMap<usize, Id>,
}

/// The tensors by name.
pub(crate) fn read(file: &MappedFile) -> std::result::Result<Vec<(String, Slot)>, CheckpointError> {
    let entries = entries(file.bytes()).map_err(|reason| CheckpointError::malformed(file.path(), "archive", reason))?;
    let malformed = |reason: &str| CheckpointError::malformed(file.path(), "data.pkl", reason);
    let rest = &file.bytes()[entries.get("data.pkl").ok_or_else(|| malformed("is missing"))?.clone()];
    if rest.len() > PICKLE_BYTES_MAX {
        return Err(CheckpointError::limit(file.path(), "bytes of data.pkl", rest.len() as u64, PICKLE_BYTES_MAX as u64));
    }
    let machine = Machine { rest, entries, objects: Vec::new(), stack: Vec::new(), marks: Vec::new(), memo: HashMap::new() };
    machine.run().map_err(|reason| malformed(&reason))
}

fn entries(bytes: &[u8]) -> Result<HashMap<String, Range<usize>>> {
    let mut archive =
        ZipArchive::new(Cursor::new(bytes)).map_err(|error| format!("is not what torch.save writes since PyTorch 1.6: {error}"))?;
    let mut entries = HashMap::new();
    for index in 0..archive.len() {
        let entry = archive.by_index_raw(index).map_err(|error| error.to_string())?;
        let name = entry.name().map_err(|error| error.to_string())?;
        let start = entry.data_start().ok_or_else(|| format!("{name} is cut off"))?;
        let range = start as usize..start.saturating_add(entry.size()) as usize;
        if entry.compression() != CompressionMethod::Stored || range.end > bytes.len() {
            return Err(format!("{name} is compressed or cut off"));
        }
        entries.extend(name.split_once('/').map(|(_, name)| (name.to_owned(), range)));
    }
    match entries.get("byteorder").is_some_and(|range| &bytes[range.clone()] == b"big") {
        true => Err("is big-endian".into()),
        false => Ok(entries),
    }
}

impl<'a> Machine<'a> {
    fn run(mut self) -> Result<Vec<(String, Slot)>> {
        loop {
            match self.take(1)?[0] {
                b'.' => return self.tensors(),
                opcode => self.execute(opcode)?,
            }
        }
    }

    /// The opcodes are described in Python's `pickletools`.
    fn execute(&mut self, opcode: u8) -> Result<()> {
        match opcode {
            // PROTO and FRAME.
            0x80 => _ = self.take(1)?,
            0x95 => _ = self.take(8)?,
            b'(' => self.marks.push(self.stack.len()),
            // BINPUT, LONG_BINPUT and MEMOIZE.
            b'q' | b'r' | 0x94 => {
                let key = if opcode == 0x94 { self.memo.len() } else { self.unsigned(if opcode == b'q' { 1 } else { 4 })? };
                self.memo.insert(key, *self.stack.last().ok_or(NO_STATE_DICT)?);
            }
            // BINGET and LONG_BINGET.
            b'h' | b'j' => {
                let key = self.unsigned(if opcode == b'h' { 1 } else { 4 })?;
                self.stack.push(*self.memo.get(&key).ok_or(NO_STATE_DICT)?);
            }
            // SETITEM and SETITEMS.
            b's' | b'u' => {
                let items = if opcode == b's' { self.pop(2)? } else { self.pop_to_mark()? };
                let Object::Dict(all) = &mut self.objects[*self.stack.last().ok_or(NO_STATE_DICT)?] else {
                    return Err(NO_STATE_DICT.into());
                };
                all.extend(items);
            }
            // BUILD, which sets a state dict's `_metadata`.
            b'b' => _ = self.pop(1)?,
            _ => {
                let object = self.object(opcode)?;
                self.stack.push(self.objects.len());
                self.objects.push(object);
            }
        }
        Ok(())
    }

    /// What an opcode pushes.
    fn object(&mut self, opcode: u8) -> Result<Object<'a>> {
        Ok(match opcode {
            b'N' | 0x88 | 0x89 => Object::Constant,
            b'K' => Object::Int(self.unsigned(1)? as i64),
            b'M' => Object::Int(self.unsigned(2)? as i64),
            b'J' => Object::Int((self.unsigned(4)? as i32).into()),
            // BINUNICODE and SHORT_BINUNICODE.
            b'X' | 0x8c => {
                let length = self.unsigned(if opcode == b'X' { 4 } else { 1 })?;
                Object::Text(self.text(length)?)
            }
            b'c' => Object::Global(self.line()?, self.line()?),
            b'}' => Object::Dict(Vec::new()),
            b')' => Object::Tuple(Vec::new()),
            b't' => Object::Tuple(self.pop_to_mark()?),
            0x85..=0x87 => Object::Tuple(self.pop(usize::from(opcode - 0x84))?),
            // STACK_GLOBAL and REDUCE.
            0x93 | b'R' => {
                let both = self.pop(2)?;
                match (&self.objects[both[0]], &self.objects[both[1]]) {
                    (Object::Text(module), Object::Text(name)) if opcode == 0x93 => Object::Global(module, name),
                    (Object::Global(module, name), Object::Tuple(arguments)) => self.construct([module, name], arguments)?,
                    _ => return Err(NO_STATE_DICT.into()),
                }
            }
            // BINPERSID.
            b'Q' => self.pop(1).and_then(|id| self.storage(id[0]))?,
            other => return Err(format!("{NO_STATE_DICT}: it has the opcode {other:#04x}")),
        })
    }

    fn construct(&self, constructor: [&str; 2], arguments: &[Id]) -> Result<Object<'a>> {
        match (constructor, arguments) {
            (["collections", "OrderedDict"], []) => Ok(Object::Dict(Vec::new())),
            (["torch._utils", "_rebuild_tensor_v2"], &[storage, offset, shape, strides, _, _]) => {
                let slot = self.tensor(storage, offset, [shape, strides]);
                Ok(Object::Tensor(Box::new(slot.ok_or("has a tensor that is not a contiguous part of its storage")?)))
            }
            (["torch._utils", "_rebuild_parameter"], &[tensor, ..]) => match &self.objects[tensor] {
                Object::Tensor(slot) => Ok(Object::Tensor(slot.clone())),
                _ => Err(NO_STATE_DICT.into()),
            },
            ([module, name], _) => Err(format!("{NO_STATE_DICT}: it calls {module:.64}.{name:.64}, and no code is run")),
        }
    }

    /// From `("storage", class, key, device, elements)`.
    fn storage(&self, id: Id) -> Result<Object<'a>> {
        let Some(&[_, class, key, _, _]) = self.tuple(id) else { return Err(NO_STATE_DICT.into()) };
        let (Object::Global(_, class), Object::Text(key)) = (&self.objects[class], &self.objects[key]) else {
            return Err(NO_STATE_DICT.into());
        };
        let (dtype, element_bytes) = match *class {
            "FloatStorage" => (Ok(GgmlType::F32), 4),
            "HalfStorage" => (Ok(GgmlType::F16), 2),
            "BFloat16Storage" => (Ok(GgmlType::BF16), 2),
            // The vocabulary maps of a draft head.
            "LongStorage" => (Err("I64".into()), 8),
            "BoolStorage" => (Err("BOOL".into()), 1),
            other => return Err(format!("has a {other:.64}; float32, float16 and bfloat16 are read")),
        };
        let name = format!("data/{key:.64}");
        Ok(Object::Storage(dtype, element_bytes, self.entries.get(&name).ok_or(format!("needs {name}, which is missing"))?.clone()))
    }

    /// A vector, or a matrix that lies by rows or by columns.
    fn tensor(&self, storage: Id, offset: Id, sides: [Id; 2]) -> Option<Slot> {
        let Object::Storage(dtype, element_bytes, bytes) = &self.objects[storage] else { return None };
        let [shape, strides] = sides.map(|id| {
            self.tuple(id).filter(|sides| sides.len() <= 2)?.iter().map(|side| self.count(*side)).collect::<Option<Vec<_>>>()
        });
        let (shape, strides) = (shape?, strides?);
        let lies = |wanted: [usize; 2]| (0..2).all(|side| shape[side] == 1 || strides[side] == wanted[side]);
        let order = match (&shape[..], &strides[..]) {
            ([_], [1]) => Order::Canonical,
            (&[_, columns], [_, _]) if lies([columns, 1]) => Order::Canonical,
            (&[rows, _], [_, _]) if lies([1, rows]) => Order::Transposed,
            _ => return None,
        };
        let bytes_for = |sides: &[usize]| sides.iter().try_fold(*element_bytes, |product, side| product.checked_mul(*side));
        let start = bytes.start.checked_add(bytes_for(&[self.count(offset)?])?)?;
        let end = start.checked_add(bytes_for(&shape)?).filter(|end| *end <= bytes.end)?;
        Some(Slot { file: 0, range: start..end, dtype: dtype.clone(), shape, order, quantized: None })
    }

    fn tensors(&self) -> Result<Vec<(String, Slot)>> {
        let Some(Object::Dict(items)) = self.stack.last().map(|id| &self.objects[*id]) else { return Err(NO_STATE_DICT.into()) };
        let mut name_bytes = 0;
        let tensor = |[key, value]: &[Id; 2]| match (&self.objects[*key], &self.objects[*value]) {
            // The memo could repeat one long name without end.
            (Object::Text(name), Object::Tensor(slot)) if name_bytes <= PICKLE_BYTES_MAX => {
                name_bytes += name.len();
                Ok(((*name).to_owned(), (**slot).clone()))
            }
            _ => Err(NO_STATE_DICT.into()),
        };
        items.as_chunks().0.iter().map(tensor).collect()
    }

    fn tuple(&self, id: Id) -> Option<&[Id]> {
        if let Object::Tuple(items) = &self.objects[id] { Some(items) } else { None }
    }

    fn count(&self, id: Id) -> Option<usize> {
        if let Object::Int(number) = self.objects[id] { number.try_into().ok() } else { None }
    }

    fn pop(&mut self, count: usize) -> Result<Vec<Id>> {
        Ok(self.stack.split_off(self.stack.len().checked_sub(count).ok_or(NO_STATE_DICT)?))
    }

    fn pop_to_mark(&mut self) -> Result<Vec<Id>> {
        let count = self.marks.pop().and_then(|mark| self.stack.len().checked_sub(mark));
        self.pop(count.ok_or(NO_STATE_DICT)?)
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        Ok(self.rest.split_off(..length).ok_or("is cut off")?)
    }

    fn unsigned(&mut self, length: usize) -> Result<usize> {
        Ok(self.take(length)?.iter().rev().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    fn text(&mut self, length: usize) -> Result<&'a str> {
        str::from_utf8(self.take(length)?).map_err(|error| error.to_string())
    }

    fn line(&mut self) -> Result<&'a str> {
        let length = self.rest.iter().position(|byte| *byte == b'\n').ok_or("is cut off")?;
        Ok(&self.text(length + 1)?[..length])
    }
}
