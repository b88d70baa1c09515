//! Checks and times the collectives between ranks, which the probe of a single rank cannot.

use std::time::Instant;

use millrace_c10d::Group;
use millrace_checkpoint::ModelSpec;
use tch::{Device, Kind, Tensor};

use crate::backend::Collective;
use crate::cuda::StepStream;
use crate::fast_paths::FastPaths;
use crate::{ModelError, Settings, tensors};

/// NCCL chooses its algorithm by the size.
const TOKENS: [i64; 3] = [1, 32, 1024];
/// Each rank adds whole numbers below this, so that the sums of 32 ranks are exact in bf16, in any order.
const VALUES: i64 = 7;
/// Bytes of the all-reduce that is timed.
const TIMED_BYTES: i64 = 64 << 20;
/// NVLink, PCIe and InfiniBand are faster than this many bytes a second, and TCP seldom is.
const SLOW_BYTES_PER_S: f64 = 5e9;

/// NCCL connects the members of a group in its first collective. All of them must call this.
pub(crate) fn first_collective(group: &Group, device: Device, paths: FastPaths) -> Result<(), ModelError> {
    let _stream = StepStream::of(device, paths).enter()?;
    let number = Tensor::f_zeros([1], (Kind::Float, device))?;
    group.all_reduce(&number).map_err(|error| ModelError::other(error.to_string()))?;
    Ok(number.f_double_value(&[0]).map(drop)?)
}

/// All ranks of the stage must call it.
pub(crate) fn check_all_reduce(
    group: &dyn Collective,
    spec: &ModelSpec,
    (Settings { device, dtype, .. }, paths): (Settings, FastPaths),
) -> Result<(), ModelError> {
    let (rank, _stream) = (spec.placement.rank, StepStream::of(device, paths).enter()?);
    // Larger groups round in bf16.
    let kinds = [Kind::Float, tensors::kind(dtype)].into_iter().take(if rank.parallel.tensor <= 32 { 2 } else { 1 });
    for (kind, tokens) in kinds.flat_map(|kind| TOKENS.map(|tokens| (kind, tokens))) {
        let places = Tensor::f_arange(tokens * spec.hidden_size as i64, (Kind::Int64, device))?;
        let part = |rank: usize| places.f_divide_scalar_mode(rank as i64 + 1, "floor")?.f_add_scalar(1)?.f_remainder(VALUES);
        let got = part(rank.tensor)?.f_to_kind(kind)?;
        group.all_reduce(&got)?;
        let want = (1..rank.parallel.tensor).try_fold(part(0)?, |sum, rank| sum.f_add(&part(rank)?))?;
        let wrong = got.f_ne_tensor(&want.f_to_kind(kind)?)?.f_sum(Kind::Int64)?.f_int64_value(&[])?;
        if wrong > 0 {
            return Err(ModelError::other(format!(
                "an all-reduce of {} numbers in {kind:?} got {wrong} of them wrong; check the links between the GPUs with nccl-tests",
                got.numel()
            )));
        }
    }
    Ok(())
}

/// The collectives by which data-parallel ranks reach each other's experts. All members of `group` must call it.
pub(crate) fn check_exchange(
    group: &Group,
    hidden_size: usize,
    (Settings { device, dtype, .. }, paths): (Settings, FastPaths),
) -> Result<(), ModelError> {
    let (rank, ranks, _stream) = (group.rank() as i64, group.size() as i64, StepStream::of(device, paths).enter()?);
    let kind = if ranks <= 32 { tensors::kind(dtype) } else { Kind::Float };
    let failed = |error: millrace_c10d::Error| ModelError::other(error.to_string());
    for tokens in TOKENS.map(|tokens| (tokens as u64).div_ceil(ranks as u64) as i64) {
        let places = Tensor::f_arange(ranks * tokens * hidden_size as i64, (Kind::Int64, device))?.f_view([ranks, tokens, -1])?;
        let part = |rank: i64| places.f_divide_scalar_mode(rank + 1, "floor")?.f_add_scalar(1)?.f_remainder(VALUES);
        let (sum, reduced) = ((1..ranks).try_fold(part(0)?, |sum, rank| sum.f_add(&part(rank)?))?, part(rank)?.f_to_kind(kind)?);
        let gathered = group.all_gather(&places.f_select(0, rank)?.f_to_kind(Kind::Int)?).map_err(failed)?;
        let scattered = group.reduce_scatter(&part(rank)?.f_to_kind(kind)?).map_err(failed)?;
        group.all_reduce(&reduced).map_err(failed)?;
        let results = [
            ("an all-gather", gathered, places),
            ("a reduce-scatter", scattered, sum.f_select(0, rank)?),
            ("an all-reduce", reduced, sum),
        ];
        for (name, got, want) in results {
            if !got.f_equal(&want.f_to_kind(got.kind())?)? {
                return Err(ModelError::other(format!(
                    "{name} of {} numbers between data-parallel ranks was wrong; check the links between the GPUs with nccl-tests",
                    got.numel()
                )));
            }
        }
    }
    Ok(())
}

