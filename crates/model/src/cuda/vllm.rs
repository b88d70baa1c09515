//! vLLM's compiled kernels: where their libraries are, and which fast paths they give on a device.
//!
//! The libraries use only LibTorch's stable C interface, so they load without Python. Their schemas are internal to vLLM and change
//! between releases. `deploy/fetch.py` pins the wheel, and an operator with another schema is not used.

mod flash;
mod marlin;
mod moe;
mod top_k;

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use millrace_c10d::operator::open_operators;
use millrace_kernels::cuda::device_capability;
use tch::{Device, Kind};

pub(super) use self::flash::{PagedCall, PagedFlash, PagedRows};
pub(super) use self::marlin::{MarlinGemm, MarlinMoe, MarlinType, MarlinWeights};
pub(super) use self::moe::{Blocks, FusedMoe};
pub(super) use self::top_k::TopK;
use crate::fast_paths::{FastPath, FastPaths};

/// Names a folder like the wheel's `vllm`.
const VARIABLE: &str = "MILLRACE_VLLM_KERNELS";
/// What `deploy/fetch.py` calls that folder.
const FETCHED: &str = "vllm-kernels-0.32.0";
const TOO_OLD: &str = "they need compute capability 8.0";
const DENSE_LIBRARY: &str = "_C_stable_libtorch.abi3.so";
const MOE_LIBRARY: &str = "_moe_C_stable_libtorch.abi3.so";

/// The operators of one fast path.
pub(super) trait Kernels: Sized + 'static {
    const PATH: FastPath;

    /// What [`Self::open`] gave. A process uses one kind of GPU.
    fn opened() -> &'static OnceLock<Result<Self, String>>;

    /// For a GPU of this major compute capability.
    fn open(folder: &Path, major: i32) -> Result<Self, String>;

    /// `None` where the path is off or cannot be loaded, or does not take activations of `kind`. The tests' stand-ins, which run on
    /// the CPU, also take f32, so that tokens can be compared exactly.
    fn on(device: Device, kind: Kind, paths: FastPaths) -> Option<&'static Self> {
        load::<Self>(device, paths).filter(|_| kind == Kind::BFloat16 || !device.is_cuda())
    }
}

/// `paths` without those whose kernels cannot be loaded.
pub(crate) fn available(paths: FastPaths, device: Device) -> FastPaths {
    fn checked<K: Kernels>(paths: FastPaths, device: Device) -> FastPaths {
        if load::<K>(device, paths).is_some() { paths } else { paths.without(K::PATH) }
    }
    let checks = [checked::<FusedMoe>, checked::<MarlinMoe>, checked::<MarlinGemm>, checked::<PagedFlash>, checked::<TopK>];
    checks.iter().fold(paths, |paths, check| check(paths, device))
}

/// A warning with its cure, if a GPU lacks some of these `paths` that it could use.
pub(crate) fn missing_kernels(paths: FastPaths, device: Device, is_sparse: bool) -> Option<(String, String)> {
    fn fault<K: Kernels>(paths: FastPaths, device: Device) -> Option<(String, &'static String)> {
        let is_missing = device.is_cuda() && paths.has(K::PATH) && load::<K>(device, paths).is_none();
        K::opened()
            .get()?
            .as_ref()
            .err()
            .filter(|reason| is_missing && *reason != TOO_OLD)
            .map(|reason| (K::PATH.to_string(), reason))
    }
    let paths = if is_sparse { paths } else { paths.without(FastPath::SparseTopK) };
    let faults = [fault::<FusedMoe>, fault::<MarlinMoe>, fault::<MarlinGemm>, fault::<PagedFlash>, fault::<TopK>];
    let (names, reasons): (Vec<_>, Vec<_>) = faults.iter().filter_map(|fault| fault(paths, device)).unzip();
    let what = format!("vLLM's kernels cannot be used, so these fast paths are off: {}", names.join(", "));
    Some((what, format!("{}; --disable-fast-paths {} accepts that", reasons.first()?, names.join(","))))
}

fn load<K: Kernels>(device: Device, paths: FastPaths) -> Option<&'static K> {
    let ordinal = paths.driver_of(device).filter(|_| paths.has(K::PATH))?;
    let named = named_folder();
    if !device.is_cuda() && named.is_none() {
        return None;
    }
    let open = || match device_capability(ordinal).map_err(|error| error.to_string())? {
        (major @ 8.., _) => K::open(&folder(named, device)?, major),
        _ => Err(TOO_OLD.to_owned()),
    };
    let warn = |reason: &String| tracing::warn!(path = %K::PATH, %reason, "vLLM's kernels cannot be used, so a fast path is off");
    K::opened().get_or_init(|| open().inspect_err(warn)).as_ref().ok()
}

#[cfg(not(test))]
fn named_folder() -> Option<PathBuf> {
    std::env::var_os(VARIABLE).filter(|value| !value.is_empty()).map(PathBuf::from)
}

#[cfg(test)]
fn named_folder() -> Option<PathBuf> {
    Some(super::mocks::vllm().to_owned())
}

/// Finds the libraries, and opens `libtorch.so`, which they name but have no path to.
fn folder(named: Option<PathBuf>, device: Device) -> Result<PathBuf, String> {
    let torch = crate::device::cuda_folder().filter(|_| device.is_cuda());
    let places = named.map_or_else(|| places(torch.as_deref(), std::env::home_dir()), |named| vec![named]);
    let Some(folder) = places.iter().find(|place| place.is_dir()) else {
        let places = places.iter().map(|place| place.display().to_string()).collect::<Vec<_>>().join(", ");
        return Err(format!(
            "they are not in {places}; run `make setup-cuda` (in a package, `python3 setup/fetch.py cuda`; with pip, \
             the `cuda` extra), or set {VARIABLE}"
        ));
    };
    torch.map_or(Ok(()), |torch| open_operators(&torch.join("libtorch.so")))?;
    Ok(folder.clone())
}

/// Beside the `torch` of `torch/lib`, as in the image; beside its parent, as in a cache; and in the default cache.
fn places(torch: Option<&Path>, home: Option<PathBuf>) -> Vec<PathBuf> {
    let beside = torch.into_iter().flat_map(|lib| lib.ancestors().skip(2).take(2)).map(Path::to_owned);
    let mut places: Vec<_> = beside.chain(home.map(|home| home.join(".cache/millrace"))).map(|it| it.join(FETCHED)).collect();
    places.dedup();
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_libraries_are_found_in_the_image_and_in_the_cache() {
        let places = |torch: &str| places(Some(Path::new(torch)), Some("/h".into()));
        assert_eq!(places("/opt/wheels/torch/lib")[0], Path::new("/opt/wheels").join(FETCHED));
        assert_eq!(
            places("/own/libtorch-2.16.0-cuda/torch/lib")[1..],
            ["/own", "/h/.cache/millrace"].map(|it| Path::new(it).join(FETCHED))
        );
    }
}
