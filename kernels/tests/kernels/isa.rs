//! Instruction set coverage. Kernel tests run on each set that the CPU has, so only a CPU with all of them tests every kernel.

use millrace_kernels::Isa::{self, Amx, Avx2, Avx2Dot, Avx512, Avx512Dot, Portable};

#[test]
#[ignore = "needs a CPU with AVX-VNNI, AVX-512 BF16 and AMX; other CPUs test only the sets they have: make test-isa"]
fn kernel_tests_cover_every_instruction_set() {
    assert_eq!(Isa::available(), [Portable, Avx2, Avx2Dot, Avx512, Avx512Dot, Amx]);
}