/// Times an all-reduce between GPUs. Returns a warning with its cure if that is slow. All members of `group` must call it.
pub(crate) fn slow_link(
    (name, group): (&str, &Group),
    device: Device,
    paths: FastPaths,
) -> Result<Option<(String, String)>, ModelError> {
    if !device.is_cuda() {
        return Ok(None);
    }
    let _stream = StepStream::of(device, paths).enter()?;
    let numbers = Tensor::f_zeros([TIMED_BYTES / 4], (Kind::Float, device))?;
    let mut seconds = f64::MAX;
    // The first also waits for the other ranks.
    for _ in 0..3 {
        let began = Instant::now();
        group.all_reduce(&numbers).map_err(|error| ModelError::other(error.to_string()))?;
        numbers.f_double_value(&[0])?;
        seconds = seconds.min(began.elapsed().as_secs_f64());
    }
    Ok(link_warning(name, group.size(), seconds))
}

/// A ring moves each byte twice, except a rank's own part. That rate is NCCL's "bus bandwidth".
fn link_warning(name: &str, ranks: usize, seconds: f64) -> Option<(String, String)> {
    let bytes_per_s = 2.0 * TIMED_BYTES as f64 * (ranks - 1) as f64 / ranks as f64 / seconds;
    tracing::info!(group = name, ranks, bytes_per_s, "all-reduce timed");
    let cure = "between hosts NCCL may be using TCP: give the node the InfiniBand or RoCE devices, libibverbs and unlimited locked \
                memory, and read its log with NCCL_DEBUG=INFO";
    (bytes_per_s < SLOW_BYTES_PER_S)
        .then(|| (format!("its {name} ranks exchange only {:.1} GB/s", bytes_per_s / 1e9), cure.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use millrace_checkpoint::Checkpoint;
    use millrace_checkpoint::spec::Parallel;
    use tch::Device;

    use super::*;
    use crate::Compute;
    use millrace_types::layout::Dtype;

    /// Rank 0 of two. It gets so many numbers of the other's part.
    struct Adding(i64);

    impl Collective for Adding {
        fn all_reduce(&self, tensor: &Tensor) -> Result<(), ModelError> {
            let other: Vec<i64> = (0..self.0.min(tensor.numel() as i64)).map(|at| (at / 2 + 1) % VALUES).collect();
            Ok(tensor.f_narrow(0, 0, other.len() as i64)?.f_add_(&Tensor::from_slice(&other)).map(drop)?)
        }
    }

    #[test]
    fn an_all_reduce_that_drops_the_end_of_a_large_tensor_fails() {
        let checkpoint =
            Checkpoint::open(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-llama-gqa-tied")).unwrap();
        let spec = checkpoint.spec().for_rank(Parallel::new(2, 1, false).rank(0)).unwrap();
        for dtype in [Dtype::F32, Dtype::Bf16] {
            let settings = Settings { device: Device::Cpu, dtype, slots: 0, block_tokens: 16, compute: Compute::fixed(1) };
            let check = |numbers| check_all_reduce(&Adding(numbers), &spec, (settings, FastPaths::ALL));
            check(i64::MAX).unwrap();
            for numbers in [0, 1024 * spec.hidden_size as i64 - 3] {
                assert!(check(numbers).unwrap_err().to_string().contains("of them wrong"));
            }
        }
    }

    #[test]
    fn a_link_at_the_speed_of_tcp_is_reported_and_infiniband_is_not() {
        assert_eq!(link_warning("data-parallel", 16, 0.05).unwrap().0, "its data-parallel ranks exchange only 2.5 GB/s");
        assert_eq!(link_warning("data-parallel", 16, 0.003), None);
    }
}
