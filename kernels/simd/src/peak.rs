//! Measures the processor's rate of int8 dot products, the limit of quantised matmuls.

use std::hint::black_box;
use std::time::Instant;

use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, run};
use crate::team::Team;

const REPEATS: usize = 4 << 20;
/// Independent sums, enough to hide the instruction's latency. Sets with narrower registers use the first four.
const SUMS: usize = 16;

/// Multiply-adds a second on all threads of `team`, between registers. The best of five passes.
#[must_use]
pub fn int8_macs_per_s(team: &Team) -> f64 {
    let pass = || {
        let begin = Instant::now();
        team.run(&|_| run(Isa::best(), DotProducts));
        (team.threads() * REPEATS * SUMS * 4 * LANES) as f64 / begin.elapsed().as_secs_f64()
    };
    (0..5).map(|_| pass()).fold(0.0, f64::max)
}

struct DotProducts;

impl Kernel for DotProducts {
    const INTEGER: bool = true;

    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let (used, weights) = (SUMS.min(2 * S::ROWS), s.splat_word(black_box(1)));
        let mut sums = black_box([s.splat_word(0); SUMS]);
        for repeat in 0..REPEATS * SUMS / used {
            for sum in &mut sums[..used] {
                *sum = s.dot_nibbles(*sum, weights, repeat as u32 & 0x7f);
            }
        }
        black_box(sums);
    }
}
