//! Compiles the shims in `cpp` against LibTorch's headers, and lets this package's tests find LibTorch at run time.

mod rpath {
    include!("../../deploy/libtorch_rpath.rs");

    pub fn emit() {
        main();
    }
}

use std::env;
use std::path::PathBuf;

fn main() {
    rpath::emit();
    // Clippy links nothing, and Cargo keeps its output apart from a build's.
    if cfg!(clippy) {
        return;
    }
    println!("cargo:rerun-if-changed=cpp");
    println!("cargo:rerun-if-env-changed=LIBTORCH_INCLUDE");
    let root = env::var_os("LIBTORCH_INCLUDE").or_else(|| env::var_os("LIBTORCH")).expect("LIBTORCH names LibTorch's folder");
    let include = PathBuf::from(root).join("include");
    // It only forwards calls, so optimising would add nothing but compile time. A LibTorch that has Gloo's headers uses its own.
    cc::Build::new()
        .cpp(true)
        .std("c++20")
        .opt_level(0)
        .debug(false)
        .warnings(false)
        .includes([include.join("torch/csrc/api/include"), include, "cpp".into()])
        .define("_GLIBCXX_USE_CXX11_ABI", "1")
        .define("USE_DISTRIBUTED", None)
        .define("USE_C10D_GLOO", None)
        .file("cpp/all.cpp")
        .compile("millrace_c10d_shim");
}
