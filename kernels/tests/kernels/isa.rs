//! Instruction set coverage. Kernel tests run on each set that the CPU has, so only a CPU with all of them tests every kernel.

use millrace_kernels::Isa::{self, Amx, Avx2, Avx2Dot, Avx512, Avx512Dot, Portable};

#[test]
#[ignore = "needs a CPU with AVX-VNNI, AVX-512 BF16 and AMX; other CPUs test only the sets they have: make test-isa"]
fn kernel_tests_cover_every_instruction_set() {
    assert_eq!(Isa::available(), [Portable, Avx2, Avx2Dot, Avx512, Avx512Dot, Amx]);
}

/// Runs itself again with the variable set, because a process reads it once.
#[test]
fn a_hidden_feature_hides_the_sets_that_need_it() {
    const VARIABLE: &str = "MILLRACE_HIDE_CPU_FEATURES";
    const SETS: &str = "TEST_SETS_LEFT";
    if let Ok(left) = std::env::var(SETS) {
        return assert_eq!(format!("{:?}", Isa::available()), left);
    }
    for (hidden, best) in [("avx2", Portable), ("avx512f,avx_vnni", Avx2), ("avx512_bf16", Avx512), ("amx_bf16", Avx512Dot)] {
        let left: Vec<_> = Isa::available().into_iter().filter(|isa| *isa <= best).collect();
        let mut again = std::process::Command::new(std::env::current_exe().unwrap());
        again.arg("a_hidden_feature_hides").env(SETS, format!("{left:?}"));
        let output = again.env(VARIABLE, std::env::var(VARIABLE).unwrap_or_default() + "," + hidden).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("ok. 1 passed"), "{hidden}: {said}");
    }
}
