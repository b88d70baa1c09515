//! Instruction set coverage. Kernel tests run on each set that the CPU has, so only a CPU with all of them tests every kernel.

use millrace_simd::isa::Isa;

#[cfg(not(target_arch = "aarch64"))]
const ALL: [Isa; 6] = [Isa::Portable, Isa::Avx2, Isa::Avx2Dot, Isa::Avx512, Isa::Avx512Dot, Isa::Amx];
#[cfg(target_arch = "aarch64")]
const ALL: [Isa; 4] = [Isa::Portable, Isa::Neon, Isa::NeonDot, Isa::NeonI8mm];

/// Features, and the best set that is left without them.
#[cfg(not(target_arch = "aarch64"))]
const HIDDEN: [(&str, Isa); 4] =
    [("avx2", Isa::Portable), ("avx512f,avx_vnni", Isa::Avx2), ("avx512_bf16", Isa::Avx512), ("amx_bf16", Isa::Avx512Dot)];
#[cfg(target_arch = "aarch64")]
const HIDDEN: [(&str, Isa); 3] = [("asimd", Isa::Portable), ("asimddp", Isa::Neon), ("i8mm", Isa::NeonDot)];

#[test]
#[ignore = "needs a CPU with AVX-VNNI, AVX-512 BF16 and AMX, or with i8mm; other CPUs test only the sets they have: make test-isa"]
fn kernel_tests_cover_every_instruction_set() {
    assert_eq!(Isa::available(), ALL);
}

/// Runs itself again with the variable set, because a process reads it once.
#[test]
fn a_hidden_feature_hides_the_sets_that_need_it() {
    const VARIABLE: &str = "MILLRACE_HIDE_CPU_FEATURES";
    const SETS: &str = "TEST_SETS_LEFT";
    if let Ok(left) = std::env::var(SETS) {
        return assert_eq!(format!("{:?}", Isa::available()), left);
    }
    for (hidden, best) in HIDDEN {
        let left: Vec<_> = Isa::available().into_iter().filter(|isa| *isa <= best).collect();
        // The kernel cannot start a program of another architecture by itself. See tests/arm.
        let mut words = std::env::var_os("MILLRACE_EMULATOR").into_iter().chain([std::env::current_exe().unwrap().into()]);
        let mut again = std::process::Command::new(words.next().unwrap());
        again.args(words);
        again.arg("a_hidden_feature_hides").env(SETS, format!("{left:?}"));
        let output = again.env(VARIABLE, std::env::var(VARIABLE).unwrap_or_default() + "," + hidden).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(said.contains("ok. 1 passed"), "{hidden}: {said}");
    }
}
