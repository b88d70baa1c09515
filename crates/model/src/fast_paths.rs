//! The CUDA backend's fast paths, and the flags that turn them off. Each has a plain path through LibTorch's own operators.
//!
//! A backend is given its [`FastPaths`] when it loads. By then `probe` has turned off those that are wrong on this device.

use clap::{Args, ValueEnum};
use tch::Device;

/// A way to compute that is faster than LibTorch's plain operators, and must agree with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum FastPath {
    /// Millrace's own CUDA kernels
    Kernels,
    /// LibTorch's flash attention operator
    Flash,
    /// Matmuls on weights that stay quantised
    PackedMatmul,
    /// CUDA graphs for decode steps; they need `kernels`
    Graphs,
}

impl FastPath {
    /// Each comes after those that it needs.
    pub(crate) const ALL: [Self; 4] = [Self::Kernels, Self::Flash, Self::PackedMatmul, Self::Graphs];
}

impl std::fmt::Display for FastPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// The fast paths that a backend may use, where its device and model have them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct FastPaths {
    /// A bit for each path.
    off: u8,
    /// Whether the tests' mock driver runs our kernels on CPU tensors.
    mock_driver: bool,
    /// Cascade attention, which only the CPU backend has.
    pub(crate) cascade: bool,
}

impl FastPaths {
    pub(crate) const ALL: Self = Self { off: 0, mock_driver: false, cascade: true };
    /// The mock driver must be loaded.
    pub(crate) const ALL_ON_MOCK_DRIVER: Self = Self { mock_driver: true, ..Self::ALL };

    pub(crate) fn has(self, path: FastPath) -> bool {
        self.off & (1 << path as u8) == 0 && (path != FastPath::Graphs || self.has(FastPath::Kernels))
    }

    #[must_use]
    pub(crate) fn without(self, path: FastPath) -> Self {
        Self { off: self.off | (1 << path as u8), ..self }
    }

    #[must_use]
    pub(crate) fn with(self, path: FastPath) -> Self {
        Self { off: self.off & !(1 << path as u8), ..self }
    }

    /// The driver's number of the device that has tensors on `device`. `None` for the CPU, unless the mock driver stands in.
    pub(crate) fn driver_of(self, device: Device) -> Option<usize> {
        match device {
            Device::Cuda(ordinal) => Some(ordinal),
            _ => self.mock_driver.then_some(0),
        }
    }

    /// As [`Self::driver_of`], if our kernels run there.
    pub(crate) fn kernels_on(self, device: Device) -> Option<usize> {
        self.driver_of(device).filter(|_| self.has(FastPath::Kernels))
    }
}

/// The flags that choose fast paths.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct FastPathArgs {
    /// Do not use CUDA graphs; the same as --disable-fast-paths graphs
    #[arg(long, env = "MILLRACE_ENFORCE_EAGER")]
    enforce_eager: bool,
    /// Fast paths of a GPU to replace with LibTorch's plain operators
    #[arg(long, env = "MILLRACE_DISABLE_FAST_PATHS", value_delimiter = ',', value_name = "PATHS")]
    disable_fast_paths: Vec<FastPath>,
    /// Do not compare a GPU's fast paths with the plain operators at startup
    #[arg(long, env = "MILLRACE_SKIP_FAST_PATH_CHECK")]
    pub(crate) skip_fast_path_check: bool,
    /// On a CPU, read a shared prefix's KV once for each sequence; results are the same
    #[arg(long, env = "MILLRACE_DISABLE_CASCADE_ATTN")]
    disable_cascade_attn: bool,
    /// Run the CUDA decoder and its kernels on the CPU, with the mock driver on the loader's path: for tests
    #[arg(long, hide = true, env = "MILLRACE_MOCK_DRIVER")]
    pub(crate) mock_driver: bool,
}

impl FastPathArgs {
    pub(crate) fn paths(&self) -> FastPaths {
        let off = self.disable_fast_paths.iter().copied().chain(self.enforce_eager.then_some(FastPath::Graphs));
        let all = if self.mock_driver { FastPaths::ALL_ON_MOCK_DRIVER } else { FastPaths::ALL };
        off.fold(FastPaths { cascade: !self.disable_cascade_attn, ..all }, FastPaths::without)
    }
}
