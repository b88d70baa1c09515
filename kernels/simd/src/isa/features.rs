//! The CPU features that choose kernels, and the variable that hides them.

use std::sync::OnceLock;

/// A comma-separated list of features that the kernels must not use, so that one machine can time or test several tiers.
const HIDE_VARIABLE: &str = "MILLRACE_HIDE_CPU_FEATURES";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Feature {
    Avx2,
    AvxVnni,
    Avx512,
    Avx512Vnni,
    Avx512Bf16,
    Amx,
    Neon,
    DotProd,
    /// With BF16.
    I8mm,
}

/// As in /proc/cpuinfo, and in the order of the variants.
const NAMES: [(&str, Feature); 9] = [
    ("avx2", Feature::Avx2),
    ("avx_vnni", Feature::AvxVnni),
    ("avx512f", Feature::Avx512),
    ("avx512_vnni", Feature::Avx512Vnni),
    ("avx512_bf16", Feature::Avx512Bf16),
    ("amx_bf16", Feature::Amx),
    ("asimd", Feature::Neon),
    ("asimddp", Feature::DotProd),
    ("i8mm", Feature::I8mm),
];

/// `MILLRACE_HIDE_CPU_FEATURES` has a name that is not a feature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{HIDE_VARIABLE}: {0:?} is not one of {names}", names = NAMES.map(|(name, _)| name).join(", "))]
pub struct UnknownFeature(String);

/// Checks `MILLRACE_HIDE_CPU_FEATURES`. The kernels hide nothing while it is invalid.
///
/// # Errors
/// For the first name that is not a feature.
pub fn check_hidden_features() -> Result<(), UnknownFeature> {
    hidden().as_ref().map(drop).map_err(Clone::clone)
}

impl Feature {
    /// Whether this build has its kernels. See `build.rs`.
    pub(crate) const fn is_compiled(self) -> bool {
        !match self {
            Self::Avx2 => cfg!(omitted = "avx2"),
            Self::AvxVnni => cfg!(omitted = "avxvnni"),
            Self::Avx512 => cfg!(omitted = "avx512f"),
            Self::Avx512Vnni => cfg!(omitted = "avx512vnni"),
            Self::Avx512Bf16 | Self::Amx => cfg!(omitted = "avx512bf16"),
            Self::Neon => false,
            Self::DotProd => cfg!(omitted = "dotprod"),
            Self::I8mm => cfg!(omitted = "i8mm"),
        }
    }

    /// Whether the CPU has it and all that it builds on, and none of those is hidden or left out of the build. Every kernel call asks.
    pub(crate) fn is_usable(self) -> bool {
        static USABLE: OnceLock<[bool; NAMES.len()]> = OnceLock::new();
        USABLE.get_or_init(|| NAMES.map(|(_, feature)| feature.detect()))[self as usize]
    }

    fn detect(self) -> bool {
        let is_hidden = hidden().as_ref().is_ok_and(|hidden| hidden.contains(&self));
        !is_hidden && self.is_compiled() && self.is_present()
    }

    #[cfg(target_arch = "x86_64")]
    fn is_present(self) -> bool {
        use std::arch::is_x86_feature_detected as has;
        match self {
            Self::Avx2 => has!("avx2") && has!("fma") && has!("f16c"),
            Self::AvxVnni => Self::Avx2.detect() && has!("avxvnni"),
            Self::Avx512 => Self::Avx2.detect() && has!("avx512f") && has!("avx512bw") && has!("avx512dq") && has!("avx512vl"),
            Self::Avx512Vnni => Self::Avx512.detect() && has!("avx512vnni"),
            Self::Avx512Bf16 => Self::Avx512Vnni.detect() && has!("avx512bf16") && has!("avx512vbmi"),
            Self::Amx => Self::Avx512Bf16.detect() && crate::tiles::permitted(),
            Self::Neon | Self::DotProd | Self::I8mm => false,
        }
    }

    #[cfg(target_arch = "aarch64")]
    fn is_present(self) -> bool {
        use std::arch::is_aarch64_feature_detected as has;
        match self {
            Self::Neon => true,
            Self::DotProd => Self::Neon.detect() && has!("dotprod"),
            Self::I8mm => Self::DotProd.detect() && has!("i8mm") && has!("bf16"),
            _ => false,
        }
    }

    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    fn is_present(self) -> bool {
        false
    }
}

fn hidden() -> &'static Result<Vec<Feature>, UnknownFeature> {
    static HIDDEN: OnceLock<Result<Vec<Feature>, UnknownFeature>> = OnceLock::new();
    HIDDEN.get_or_init(|| parse(&std::env::var_os(HIDE_VARIABLE).unwrap_or_default().to_string_lossy()))
}

fn parse(list: &str) -> Result<Vec<Feature>, UnknownFeature> {
    let feature = |word: &str| {
        let known = NAMES.iter().find(|(name, _)| name.eq_ignore_ascii_case(word));
        known.map(|(_, feature)| *feature).ok_or_else(|| UnknownFeature(word.into()))
    };
    list.split([',', ' ']).filter(|word| !word.is_empty()).map(feature).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_takes_cpuinfo_names_and_refuses_others() {
        assert_eq!(parse(""), Ok(vec![]));
        assert_eq!(parse("AVX512_BF16, avx_vnni,"), Ok(vec![Feature::Avx512Bf16, Feature::AvxVnni]));
        let error = parse("avx2,sse9").unwrap_err().to_string();
        assert!(error.starts_with("MILLRACE_HIDE_CPU_FEATURES: \"sse9\" is not one of avx2, "), "{error}");
    }
}
