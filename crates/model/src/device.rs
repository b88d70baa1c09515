//! Which device computes: the processor, or a CUDA device. LibTorch's CUDA half is opened here, when it is asked for: the program is linked
//! against the half for processors alone, so one build serves machines with and without a device.

pub mod gpu_check;
pub(crate) mod probe;

use std::path::{Path, PathBuf};

use millrace_kernels::cuda::{self, LibraryError, leave_cudnn_attention, open_library, open_nvrtc};
use millrace_options::{StepSize, defaults};
use tch::{Cuda, Device, Tensor};

use crate::fast_paths::FastPaths;

/// LibTorch's CUDA half.
const CUDA_LIBRARY: &str = "libtorch_cuda.so";
/// Its solvers, which LibTorch opens later by name.
const LINALG_LIBRARY: &str = "libtorch_cuda_linalg.so";
/// Creates c10d's NCCL backend. `deploy/fetch.py` compiles it.
const NCCL_LIBRARY: &str = "libmillrace_nccl.so";
/// Names the folder of all three.
const CUDA_VARIABLE: &str = "MILLRACE_LIBTORCH_CUDA";
/// Where `deploy/fetch.py` puts them in its cache.
const FETCHED_CUDA: &str = "libtorch-2.16.0-cuda/torch/lib";
/// The LibTorch that `tch` is built for.
const LIBTORCH_VERSION: (u8, u8) = (2, 16);
/// What of LibTorch every node has loaded.
const CPU_LIBRARY: &str = "libtorch_cpu.so";
/// What `kernels/tests/cuda/driver.cpp` calls its device.
const MOCK_DEVICE: &str = "mock driver (not a GPU)";

/// What an operator asks for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The processor.
    #[default]
    Cpu,
    /// A CUDA device, by number.
    Cuda(usize),
}

/// Why a device cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    /// LibTorch is not loaded from a file that can be found.
    #[error("where LibTorch was loaded from cannot be told")]
    Unplaced,
    /// LibTorch, its CUDA half or the driver is missing or of a wrong version.
    #[error(transparent)]
    Half(#[from] LibraryError),
    /// No device, or a driver that is too old for this LibTorch.
    #[error("LibTorch finds no CUDA device: is there one, and a driver for it?")]
    None,
    /// The number is too high.
    #[error("there is no cuda:{ordinal}: LibTorch finds {count}, from cuda:0 on")]
    Range {
        /// Asked for.
        ordinal: usize,
        /// Devices.
        count: usize,
    },
}

impl DeviceChoice {
    /// The device, ready for LibTorch. Comes before anything else asks LibTorch about devices: it looks for its CUDA half only once.
    ///
    /// # Errors
    /// [`DeviceError`] for a CUDA device that cannot be used.
    pub fn open(self) -> Result<Device, DeviceError> {
        millrace_simd::isa::check_hidden_features()
            .map_err(|unknown| LibraryError { path: PathBuf::new(), reason: unknown.to_string() })?;
        let loaded = libtorch_folder(&std::fs::read_to_string("/proc/self/maps").unwrap_or_default());
        // `tch` has the same switch for its check at build time.
        if std::env::var_os("LIBTORCH_BYPASS_VERSION_CHECK").is_none() {
            check_libtorch(cuda::libtorch_version(), loaded.as_deref().unwrap_or(Path::new("this process")))?;
        }
        let Self::Cuda(ordinal) = self else { return Ok(Device::Cpu) };
        open_cuda_half(&loaded.ok_or(DeviceError::Unplaced)?)?;
        check_driver(cuda::driver_version(), cuda::runtime_version())?;
        if !leave_cudnn_attention() {
            tracing::warn!("this LibTorch cannot do without cuDNN's attention; prompts of new lengths may take longer");
        }
        match usize::try_from(Cuda::device_count()).unwrap_or(0) {
            0 => Err(DeviceError::None),
            count if ordinal >= count => Err(DeviceError::Range { ordinal, count }),
            _ => Ok(Device::Cuda(ordinal)),
        }
    }
}

impl From<millrace_options::Device> for DeviceChoice {
    fn from(device: millrace_options::Device) -> Self {
        device.cuda.map_or(Self::Cpu, Self::Cuda)
    }
}

impl std::str::FromStr for DeviceChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<millrace_options::Device>().map(Into::into)
    }
}

impl std::fmt::Display for DeviceChoice {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Cpu => f.write_str("cpu"),
            Self::Cuda(ordinal) => write!(f, "cuda:{ordinal}"),
        }
    }
}

/// The default step of a GPU. `None` if the driver does not know it.
pub(crate) fn default_step(ordinal: usize) -> Option<StepSize> {
    cuda::driver_version()?;
    let (name, (_, total_bytes)) = (cuda::device_name(ordinal).ok()?, cuda::device_memory(ordinal).ok()?);
    Some(defaults::gpu_step(&name, total_bytes))
}

