//! Operators that other libraries register with LibTorch's dispatcher, which `tch` cannot call.
//!
//! The dispatcher does not check a call against the schema. So an operator is found only with the signature that its caller was
//! written for, and arguments are given by name.

use std::ffi::{CStr, CString, c_char, c_void};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::ptr::null;

use tch::{TchError, Tensor};

// See cpp/operator.cpp. None of these lets an exception out.
unsafe extern "C" {
    fn millrace_operators_open(path: *const c_char) -> *const c_char;
    fn millrace_operator_find(name: *const c_char, handle: &mut *const c_void, signature: &mut *const c_char) -> *const c_char;
    fn millrace_operator_call(
        handle: *const c_void,
        words: *const Word,
        count: usize,
        results: *const *mut c_void,
        wanted: usize,
    ) -> *const c_char;
}

/// An argument of an [`Operator`].
#[derive(Clone, Copy, Debug)]
pub enum Argument<'a> {
    /// Of an optional type.
    Absent,
    /// `Tensor`.
    Tensor(&'a Tensor),
    /// Bytes that the operator gets as `float8_e8m0fnu`, a type that `tch` lacks.
    E8m0(&'a Tensor),
    /// `int` or `SymInt`.
    Int(i64),
    /// `float`.
    Float(f64),
    /// `bool`.
    Bool(bool),
}

/// An operator whose signature is the expected one.
#[derive(Debug)]
pub struct Operator {
    name: &'static str,
    /// The address of a `c10::OperatorHandle`, which any thread may use.
    handle: usize,
    /// The type and name of each.
    parameters: Vec<(&'static str, &'static str)>,
}

/// Opens a library of operators for as long as the process lives.
///
/// # Errors
/// What the loader says.
pub fn open_operators(path: &Path) -> Result<(), String> {
    let path = CString::new(path.as_os_str().as_bytes()).map_err(|error| error.to_string())?;
    // SAFETY: the path is a C string. Opening runs the initialisers of a library that the node's operator has installed.
    checked(unsafe { millrace_operators_open(path.as_ptr()) })
}

impl Operator {
    /// `signature` is the schema without aliases and defaults, such as `(Tensor a, Tensor? b, int n) -> (Tensor)`.
    ///
    /// # Errors
    /// No such operator is registered, or it has another signature.
    pub fn find(name: &'static str, signature: &'static str) -> Result<Self, String> {
        let (text, mut handle, mut found) = (CString::new(name).map_err(|error| error.to_string())?, null(), null());
        // SAFETY: the name is a C string. So is `found` after a success, until this thread's next call.
        let found = unsafe {
            checked(millrace_operator_find(text.as_ptr(), &mut handle, &mut found))?;
            CStr::from_ptr(found).to_string_lossy()
        };
        if found != signature {
            return Err(format!("the schema of {name} is {found}, not {signature}"));
        }
        let list = signature[1..].split(')').next().unwrap_or_default();
        Ok(Self { name, handle: handle as usize, parameters: list.split(", ").filter_map(|one| one.split_once(' ')).collect() })
    }

    /// Calls it on LibTorch's current stream, and gives the first tensors that it returns. Optional arguments may be left out.
    ///
    /// # Errors
    /// The operator's exception.
    ///
    /// # Panics
    /// If the arguments do not fit the signature.
    pub fn call<const N: usize>(&self, arguments: &[(&str, Argument<'_>)]) -> Result<[Tensor; N], TchError> {
        let is_known = |(name, _): &(&str, _)| self.parameters.iter().any(|(_, known)| known == name);
        assert!(arguments.iter().all(is_known), "{} has no such argument", self.name);
        let word = |(kind, name): &(&str, &str)| {
            let argument = arguments.iter().find(|(given, _)| given == name).map_or(Argument::Absent, |(_, argument)| *argument);
            argument.word(kind).unwrap_or_else(|| panic!("`{name}` of {} is of type {kind}", self.name))
        };
        let words: Vec<Word> = self.parameters.iter().map(word).collect();
        let mut results: [Tensor; N] = std::array::from_fn(|_| Tensor::new());
        let places = results.each_mut().map(|result| result.as_mut_ptr().cast::<c_void>());
        // SAFETY: there is a word of the right type for each parameter, and all tensors outlive the call.
        let cause =
            unsafe { millrace_operator_call(self.handle as *const c_void, words.as_ptr(), words.len(), places.as_ptr(), N) };
        checked(cause).map_err(|cause| TchError::Torch(format!("{}: {cause}", self.name)))?;
        Ok(results)
    }
}

/// See cpp/operator.cpp.
#[repr(C)]
struct Word {
    tag: i64,
    bits: i64,
}

impl Argument<'_> {
    /// `None` if it is not of this type.
    fn word(self, kind: &str) -> Option<Word> {
        let (tag, bits) = match (self, kind.trim_end_matches('?')) {
            (Self::Absent, _) if kind.ends_with('?') => (0, 0),
            (Self::Tensor(tensor), "Tensor") => (1, tensor.as_ptr() as i64),
            (Self::E8m0(tensor), "Tensor") => (2, tensor.as_ptr() as i64),
            (Self::Int(number), "int") => (3, number),
            (Self::Float(number), "float") => (4, number.to_bits() as i64),
            (Self::Bool(flag), "bool") => (5, flag.into()),
            _ => return None,
        };
        Some(Word { tag, bits })
    }
}

impl<'a> From<Option<&'a Tensor>> for Argument<'a> {
    fn from(tensor: Option<&'a Tensor>) -> Self {
        tensor.map_or(Self::Absent, Self::Tensor)
    }
}

fn checked(cause: *const c_char) -> Result<(), String> {
    // SAFETY: the text is this thread's, and stays until its next call.
    if cause.is_null() { Ok(()) } else { Err(unsafe { CStr::from_ptr(cause) }.to_string_lossy().trim().to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_is_called_by_names_and_only_with_its_signature() {
        let dot = Operator::find("aten::dot", "(Tensor self, Tensor tensor) -> (Tensor)").unwrap();
        let (x, short) = (Tensor::from_slice(&[1.0f32, 2.0]), Tensor::from_slice(&[1.0f32]));
        let call = |other| dot.call::<1>(&[("tensor", Argument::Tensor(other)), ("self", Argument::Tensor(&x))]);
        assert_eq!(call(&x).unwrap()[0].double_value(&[]), 5.0);
        assert!(call(&short).unwrap_err().to_string().contains("aten::dot: inconsistent tensor size"));
        let differs = Operator::find("aten::dot", "(Tensor self) -> (Tensor)").unwrap_err();
        assert!(differs.contains("is (Tensor self, Tensor tensor) -> (Tensor), not"), "{differs}");
        assert_eq!(Operator::find("aten::no_such", "() -> ()").unwrap_err(), "there is no operator aten::no_such");
        assert!(open_operators(Path::new("/nowhere/_C.so")).unwrap_err().contains("/nowhere/_C.so"));
    }
}
