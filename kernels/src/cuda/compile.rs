//! From the kernels' text to machine code, by NVRTC. Not to PTX, as is usual: a driver that is older than NVRTC refuses to translate that, while
//! machine code runs with every driver of its major version, as LibTorch's does.
//!
//! NVRTC is called without `cudarc`, which would prefer a system toolkit's `libnvrtc.so` to the one that matches LibTorch and the driver.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use cudarc::driver::{CudaContext, CudaModule};
use cudarc::nvrtc::Ptx;
use libloading::os::unix::{Library, RTLD_NOW, Symbol};

use super::gpu::{GpuError, doing};
use super::long_call::LongCall;

/// Names of NVRTC, best first.
const NAMES: [&str; 3] = ["libnvrtc.so.13", "libnvrtc.so.12", "libnvrtc.so"];
/// Linux's flag for `dlopen` that finds only a library that is open already.
const RTLD_NOLOAD: c_int = 4;
const MISSING: GpuError = GpuError::Library("libnvrtc.so.13, which `make setup-cuda` fetches,");

type Handle = *mut c_void;
type Texts = *const *const c_char;

/// A program of NVRTC's.
struct Program(Handle);

/// A function of the NVRTC that is open already ([`super::open_nvrtc`]), or else of one on the loader's path.
fn function<F>(name: &str) -> Result<Symbol<F>, GpuError> {
    static NVRTC: OnceLock<Library> = OnceLock::new();
    // SAFETY: opening runs NVRTC's own initialisers.
    let open = |flags| NAMES.iter().find_map(|name| unsafe { Library::open(Some(*name), RTLD_NOW | flags) }.ok());
    let library = match NVRTC.get() {
        Some(library) => library,
        None => open(RTLD_NOLOAD).or_else(|| open(0)).map(|library| NVRTC.get_or_init(|| library)).ok_or(MISSING)?,
    };
    // SAFETY: the callers give the types of nvrtc.h, and the library stays open.
    unsafe { library.get(name.as_bytes()) }.map_err(|_| MISSING)
}

/// NVRTC's major and minor version, if it tells.
fn version() -> Option<(c_int, c_int)> {
    let (get, mut major, mut minor) =
        (function::<unsafe extern "C" fn(*mut c_int, *mut c_int) -> c_int>("nvrtcVersion").ok()?, 0, 0);
    // SAFETY: both point to numbers.
    (unsafe { get(&raw mut major, &raw mut minor) } == 0).then_some((major, minor))
}

fn checked(doing: &str, result: c_int) -> Result<(), GpuError> {
    if result == 0 { Ok(()) } else { Err(GpuError::Compile(format!("{doing} failed with NVRTC error {result}"))) }
}

impl Drop for Program {
    fn drop(&mut self) {
        if let Ok(destroy) = function::<unsafe extern "C" fn(*mut Handle) -> c_int>("nvrtcDestroyProgram") {
            // SAFETY: made by `new`, and not used any more.
            unsafe { destroy(&raw mut self.0) };
        }
    }
}

impl Program {
    fn new(text: &CStr) -> Result<Self, GpuError> {
        type Create = unsafe extern "C" fn(*mut Handle, *const c_char, *const c_char, c_int, Texts, Texts) -> c_int;
        let (create, mut handle) = (function::<Create>("nvrtcCreateProgram")?, null_mut());
        // SAFETY: the text ends in a zero; a program may have no name and no headers.
        checked("nvrtcCreateProgram", unsafe { create(&raw mut handle, text.as_ptr(), null(), 0, null(), null()) })?;
        Ok(Self(handle))
    }

    /// What the function `get` gives, whose size the function of that name with `Size` tells.
    fn output(&self, get: &str) -> Result<Vec<u8>, GpuError> {
        let size = function::<unsafe extern "C" fn(Handle, *mut usize) -> c_int>(&format!("{get}Size"))?;
        let (read, mut bytes) = (function::<unsafe extern "C" fn(Handle, *mut u8) -> c_int>(get)?, 0);
        // SAFETY: the program lives.
        checked(get, unsafe { size(self.0, &raw mut bytes) })?;
        let mut output = vec![0; bytes];
        // SAFETY: the buffer is as long as NVRTC says.
        checked(get, unsafe { read(self.0, output.as_mut_ptr()) })?;
        Ok(output)
    }

    fn compile(&self, options: &[&CStr]) -> Result<Vec<u8>, GpuError> {
        let compile = function::<unsafe extern "C" fn(Handle, c_int, Texts) -> c_int>("nvrtcCompileProgram")?;
        let options: Vec<*const c_char> = options.iter().map(|option| option.as_ptr()).collect();
        // SAFETY: the program lives, and each option ends in a zero.
        match unsafe { compile(self.0, options.len() as c_int, options.as_ptr()) } {
            0 => self.output("nvrtcGetCUBIN"),
            error => {
                let log = self.output("nvrtcGetProgramLog")?;
                Err(GpuError::Compile(format!("NVRTC error {error}: {}", String::from_utf8_lossy(&log).trim_end_matches('\0'))))
            }
        }
    }
}

/// Compiles `text` for the device of `context`, and loads it there.
pub(super) fn load_module(context: &Arc<CudaContext>, text: &str) -> Result<Arc<CudaModule>, GpuError> {
    let _long_call = LongCall::begin();
    let code = machine_code(text, doing("asking for the compute capability", context.compute_capability())?)?;
    doing("loading the kernels", context.load_module(Ptx::from_binary(code)))
}