/// After some errors, such as an illegal address, a CUDA context refuses everything for as long as the process lives.
pub(crate) fn is_lost(device: Device) -> bool {
    let there = Tensor::f_from_slice(&[1.0f32]).and_then(|one| one.f_to_device(device));
    there.and_then(|one| one.f_to_device(Device::Cpu)).is_err()
}

/// Refuses the mock driver for a GPU, and any other driver for CPU tensors.
pub(crate) fn check_mock_driver(device: Device, paths: FastPaths) -> Result<(), DeviceError> {
    let Some(ordinal) = paths.driver_of(device) else { return Ok(()) };
    let is_mock = cuda::driver_version().is_some() && cuda::device_name(ordinal).is_ok_and(|name| name == MOCK_DEVICE);
    let refuse = |reason: &str| Err(LibraryError { path: "libcuda.so.1".into(), reason: reason.into() }.into());
    match (device.is_cuda(), is_mock) {
        (true, true) => refuse("the CUDA driver on the loader's path is the mock of Millrace's tests, not a GPU's"),
        (false, false) => refuse("--mock-driver is for tests, and needs their mock driver on the loader's path"),
        (false, true) => {
            tracing::warn!("this node runs on the tests' mock driver, not on a GPU");
            Ok(())
        }
        (true, false) => Ok(()),
    }
}

fn check_libtorch(version: Option<(u8, u8)>, folder: &Path) -> Result<(), LibraryError> {
    if version == Some(LIBTORCH_VERSION) {
        return Ok(());
    }
    let (major, minor) = LIBTORCH_VERSION;
    let found = version.map_or_else(|| "an older version".into(), |(major, minor)| format!("version {major}.{minor}"));
    let reason = format!(
        "this program needs LibTorch {major}.{minor}, but {} has {found}; take that folder off LD_LIBRARY_PATH, or install torch {major}.{minor} there",
        folder.display()
    );
    Err(LibraryError { path: folder.join(CPU_LIBRARY), reason })
}

/// Versions are CUDA's. A driver runs every runtime of its own major version, and older ones.
fn check_driver(driver: Option<u32>, runtime: Option<u32>) -> Result<(), LibraryError> {
    let refuse = |reason: String| Err(LibraryError { path: "libcuda.so.1".into(), reason });
    let name = |version: u32| format!("CUDA {}.{}", version / 1000, version % 1000 / 10);
    match (driver, runtime) {
        (None, _) => {
            refuse("no CUDA device: NVIDIA's driver (libcuda.so.1) is not installed, or not mounted into this container".into())
        }
        (Some(driver), Some(runtime)) if driver / 1000 < runtime / 1000 => refuse(format!(
            "NVIDIA's driver is too old: it supports {}, and this LibTorch needs {}{}",
            name(driver),
            name(runtime),
            if runtime / 1000 == 13 { " (driver 580 or newer)" } else { "" }
        )),
        _ => Ok(()),
    }
}

/// Folders that may have the CUDA half, best first. `loaded` has the half in use.
fn cuda_folders(loaded: &Path, named: Option<PathBuf>, home: Option<PathBuf>) -> Vec<PathBuf> {
    if let Some(named) = named {
        return vec![named];
    }
    let caches = [loaded.parent().and_then(Path::parent).map(Path::to_owned), home.map(|home| home.join(".cache/millrace"))];
    let mut folders = vec![loaded.to_owned()];
    folders.extend(caches.into_iter().flatten().map(|cache| cache.join(FETCHED_CUDA)));
    folders.dedup();
    folders
}

fn open_cuda_half(loaded: &Path) -> Result<(), LibraryError> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let folders = cuda_folders(loaded, variable(CUDA_VARIABLE), variable("HOME"));
    let Some(folder) = folders.iter().find(|folder| folder.join(CUDA_LIBRARY).exists()) else {
        let places = folders.iter().map(|folder| folder.display().to_string()).collect::<Vec<_>>().join(", ");
        let reason = format!(
            "there is no {CUDA_LIBRARY} in {places}; run `make setup-cuda` (in a package, `python3 setup/fetch.py cuda`), \
             or set {CUDA_VARIABLE} to the lib folder of torch 2.16 for CUDA"
        );
        return Err(LibraryError { path: CUDA_LIBRARY.into(), reason });
    };
    // First, so that nothing opens a system toolkit's under the same name.
    open_nvrtc(folder);
    open_library(&folder.join(CUDA_LIBRARY)).map_err(|LibraryError { path, reason }| {
        let reason = match reason.contains("undefined symbol") {
            true => format!("{} is of another build of LibTorch than the 2.16 in {}", path.display(), loaded.display()),
            false => format!("{} cannot be opened: {reason}", path.display()),
        };
        LibraryError { path, reason: reason + "; `make setup-cuda` fetches the matching libraries" }
    })?;
    // LibTorch would look for it beside the half in use. Only models with recurrent layers need it, and they report its absence.
    if folder != loaded {
        drop(open_library(&folder.join(LINALG_LIBRARY)));
    }
    Ok(())
}

