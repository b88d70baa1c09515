//! For tests: loads the stand-ins for the CUDA driver and the flash operator from `kernels/tests/cuda`, which work on CPU tensors.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use millrace_kernels::cuda::{Ops, open_library};
use millrace_simd::element::Element;
use millrace_types::sampling::uniform;
use tch::{Kind, Tensor};

const FLAGS: &str = "-std=c++17 -O1 -U_FORTIFY_SOURCE -Wno-unknown-pragmas -shared -fPIC";

/// The real kernels and launch code in bf16, on emulated threads. The emulator runs one launch at a time, so hold this also while
/// an engine with `FastPaths::ALL_ON_MOCK_DRIVER` lives.
pub(crate) fn ops() -> MutexGuard<'static, Ops> {
    static OPS: LazyLock<Mutex<Ops>> = LazyLock::new(|| {
        // Compiled kernels are kept beside the test executable.
        let (folder, kernels) = (tempfile::tempdir().unwrap(), std::env::current_exe().unwrap().with_file_name("mock-kernels"));
        std::fs::create_dir_all(&kernels).unwrap();
        let (beside, to) = (sources().display().to_string(), kernels.display().to_string());
        let fault = fault_file().display().to_string();
        for name in ["libcuda.so", "libnvrtc.so"] {
            load(
                "driver.cpp",
                &folder.path().join(name),
                &[("BESIDE", &beside), ("FOLDER", &to), ("FLAGS", FLAGS), ("FAULT_FILE", &fault)],
            );
        }
        Mutex::new(Ops::open(0, Element::Bf16).unwrap())
    });
    OPS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A fault of `kernels/tests/cuda/driver.cpp`, which lasts while this lives. Hold [`ops`] meanwhile.
pub(super) struct Planted;

impl Planted {
    pub(super) fn new(fault: &str) -> Self {
        std::fs::write(fault_file(), fault).unwrap();
        Self
    }
}

impl Drop for Planted {
    fn drop(&mut self) {
        std::fs::remove_file(fault_file()).unwrap();
    }
}

fn fault_file() -> PathBuf {
    std::env::temp_dir().join(format!("millrace-mock-fault-{}", std::process::id()))
}

/// Gives the CPU device a flash operator, for the rest of the process. It appends a byte to `calls` for each call.
pub(super) fn load_flash(calls: &Path) {
    load("flash.cpp", &calls.with_file_name("libflash.so"), &[("CALLS", &calls.display().to_string())]);
}

/// A folder with the stand-in for vLLM's kernels under the names of their libraries.
pub(super) fn vllm() -> &'static Path {
    static FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
        let folder = std::env::current_exe().unwrap().with_file_name("mock-vllm");
        let mut script = Command::new(sources().join("build-vllm"));
        assert!(script.arg(concat!(env!("LIBTORCH"), "/include")).arg(&folder).status().unwrap().success());
        folder
    });
    &FOLDER
}

pub(super) fn tiny(model: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data").join(model)
}

/// Numbers in [-1, 1), in bf16.
pub(super) fn noise(sizes: &[i64], seed: u64) -> Tensor {
    let numbers: Vec<f64> = (0..sizes.iter().product::<i64>()).map(|i| 2.0 * uniform(seed, i as u64) - 1.0).collect();
    Tensor::from_slice(&numbers).reshape(sizes).to_kind(Kind::BFloat16)
}

pub(super) fn relative_error(got: &Tensor, want: &Tensor) -> f64 {
    assert_eq!(got.size(), want.size());
    let (got, want) = (got.to_kind(Kind::Float), want.to_kind(Kind::Float));
    ((got - &want).norm() / want.norm()).double_value(&[])
}

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../kernels/tests/cuda")
}

fn load(source: &str, library: &Path, strings: &[(&str, &str)]) {
    let mut compiler = Command::new(std::env::var("CXX").unwrap_or_else(|_| "c++".to_owned()));
    compiler.args(FLAGS.split(' ')).args(strings.iter().map(|(name, text)| format!("-D{name}=\"{text}\"")));
    compiler
        .arg(concat!("-I", env!("LIBTORCH"), "/include"))
        .arg(format!("-Wl,-soname,{}", library.file_name().unwrap().display()));
    let output = compiler.arg("-o").arg(library).arg(sources().join(source)).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    open_library(library).unwrap();
}