/// The machine code (an ELF image) of CUDA C++ for devices of one compute capability. A node loads its kernels several times
/// while it starts, so each text is compiled once, and kept on disk for the next start.
///
/// # Errors
/// [`GpuError::Library`] without NVRTC, [`GpuError::Compile`] when it refuses the text or does not know such devices.
pub fn machine_code(text: &str, (major, minor): (i32, i32)) -> Result<Vec<u8>, GpuError> {
    static COMPILED: Mutex<BTreeMap<(CString, CString), Vec<u8>>> = Mutex::new(BTreeMap::new());
    let terminated = |text: &str| CString::new(text).map_err(|error| GpuError::Compile(error.to_string()));
    let (text, architecture) = (terminated(text)?, terminated(&format!("--gpu-architecture=sm_{major}{minor}"))?);
    let (compiled, key) = (|| COMPILED.lock().unwrap_or_else(PoisonError::into_inner), (text, architecture));
    if let Some(code) = compiled().get(&key) {
        return Ok(code.clone());
    }
    let options = [&key.1, c"--std=c++17"];
    let compile = || Program::new(&key.0)?.compile(&options);
    let code = match version() {
        Some(version) => {
            millrace_files::cache::remembered("kernels", format!("{version:?} {options:?} {:?}", key.0).as_bytes(), compile)?
        }
        None => compile()?,
    };
    compiled().insert(key, code.clone());
    Ok(code)
}

#[cfg(test)]
mod tests {
    mod slow {
        use std::path::PathBuf;

        use super::super::*;
        use crate::cuda::sparse::Module;
        use crate::cuda::{CellShape, DeltaShape, open_library, ops_text, text};
        use millrace_simd::attention::DecodeShape;
        use millrace_simd::element::Element;

        /// Four registers, which stay in the L1 cache.
        const SPILLED_BYTES_MAX: usize = 16;

        /// The assembler's warnings about kernels that keep more than that in memory.
        fn spills(text: &str, architecture: &CStr, more: &[&CStr]) -> Vec<String> {
            let program = Program::new(&CString::new(text).unwrap()).unwrap();
            program.compile(&[&[architecture, c"--std=c++17", c"--ptxas-options=--warn-on-spills"], more].concat()).unwrap();
            let log = program.output("nvrtcGetProgramLog").unwrap();
            let bytes = |line: &str| line.split_once(" bytes spill stores")?.0.rsplit(' ').next()?.parse::<usize>().ok();
            String::from_utf8_lossy(&log).lines().filter(|line| bytes(line) > Some(SPILLED_BYTES_MAX)).map(str::to_owned).collect()
        }

        #[test]
        fn nvrtc_spills_at_most_a_few_registers() {
            check_spills(&[90]);
        }

        #[test]
        fn extended_nvrtc_spills_as_few_on_other_cards() {
            check_spills(&[80, 100, 120]);
        }

        fn check_spills(capabilities: &[u32]) {
            let fetched = || PathBuf::from(std::env::var_os("HOME").unwrap()).join(".cache/millrace/nvrtc-13.2/lib");
            let directory = std::env::var_os("MILLRACE_NVRTC").filter(|path| !path.is_empty()).map_or_else(fetched, PathBuf::from);
            for name in ["libnvrtc-builtins.so.13.2", "libnvrtc.so.13"] {
                open_library(&directory.join(name)).expect("`make setup-test` fetches NVRTC");
            }
            let element = Element::Bf16;
            let shape = DecodeShape { heads: 32, kv_heads: 8, head_dim: 128, latent: None, block_tokens: 16, element, scale: 0.1 };
            let attention = text(&shape).unwrap();
            assert!(!spills(&attention, c"--gpu-architecture=sm_90", &[c"--maxrregcount=24"]).is_empty(), "the log names spills");
            let delta = DeltaShape::new([16, 32], [128, 128], 4, element);
            let kimi = DeltaShape { heads: [32, 32], kimi: true, sigmoid_gate: true, ..delta };
            let [delta, kimi] = [delta, kimi].map(|shape| shape.text().unwrap());
            let mut found = Vec::new();
            let sparse = [
                Module::Entries,
                Module::Scores { dim: 128, is_aligned: true },
                Module::Attention { key_dim: 576, value_dim: 512, is_aligned: true },
            ];
            let sparse = sparse.into_iter().flat_map(|module| [false, true].map(|is_fp8| module.text(element, is_fp8).unwrap()));
            let latent = DecodeShape { heads: 16, kv_heads: 1, head_dim: 576, latent: Some(512), ..shape };
            let latent = [false, true].map(|is_fp8| CellShape::new(latent, is_fp8).text().unwrap());
            for text in [attention, ops_text(element).unwrap(), delta, kimi].into_iter().chain(sparse).chain(latent) {
                for number in capabilities {
                    let architecture = CString::new(format!("--gpu-architecture=sm_{number}")).unwrap();
                    found.extend(spills(&text, &architecture, &[]).iter().map(|line| format!("{architecture:?}: {line}")));
                }
            }
            assert!(found.is_empty(), "{found:#?}");
        }
    }
}
