//! Runs each matmul with Millrace's kernels or with LibTorch, as `compute` asks or a calibration at startup decides.

use std::time::{Duration, Instant};

use millrace_simd::isa::Isa;
use millrace_simd::matrix::Matrix;
use millrace_simd::product::{Into, Precision, Products};
use millrace_simd::{Norm, elementwise};
use tch::{Device, Kind, Tensor};

use crate::cpu::linear::{Linear, Loader};
use crate::cpu::lora::Lora;
use crate::memory::room;
use crate::{Compute, ModelError, tensors};
use millrace_options::Switch;
use millrace_types::layout::Dtype;

/// Numbers of rows at which the own kernels and LibTorch are compared, ascending.
const MEASURED_ROWS: [usize; 5] = [8, 32, 128, 512, 2048];
/// The head multiplies the last token of each sequence only: it is compared up to so many rows.
const HEAD_ROWS_MAX: usize = 128;
/// Timed runs of each way at each of them, after one that is not timed; the fastest counts.
const MEASURED_RUNS: usize = 3;
/// No comparison begins that would likely end later than this after the first began: larger numbers of rows are then taken for the last compared.
const MEASURED_MAX: Duration = Duration::from_millis(1500);
/// LibTorch must be so much faster to be worth its copy of the weights, and that attention then has one thread only.
const WORTH: f64 = 0.8;
/// How many comparisons must say so: another node that starts beside this one takes processors away for a while, from the one or from the other.
const CONFIRMED: usize = 3;
/// With quantised weights and AMX up to so many rows activations are rounded to 8 bits; above, weights and activations to bfloat16. Without tiles dot products
/// of bytes are the faster ones for any number of rows.
const AMX_BYTES_ROWS_MAX: usize = 16;

/// For which row counts LibTorch multiplies, in one kind of linear layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    /// More than this.
    Above(usize),
    /// From each of [`MEASURED_ROWS`] for which it is set up to the next of them.
    Measured([bool; MEASURED_ROWS.len()]),
}

impl Choice {
    const NEVER: Self = Self::Measured([false; MEASURED_ROWS.len()]);

    pub(crate) fn libtorch(self, rows: usize) -> bool {
        match self {
            Self::Above(max) => rows > max,
            Self::Measured(faster) => MEASURED_ROWS.iter().zip(faster).rfind(|(at, _)| rows >= **at).is_some_and(|(_, it)| it),
        }
    }
}

/// Whether LibTorch multiplies bfloat16 number by number, as with AVX2 and on older ARM: that takes seconds, and there is nothing to compare.
pub(crate) fn libtorch_lacks_bf16(isa: Isa) -> bool {
    matches!(isa, Isa::Avx2 | Isa::Avx2Dot) || cfg!(target_arch = "aarch64") && !isa.has_bf16()
}

/// What a layer has between its products: written before it is read, and kept from step to step.
pub(crate) type Between = [Vec<f32>; 3];

/// Room for `len` numbers, whatever stands there.
pub(crate) fn sized(numbers: &mut Vec<f32>, len: usize) -> &mut [f32] {
    if numbers.len() < len {
        numbers.resize(len, 0.0);
    }
    &mut numbers[..len]
}

/// Multiplies, one way or the other.
pub(crate) struct Multiplier {
    pub(crate) products: Products,
    pub(crate) lora: Lora,
    /// Gate and up before their activation, where an adapter changes them.
    unfused: Vec<f32>,
    precision: Precision,
    kind: Kind,
}

impl Multiplier {
    pub(crate) fn new(compute: Compute, dtype: Dtype) -> Self {
        let isa = Isa::best();
        let bytes_rows_max = if isa == Isa::Amx && !compute.batch_invariant { AMX_BYTES_ROWS_MAX } else { usize::MAX };
        let precision = Precision { exact: dtype == Dtype::F32, bytes_rows_max };
        let products = Products::new(compute.threads.max(1), isa, precision);
        Self { products, lora: Lora::new(dtype), unfused: Vec::new(), precision, kind: tensors::kind(dtype) }
    }