/// Opens what several GPUs need besides LibTorch's CUDA half, which must be open. It is beside that, or on the loader's path.
pub(crate) fn open_nccl() -> Result<(), LibraryError> {
    let mappings = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let beside = folder_of(CUDA_LIBRARY, &mappings).map(|folder| folder.join(NCCL_LIBRARY)).filter(|path| path.exists());
    open_library(&beside.unwrap_or_else(|| NCCL_LIBRARY.into())).map_err(|LibraryError { path, reason }| {
        let reason = format!(
            "{reason}; `make setup-cuda` builds it (in a package, `python3 setup/fetch.py cuda`; with pip, the `cuda` extra)"
        );
        LibraryError { path, reason }
    })
}

/// The folder of LibTorch's CUDA half, if that is open.
pub(crate) fn cuda_folder() -> Option<PathBuf> {
    folder_of(CUDA_LIBRARY, &std::fs::read_to_string("/proc/self/maps").ok()?)
}

/// The folder that LibTorch was loaded from, as the system's list of this process's mappings says.
fn libtorch_folder(mappings: &str) -> Option<PathBuf> {
    folder_of(CPU_LIBRARY, mappings)
}

fn folder_of(library: &str, mappings: &str) -> Option<PathBuf> {
    let paths = mappings.lines().filter_map(|line| Some(Path::new(&line[line.find('/')?..])));
    let mut found = paths.filter(|path| path.file_name().is_some_and(|name| name == library));
    Some(found.next()?.parent()?.to_owned())
}

/// The PCI address of a GPU. `None` if the driver does not tell: opening the device then says why.
#[must_use]
pub fn pci_address(ordinal: usize) -> Option<String> {
    cuda::device_pci_address(ordinal).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn choices_are_read_and_written() {
        for choice in [DeviceChoice::Cpu, DeviceChoice::Cuda(0), DeviceChoice::Cuda(7)] {
            assert_eq!(choice.to_string().parse(), Ok(choice));
        }
        for wrong in ["", "cuda", "cuda:", "cuda:-1", "cuda:x", "gpu:0", "CPU"] {
            assert!(wrong.parse::<DeviceChoice>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn libtorch_is_found_where_it_was_loaded_from() {
        let mappings = "55d0-55d1 r--p 0000 fe:00 12 /usr/bin/node\n\
                        7f00-7f10 r-xp 0000 fe:00 13                         /opt/a torch/lib/libtorch_cpu.so\n7ffd-7ffe rw-p 0 00:00 0 [stack]\n";
        assert_eq!(libtorch_folder(mappings), Some("/opt/a torch/lib".into()));
        assert_eq!(libtorch_folder("55d0-55d1 r--p 0000 fe:00 12 /usr/lib/libtorch_cpu.so.old\n"), None);
    }

    #[test]
    fn wrong_versions_are_named() {
        assert_eq!(cuda::libtorch_version(), Some(LIBTORCH_VERSION));
        let torch = check_libtorch(Some((2, 13)), Path::new("/py/torch/lib")).unwrap_err().to_string();
        assert!(torch.contains("needs LibTorch 2.16, but /py/torch/lib has version 2.13"), "{torch}");
        let driver = |driver, runtime| check_driver(driver, Some(runtime)).map_err(|error| error.to_string());
        assert!(driver(None, 13_000).unwrap_err().contains("no CUDA device"));
        assert!(
            driver(Some(12_080), 13_000).unwrap_err().contains("supports CUDA 12.8, and this LibTorch needs CUDA 13.0 (driver 580")
        );
        assert_eq!([driver(Some(13_000), 13_010), driver(Some(13_000), 12_080)], [Ok(()), Ok(())]);
    }

    #[test]
    fn the_cuda_half_is_looked_for_beside_libtorch_and_in_the_cache() {
        let folders = |loaded: &str, named: Option<&str>| cuda_folders(Path::new(loaded), named.map(Into::into), Some("/h".into()));
        let (cpu, cuda) = ("/h/.cache/millrace/libtorch-2.16.0-cpu/lib", "/h/.cache/millrace/libtorch-2.16.0-cuda/torch/lib");
        assert_eq!(folders(cpu, None), [cpu, cuda].map(PathBuf::from));
        assert_eq!(folders("/opt/millrace/lib", None).last(), Some(&cuda.into()));
        assert_eq!(folders(cpu, Some("/own")), [PathBuf::from("/own")]);
    }

    #[test]
    fn this_libtorch_can_do_without_cudnn() {
        assert!(leave_cudnn_attention());
    }

    /// This LibTorch is the one that `make setup` fetches, unless the user brought one with CUDA.
    #[test]
    fn a_device_that_cannot_be_used_is_an_error_that_says_why() {
        assert_eq!(DeviceChoice::Cpu.open().expect("there is always a processor"), Device::Cpu);
        let error = DeviceChoice::Cuda(4096).open().expect_err("no machine has so many").to_string();
        assert!(["libtorch_cuda.so", "no CUDA device", "too old", "cuda:4096"].iter().any(|part| error.contains(part)), "{error}");
    }
}
