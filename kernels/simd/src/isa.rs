//! Which instruction set the kernels of this process use. Decides nothing else.

mod features;

use std::sync::OnceLock;

pub(crate) use features::Feature;
pub use features::{UnknownFeature, check_hidden_features};

/// An instruction set that the kernels are compiled for, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Isa {
    /// Whatever the target guarantees; multiply and add round twice.
    Portable,
    /// AVX2 with fused multiply-add and conversion of half precision.
    Avx2,
    /// The same with AVX-VNNI: dot products of bytes.
    Avx2Dot,
    /// AVX-512 foundation, byte/word, doubleword/quadword and vector-length parts. Integer kernels also use VNNI where the CPU has it.
    Avx512,
    /// The same with BF16 and VNNI, dot products of bfloat16 and of bytes, and with VBMI.
    Avx512Dot,
    /// The same with AMX tiles for bfloat16, which the system lets this process use.
    Amx,
    /// NEON, which every 64-bit ARM processor has.
    #[cfg(target_arch = "aarch64")]
    Neon,
    /// The same with `sdot`: dot products of signed bytes.
    #[cfg(target_arch = "aarch64")]
    NeonDot,
    /// The same with `usdot` and `bfdot`: dot products of unsigned by signed bytes, and of bfloat16.
    #[cfg(target_arch = "aarch64")]
    NeonI8mm,
}

impl Isa {
    /// The best set of this machine, found once.
    #[must_use]
    pub fn best() -> Self {
        static BEST: OnceLock<Isa> = OnceLock::new();
        *BEST.get_or_init(|| Self::available().into_iter().max().unwrap_or(Self::Portable))
    }

    /// Whether it has dot products of bfloat16.
    #[must_use]
    pub fn has_bf16(self) -> bool {
        #[cfg(target_arch = "aarch64")]
        if self == Self::NeonI8mm {
            return true;
        }
        matches!(self, Self::Avx512Dot | Self::Amx)
    }

    /// The same registers without dot products of bfloat16, for kernels that must not round to it.
    #[must_use]
    pub const fn without_bf16(self) -> Self {
        match self {
            Self::Avx512Dot | Self::Amx => Self::Avx512,
            #[cfg(target_arch = "aarch64")]
            Self::NeonI8mm => Self::NeonDot,
            other => other,
        }
    }

    /// Whether its integer kernels sum four products of bytes in 32 bits. The others first add two in 16 bits, which saturate.
    pub(crate) fn has_byte_dots(self) -> bool {
        match self {
            Self::Avx2 => false,
            Self::Avx512 => Feature::Avx512Vnni.is_usable(),
            _ => true,
        }
    }

    /// Every set this machine can run, weakest first.
    #[must_use]
    pub fn available() -> Vec<Self> {
        #[cfg(not(target_arch = "aarch64"))]
        let all = [Self::Portable, Self::Avx2, Self::Avx2Dot, Self::Avx512, Self::Avx512Dot, Self::Amx];
        #[cfg(target_arch = "aarch64")]
        let all = [Self::Portable, Self::Neon, Self::NeonDot, Self::NeonI8mm];
        all.into_iter().filter(|isa| isa.is_available()).collect()
    }

    /// Whether this machine can run it.
    #[must_use]
    pub(crate) fn is_available(self) -> bool {
        match self {
            Self::Portable => true,
            Self::Avx2 => Feature::Avx2.is_usable(),
            Self::Avx2Dot => Feature::AvxVnni.is_usable(),
            Self::Avx512 => Feature::Avx512.is_usable(),
            Self::Avx512Dot => Feature::Avx512Bf16.is_usable(),
            Self::Amx => Feature::Amx.is_usable(),
            #[cfg(target_arch = "aarch64")]
            Self::Neon => Feature::Neon.is_usable(),
            #[cfg(target_arch = "aarch64")]
            Self::NeonDot => Feature::DotProd.is_usable(),
            #[cfg(target_arch = "aarch64")]
            Self::NeonI8mm => Feature::I8mm.is_usable(),
        }
    }
}