    /// Decides who multiplies in the layers, which are alike, and in the head, and makes LibTorch's copies of the weights. Gives whether it made any.
    pub(crate) fn choose<'a>(
        &mut self,
        loader: &Loader<'_>,
        layers: Vec<Vec<&'a mut Linear>>,
        mut head: Option<&'a mut Linear>,
        pool_bytes: u64,
    ) -> Result<bool, ModelError> {
        let (compute, first) = (loader.compute, layers.first().map(Vec::as_slice).unwrap_or_default());
        let (of_layers, of_head) = match compute.switch {
            _ if compute.batch_invariant => return Ok(false),
            Switch::Never => return Ok(false),
            // LibTorch's copy would take two to eight times the file.
            Switch::Measured if loader.keeps_quantized() => return Ok(false),
            Switch::Measured if self.kind == Kind::BFloat16 && libtorch_lacks_bf16(self.products.isa()) => return Ok(false),
            Switch::Above(rows) => (vec![Choice::Above(rows); first.len()], Choice::Above(rows)),
            Switch::Measured => {
                let begin = Instant::now();
                let of_layers = self.measure(loader, first, usize::MAX, begin)?;
                let of_head = head.as_deref_mut().map(|head| self.measure(loader, &[head], HEAD_ROWS_MAX, begin)).transpose()?;
                (of_layers, of_head.map_or(Choice::NEVER, |choices| choices[0]))
            }
        };
        tracing::info!(?of_layers, ?of_head, rows = ?MEASURED_ROWS, "matmul backends chosen");
        let of_layers = layers.into_iter().flat_map(|layer| layer.into_iter().zip(&of_layers));
        let copied: Vec<_> =
            of_layers.chain(head.map(|head| (head, &of_head))).filter(|(_, choice)| **choice != Choice::NEVER).collect();
        let numbers: usize = copied.iter().map(|(linear, _)| linear.matrix.rows() * linear.matrix.columns()).sum();
        let bytes = (numbers * self.kind.elt_size_in_bytes()) as u64;
        // The other half is for KV, steps, and whoever else is here.
        if let Some(free) = room::free_bytes(pool_bytes).filter(|free| compute.switch == Switch::Measured && bytes > free / 2) {
            tracing::warn!(
                bytes,
                free_bytes = free,
                "LibTorch would be faster, but its copy of the weights does not fit in memory"
            );
            return Ok(false);
        }
        let any = !copied.is_empty();
        for (linear, choice) in copied {
            linear.torch = Some((loader.torch(&linear.weights)?, *choice));
        }
        Ok(any)
    }

    /// Compares own kernels, LibTorch, and whoever is faster in each of `linears` by itself, on all of them one after the other, as a step has them:
    /// threads of LibTorch that still spin slow down what comes next.
    fn measure(
        &mut self,
        loader: &Loader<'_>,
        linears: &[&mut Linear],
        rows_max: usize,
        begin: Instant,
    ) -> Result<Vec<Choice>, ModelError> {
        if begin.elapsed() > MEASURED_MAX {
            return Ok(vec![Choice::NEVER; linears.len()]);
        }
        let _no_grad = tch::no_grad_guard();
        let both = linears.iter().map(|linear| Ok((&linear.matrix, loader.torch(&linear.weights)?)));
        let both = both.collect::<Result<Vec<_>, ModelError>>()?;
        let mut chosen = vec![[false; MEASURED_ROWS.len()]; both.len()];
        let mut last = (Duration::ZERO, 1);
        for (index, rows) in MEASURED_ROWS.into_iter().enumerate() {
            let (here, likely) = (Instant::now(), last.0.mul_f64(rows as f64 / last.1 as f64));
            if rows > rows_max || begin.elapsed() + likely > MEASURED_MAX {
                break;
            }
            let ways = self.compare(&both, rows)?;
            chosen.iter_mut().zip(ways).for_each(|(chosen, way)| chosen[index..].fill(way));
            last = (here.elapsed(), rows);
        }
        Ok(chosen.into_iter().map(Choice::Measured).collect())
    }

    /// Whether LibTorch is to multiply `rows` rows by each of `weights`. The fastest run counts, of all that it took to confirm it.
    fn compare(&mut self, weights: &[(&Matrix, Tensor)], rows: usize) -> Result<Vec<bool>, ModelError> {
        let count = weights.len();
        let none = vec![Duration::MAX; count];
        let (mut own, mut libtorch, mut chosen) = (none.clone(), none, vec![false; count]);
        for _ in 0..CONFIRMED {
            for (times, way) in [(&mut own, false), (&mut libtorch, true)] {
                let now = self.time(weights, &vec![way; count], rows)?;
                times.iter_mut().zip(now).for_each(|(time, now)| *time = now.min(*time));
            }
            let own_time: Duration = own.iter().sum();
            let mut others = vec![(libtorch.iter().sum::<Duration>(), vec![true; count])];
            let mixed: Vec<bool> = own.iter().zip(&libtorch).map(|(own, libtorch)| libtorch < own).collect();
            if mixed.contains(&true) && mixed.contains(&false) {
                others.push((self.time(weights, &mixed, rows)?.iter().sum(), mixed));
            }
            let times: Vec<u128> = [own_time].iter().chain(others.iter().map(|(time, _)| time)).map(Duration::as_micros).collect();
            let (best, fastest) = others.into_iter().min_by_key(|way| way.0).expect("LibTorch is a way");
            let worth = best.as_secs_f64() < WORTH * own_time.as_secs_f64();
            chosen = if worth { fastest } else { vec![false; count] };
            tracing::info!(rows, own_libtorch_mixed_us = ?times, libtorch = ?chosen, "matmuls compared");
            if !worth {
                break;
            }
        }
        Ok(chosen)
    }

    /// The fastest run by each of `weights`, in LibTorch where `libtorch` says so.
    fn time(&mut self, weights: &[(&Matrix, Tensor)], libtorch: &[bool], rows: usize) -> Result<Vec<Duration>, ModelError> {
        let mut best = vec![Duration::MAX; weights.len()];
        for run in 0..=MEASURED_RUNS {
            for (((matrix, copy), libtorch), best) in weights.iter().zip(libtorch).zip(&mut best) {
                let (x, mut out) = (vec![0.5; rows * matrix.columns()], vec![0.0; rows * matrix.rows()]);
                let begin = Instant::now();
                match libtorch {
                    true => self.in_libtorch(&x, None, copy, Into::Set(&mut out))?,
                    false => self.products.multiply(&x, None, matrix, Into::Set(&mut out)),
                }
                if run > 0 {
                    *best = begin.elapsed().min(*best);
                }
            }
        }
        Ok(best)
    }

    /// For each of `matrices` and each token `x(matrix, token) W^T`, in `out`: `[matrices, tokens, outputs]`. The matrices are equal in size and small:
    /// threads take whole ones, and nobody waits for anybody between them.
    pub(crate) fn side_by_side<'x>(&self, matrices: &[Matrix], x: impl Fn(usize, usize) -> &'x [f32] + Sync, out: &mut [f32]) {
        let (isa, precision, size) = (self.products.isa(), self.precision, out.len() / matrices.len());
        self.products.team().chunks(out, size, 1, |index, out| {
            let tokens = 0..size / matrices[index].rows();
            let rows = tokens.map(|token| x(index, token)).collect::<Vec<_>>().concat();
            Products::new(1, isa, precision).multiply(&rows, None, &matrices[index], Into::Set(out));
        });
    }

    /// `norm(x) W^T + bias`, and what each token's adapter adds; no norm and no bias where there are none.
    ///
    /// # Panics
    /// When a layer with a bias goes into SwiGLU: no description has that.
    pub(crate) fn multiply(&mut self, x: &[f32], norm: Option<Norm<'_>>, linear: &Linear, out: Into<'_>) -> Result<(), ModelError> {
        if !self.lora.adapts(linear) {
            return self.base(x, norm, linear, out);
        }
        let sum = match out {
            Into::Set(sum) => self.base(x, norm, linear, Into::Set(sum)).map(|()| sum)?,
            Into::Add(sum) => self.base(x, norm, linear, Into::Add(sum)).map(|()| sum)?,
            Into::SwiGlu(gated) => return self.adapted_swiglu(x, norm, linear, gated),
        };
        self.lora.add(&self.products, (x, norm), (&linear.matrix, linear.key), sum);
        Ok(())
    }

    /// The logits of a router, which has this key, for `norm(x)`.
    pub(crate) fn route(&mut self, x: &[f32], norm: Norm<'_>, (router, key): (&Matrix, u64)) -> Vec<f32> {
        let mut logits = vec![0.0; x.len() / router.columns() * router.rows()];
        self.products.multiply(x, Some(norm), router, Into::Set(&mut logits));
        self.lora.add(&self.products, (x, Some(norm)), (router, key), &mut logits);
        logits
    }

    fn adapted_swiglu(&mut self, x: &[f32], norm: Option<Norm<'_>>, linear: &Linear, gated: &mut [f32]) -> Result<(), ModelError> {
        let (mut unfused, width, isa) = (std::mem::take(&mut self.unfused), linear.matrix.rows() / 2, self.products.isa());
        let both = sized(&mut unfused, 2 * gated.len());
        self.multiply(x, norm, linear, Into::Set(both))?;
        self.products.team().chunks(gated, width, super::ALONE_MAX / width, |token, gated| {
            elementwise::swiglu(isa, &both[2 * token * width..][..2 * width], width, gated);
        });
        self.unfused = unfused;
        Ok(())
    }

    fn base(&mut self, x: &[f32], norm: Option<Norm<'_>>, linear: &Linear, out: Into<'_>) -> Result<(), ModelError> {
        let Some(bias) = &linear.bias else { return self.product(x, norm, linear, out) };
        let sum = match out {
            Into::Set(sum) => {
                sum.chunks_exact_mut(bias.len()).for_each(|row| row.copy_from_slice(bias));
                sum
            }
            Into::Add(sum) => {
                sum.chunks_exact_mut(bias.len()).for_each(|row| elementwise::add(row, bias));
                sum
            }
            Into::SwiGlu(_) => panic!("SwiGLU of a layer with a bias"),
        };
        self.product(x, norm, linear, Into::Add(sum))
    }

    fn product(&mut self, x: &[f32], norm: Option<Norm<'_>>, linear: &Linear, out: Into<'_>) -> Result<(), ModelError> {
        match &linear.torch {
            Some((weights, choice)) if choice.libtorch(x.len() / linear.matrix.columns()) => {
                self.in_libtorch(x, norm, weights, out)
            }
            _ => {
                self.products.multiply(x, norm, &linear.matrix, out);
                Ok(())
            }
        }
    }

    fn in_libtorch(&self, x: &[f32], norm: Option<Norm<'_>>, weights: &Tensor, out: Into<'_>) -> Result<(), ModelError> {
        tensors::keep_to_threads();
        let mut normed = Vec::new();
        let x = match norm {
            None => x,
            Some(norm) => {
                normed.extend_from_slice(x);
                elementwise::norm(self.products.isa(), norm, &mut normed);
                &normed
            }
        };
        let columns = weights.size()[1];
        let shape = [x.len() as i64 / columns, columns];
        let no_bias: Option<&Tensor> = None;
        let y = tensors::to_f32(&tensors::from_f32(x, &shape, self.kind, Device::Cpu)?.f_linear(weights, no_bias)?)?;
        match out {
            Into::Set(out) => out.copy_from_slice(&y),
            Into::Add(out) => elementwise::add(out, &y),
            Into::SwiGlu(out) => elementwise::swiglu(self.products.isa(), &y, y.len() / shape[0] as usize / 2, out),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_holds_up_to_the_next_measured_number_of_rows() {
        let measured = Choice::Measured([false, true, false, true, true]);
        let rows = [1, 8, 31, 32, 127, 128, 511, 512, 4096];
        let want = [false, false, false, true, true, false, false, true, true];
        assert_eq!(rows.map(|rows| measured.libtorch(rows)), want);
        assert_eq!([0, 7, 8].map(|rows| Choice::Above(7).libtorch(rows)), [false, false, true]);
    }
}
