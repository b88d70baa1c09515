//! The CUDA backend's fast paths that the flags leave on. Each has a plain path through LibTorch's own operators.
//!
//! A backend is given its [`FastPaths`] when it loads. By then `probe` has turned off those that are wrong on this device.

use std::collections::BTreeMap;

use clap::ValueEnum;
pub(crate) use millrace_options::FastPath;
use millrace_options::FastPathFlags;
use tch::Device;

/// The fast paths that a backend may use, where its device and model have them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
pub(crate) struct FastPaths {
    /// A bit for each path.
    off: u16,
    /// Whether the tests' mock driver runs our kernels on CPU tensors.
    mock_driver: bool,
    /// Cascade attention, which only the CPU backend has.
    pub(crate) cascade: bool,
    /// Whether a step may read more blocks than the device holds, if the model allows that.
    pub(crate) kv_offload: bool,
    /// Whether `probe` has checked them. Loading then checks what that could not: the real pool, and the all-reduce.
    pub(crate) is_checked: bool,
}

/// What a loaded model really computes with.
#[derive(Debug, Default)]
pub(crate) struct Used {
    pub(crate) paths: Vec<FastPath>,
    /// How many weight matrices each kind of matmul has. A layer's experts count as one.
    pub(crate) matmuls: BTreeMap<&'static str, usize>,
}

impl FastPaths {
    pub(crate) const ALL: Self = Self { off: 0, mock_driver: false, cascade: true, kv_offload: false, is_checked: false };
    /// The mock driver must be loaded. vLLM's kernels are off.
    #[cfg(test)]
    pub(crate) const ALL_ON_MOCK_DRIVER: Self = Self { mock_driver: true, ..Self::ALL }
        .without(FastPath::FusedMoe)
        .without(FastPath::MarlinMoe)
        .without(FastPath::Marlin)
        .without(FastPath::PagedFlash)
        .without(FastPath::SparseTopK);

    /// Every path, each after those that it needs. Graphs come last, because they replay all the others.
    pub(crate) fn each() -> impl Iterator<Item = FastPath> {
        FastPath::value_variants().iter().copied().filter(|path| *path != FastPath::Graphs).chain([FastPath::Graphs])
    }

    /// With every path off.
    #[must_use]
    pub(crate) fn plain(self) -> Self {
        Self::each().fold(self, Self::without)
    }

    #[must_use]
    pub(crate) fn checked(self, is_checked: bool) -> Self {
        Self { is_checked, ..self }
    }

    #[must_use]
    pub(crate) const fn offloading_kv(self, kv_offload: bool) -> Self {
        Self { kv_offload, ..self }
    }

    pub(crate) fn has(self, path: FastPath) -> bool {
        let needs: &[FastPath] = match path {
            FastPath::Graphs | FastPath::ChunkedScan | FastPath::GroupedGemm | FastPath::SparseAttention => &[FastPath::Kernels],
            FastPath::SparseTopK => &[FastPath::SparseAttention],
            FastPath::SparseFlash => &[FastPath::SparseAttention, FastPath::PagedFlash],
            FastPath::Marlin | FastPath::MarlinMoe => &[FastPath::Kernels, FastPath::PackedMatmul],
            _ => &[],
        };
        self.off & (1 << path as u8) == 0 && needs.iter().all(|needed| self.has(*needed))
    }

    #[must_use]
    pub(crate) const fn without(self, path: FastPath) -> Self {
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

impl From<&FastPathFlags> for FastPaths {
    fn from(flags: &FastPathFlags) -> Self {
        let off = flags.disable_fast_paths.iter().copied().chain(flags.enforce_eager.then_some(FastPath::Graphs));
        let all = Self { mock_driver: flags.mock_driver, ..Self::ALL };
        off.fold(Self { cascade: !flags.disable_cascade_attn, ..all }, Self::without)
    }
}
