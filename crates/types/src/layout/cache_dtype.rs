//! The types that `--kv-dtype` names: those of [`KvDtype`], and FP8.
//!
//! Released programs match on all of [`KvDtype`] and build [`KvLayout`]s, so neither can grow. An FP8 layout is therefore an 8-bit
//! one with the top bit of `head_dim` set. It differs from every other layout, so fingerprints, block hashes, KV transfers and stored
//! records keep it apart without knowing it.
//!
//! Only this file knows the bit. Other code reads [`KvLayout::cache_dtype`] and [`KvLayout::vector_len`], and changes them with
//! [`KvLayout::with_dtype`] and [`KvLayout::with_vector_len`].

use core::str::FromStr;

use super::{Dtype, KvDtype, KvLayout, UnknownType};

/// In `head_dim`, which is otherwise far smaller.
const FP8_BIT: u16 = 1 << 15;

/// Element type of cached keys and values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KvCacheDtype {
    /// One that both backends may have.
    Plain(KvDtype),
    /// E4M3 without a scale, as vLLM's `fp8` is by default; magnitudes above 448 saturate. Only GPUs keep it.
    Fp8,
}

impl KvCacheDtype {
    /// Its word on command lines.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Plain(dtype) => dtype.as_str(),
            Self::Fp8 => "fp8",
        }
    }

    /// Bytes of one cached vector of so many numbers.
    #[must_use]
    pub const fn vector_bytes(self, numbers: usize) -> usize {
        match self {
            Self::Plain(dtype) => dtype.vector_bytes(numbers),
            Self::Fp8 => numbers,
        }
    }

    /// What a layout of this type has in [`KvLayout::dtype`].
    #[must_use]
    pub const fn in_layout(self) -> KvDtype {
        match self {
            Self::Plain(dtype) => dtype,
            Self::Fp8 => KvDtype::Int8,
        }
    }
}

impl From<KvDtype> for KvCacheDtype {
    fn from(dtype: KvDtype) -> Self {
        Self::Plain(dtype)
    }
}

impl From<Dtype> for KvCacheDtype {
    fn from(dtype: Dtype) -> Self {
        Self::Plain(dtype.into())
    }
}

impl FromStr for KvCacheDtype {
    type Err = UnknownType;

    fn from_str(word: &str) -> Result<Self, UnknownType> {
        match word {
            "fp8" => Ok(Self::Fp8),
            _ => word.parse().map(Self::Plain).map_err(|_| UnknownType("bf16, int8, fp8 or f32")),
        }
    }
}

impl KvLayout {
    /// The type of its numbers.
    #[must_use]
    pub const fn cache_dtype(&self) -> KvCacheDtype {
        if self.head_dim & FP8_BIT == 0 { KvCacheDtype::Plain(self.dtype) } else { KvCacheDtype::Fp8 }
    }

    /// Numbers of one cached vector.
    #[must_use]
    pub const fn vector_len(&self) -> u16 {
        self.head_dim & !FP8_BIT
    }

    /// The same type with vectors of another length, which is below 2^15.
    #[must_use]
    pub const fn with_vector_len(self, numbers: u16) -> Self {
        assert!(numbers & FP8_BIT == 0, "a vector has fewer than 2^15 numbers");
        Self { head_dim: numbers | (self.head_dim & FP8_BIT), ..self }
    }

    /// The same shape in another type.
    #[must_use]
    pub fn with_dtype(self, dtype: impl Into<KvCacheDtype>) -> Self {
        let dtype = dtype.into();
        let marker = if dtype == KvCacheDtype::Fp8 { FP8_BIT } else { 0 };
        Self { head_dim: self.vector_len() | marker, dtype: dtype.in_layout(), ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::KvParts;

    #[test]
    fn fp8_takes_half_of_bf16_and_is_told_from_int8() {
        let bf16 =
            KvLayout { layers: 3, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::Bf16 };
        let (fp8, int8) = (bf16.with_dtype("fp8".parse::<KvCacheDtype>().unwrap()), bf16.with_dtype(KvDtype::Int8));
        assert_eq!((2 * fp8.block_bytes(), fp8.vector_len(), fp8.cache_dtype().as_str()), (bf16.block_bytes(), 64, "fp8"));
        assert_eq!([fp8.differs(&int8), fp8.differs(&bf16), fp8.differs(&fp8)], [Some("kv_dtype"), Some("kv_dtype"), None]);
        assert_eq!(fp8.with_dtype(Dtype::Bf16), bf16);
        assert_eq!(fp8.with_vector_len(8), bf16.with_vector_len(8).with_dtype(KvCacheDtype::Fp8));
        assert_eq!([fp8, int8, bf16].map(|layout| layout.with_vector_len(8).vector_bytes()), [8, 10, 16]);
        assert!("fp8_e5m2".parse::<KvCacheDtype>().is_err());
    }
}
