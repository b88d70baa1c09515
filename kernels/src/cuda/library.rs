//! Opening shared libraries for good: LibTorch's CUDA half registers itself with LibTorch when it is opened, and NVRTC is found by name
//! afterwards only when it is open already.

#![allow(unsafe_code)]

use std::error::Error;
use std::ffi::{c_int, c_void};
use std::path::{Path, PathBuf};

use libloading::os::unix::{Library, RTLD_GLOBAL, RTLD_NOW};

/// A library could not be opened.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct LibraryError {
    /// Which.
    pub path: PathBuf,
    /// What the loader said; it names the file.
    pub reason: String,
}

/// Opens a library with everything that it needs, for as long as the process lives.
///
/// # Errors
/// [`LibraryError`]: it, or a library that it needs, is not there or cannot be used.
pub fn open_library(path: &Path) -> Result<(), LibraryError> {
    // SAFETY: opening runs the library's own initialisers. The callers name LibTorch's and NVIDIA's libraries beside the LibTorch in use.
    let library = unsafe { Library::open(Some(path), RTLD_NOW | RTLD_GLOBAL) };
    // The loader's own words are the error's source.
    let said = |error: libloading::Error| error.source().map_or_else(|| error.to_string(), ToString::to_string);
    let library = library.map_err(|error| LibraryError { path: path.to_owned(), reason: said(error) })?;
    std::mem::forget(library);
    Ok(())
}

/// Has LibTorch do without cuDNN's attention, which it prefers on Hopper and Blackwell: that is planned anew, for some 0.4 s, for each length of a
/// chunk and context. Nothing that `tch` has reaches this setting, so LibTorch's own functions are called by their names; `false` where it has
/// none such.
pub fn leave_cudnn_attention() -> bool {
    let process = Library::this();
    // SAFETY: these are `at::Context &at::globalContext()` and `void at::Context::setSDPUseCuDNN(bool)`. A method takes its object first, and the
    // context lives as long as the process.
    unsafe {
        let context = process.get::<unsafe extern "C" fn() -> *mut c_void>(b"_ZN2at13globalContextEv");
        let set = process.get::<unsafe extern "C" fn(*mut c_void, bool)>(b"_ZN2at7Context14setSDPUseCuDNNEb");
        let (Ok(context), Ok(set)) = (context, set) else { return false };
        set(context(), false);
    }
    true
}

/// Major and minor version of the LibTorch in this process; `None` if there is none, or one that is too old to tell.
#[must_use]
pub fn libtorch_version() -> Option<(u8, u8)> {
    let process = Library::this();
    // SAFETY: this is `uint64_t aoti_torch_abi_version()` of LibTorch's stable C interface.
    let version = unsafe { process.get::<unsafe extern "C" fn() -> u64>(b"aoti_torch_abi_version").ok()?() };
    let [major, minor, ..] = version.to_be_bytes();
    Some((major, minor))
}

/// The newest CUDA that NVIDIA's driver supports, as 1000 times the major plus 10 times the minor version; `None` without a driver.
#[must_use]
pub fn driver_version() -> Option<u32> {
    let ask = || cuda_version(b"cuDriverGetVersion");
    ask().or_else(|| open_library(Path::new("libcuda.so.1")).ok().and_then(|()| ask()))
}

/// The version of the CUDA runtime in this process, as in [`driver_version`].
#[must_use]
pub fn runtime_version() -> Option<u32> {
    cuda_version(b"cudaRuntimeGetVersion")
}

fn cuda_version(function: &[u8]) -> Option<u32> {
    let (process, mut version) = (Library::this(), 0);
    // SAFETY: both functions are `int (int *)`, and need no initialisation.
    let result = unsafe { process.get::<unsafe extern "C" fn(*mut c_int) -> c_int>(function).ok()?(&raw mut version) };
    u32::try_from(version).ok().filter(|version| result == 0 && *version > 0)
}

/// Opens NVRTC where Python's packages put it, seen from the `lib` folder of their LibTorch. Where there is none, it has to be on the loader's own path:
/// LibTorch's zip has it under a name that nothing asks for.
pub fn open_nvrtc(libtorch: &Path) {
    for package in ["../../nvidia/cu13/lib", "../../nvidia/cuda_nvrtc/lib"].map(|folder| libtorch.join(folder)) {
        let Ok(entries) = std::fs::read_dir(package) else { continue };
        let mut found: Vec<PathBuf> = entries.filter_map(|entry| Some(entry.ok()?.path())).filter(|path| is_nvrtc(path)).collect();
        // The built-in functions before NVRTC, which looks for them by name.
        found.sort();
        found.iter().for_each(|path| drop(open_library(path)));
    }
}

/// `libnvrtc.so.13` or `libnvrtc-builtins.so.13.0`.
fn is_nvrtc(path: &Path) -> bool {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    name.starts_with("libnvrtc.so.") || name.starts_with("libnvrtc-builtins.so.")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_there_is_named() {
        let error = open_library(Path::new("/nowhere/libtorch_cuda.so")).unwrap_err();
        assert!(error.to_string().contains("/nowhere/libtorch_cuda.so"), "{error}");
        assert_eq!(error.path, Path::new("/nowhere/libtorch_cuda.so"));
        open_nvrtc(Path::new("/nowhere"));
        assert!(!leave_cudnn_attention(), "there is no LibTorch here");
        assert_eq!((libtorch_version(), runtime_version()), (None, None));
        let named = ["libnvrtc.so.13", "libnvrtc-builtins.so.13.0", "libnvrtc.alt.so.13", "libnvrtc_static.a"];
        assert_eq!(named.map(|name| is_nvrtc(Path::new(name))), [true, true, false, false]);
    }
}
