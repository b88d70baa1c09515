//! Leaves the instruction sets that this CPU lacks out of the profile `local`, whose programs run where they were built.
//!
//! Every other profile has all sets. A program that meets a set which was left out uses the best one that it has.

use std::env;
use std::path::PathBuf;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-check-cfg=cfg(omitted, values(any()))");
    if is_local_profile() && env::var("HOST") == env::var("TARGET") {
        for feature in missing_features() {
            println!("cargo::rustc-cfg=omitted=\"{feature}\"");
        }
    }
}

/// Cargo tells a build script the name of a custom profile only through its output directory, `PROFILE/build/...`.
fn is_local_profile() -> bool {
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("Cargo sets OUT_DIR"));
    out.iter().rev().skip_while(|part| *part != "build").nth(1).is_some_and(|profile| profile == "local")
}

#[cfg(target_arch = "x86_64")]
fn missing_features() -> Vec<&'static str> {
    use std::arch::is_x86_feature_detected as has;
    let features = [
        ("avx2", has!("avx2")),
        ("avxvnni", has!("avxvnni")),
        ("avx512f", has!("avx512f")),
        ("avx512vnni", has!("avx512vnni")),
        ("avx512bf16", has!("avx512bf16")),
    ];
    features.into_iter().filter(|(_, is_present)| !is_present).map(|(name, _)| name).collect()
}

#[cfg(target_arch = "aarch64")]
fn missing_features() -> Vec<&'static str> {
    use std::arch::is_aarch64_feature_detected as has;
    let features = [("dotprod", has!("dotprod")), ("i8mm", has!("i8mm"))];
    features.into_iter().filter(|(_, is_present)| !is_present).map(|(name, _)| name).collect()
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
fn missing_features() -> Vec<&'static str> {
    Vec::new()
}
