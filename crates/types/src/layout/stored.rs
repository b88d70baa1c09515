//! The form of a [`KvLayout`] in log entries, snapshots, frames and fingerprints.
//!
//! Its bytes are a stored format, and every block hash and KV record derives from them. It has no variant for FP8: an FP8 layout is an
//! int8 one with the top bit of `head_dim` set. Only this file knows that bit.

use rkyv::rancor::Fallible;
use rkyv::{Archive, Deserialize, Place, Serialize};

use super::{KvDtype, KvLayout, KvParts};

const FP8_BIT: u16 = 1 << 15;

/// The order of the variants is part of the format.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug)]
pub enum StoredDtype {
    F32,
    Bf16,
    /// Int8, or FP8 with [`FP8_BIT`].
    Byte,
}

/// The order of the fields is part of the format.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug)]
pub struct StoredLayout {
    layers: u16,
    parts: KvParts,
    kv_heads: u16,
    head_dim: u16,
    block_tokens: u16,
    dtype: StoredDtype,
}

impl KvLayout {
    /// The numbers that a fingerprint hashes, in order.
    pub(crate) fn hashed_fields(self) -> [u16; 6] {
        let StoredLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype } = self.to_stored();
        [layers, parts as u16, kv_heads, head_dim, block_tokens, dtype as u16]
    }

    fn to_stored(self) -> StoredLayout {
        let Self { layers, parts, kv_heads, head_dim, block_tokens, dtype } = self;
        assert!(head_dim < FP8_BIT, "a vector has fewer than 2^15 numbers");

        let (dtype, head_dim) = match dtype {
            KvDtype::F32 => (StoredDtype::F32, head_dim),
            KvDtype::Bf16 => (StoredDtype::Bf16, head_dim),
            KvDtype::Int8 => (StoredDtype::Byte, head_dim),
            KvDtype::Fp8 => (StoredDtype::Byte, head_dim | FP8_BIT),
        };
        StoredLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype }
    }

    fn from_stored(stored: StoredLayout) -> Self {
        let StoredLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype } = stored;
        let dtype = match dtype {
            _ if head_dim & FP8_BIT != 0 => KvDtype::Fp8,
            StoredDtype::F32 => KvDtype::F32,
            StoredDtype::Bf16 => KvDtype::Bf16,
            StoredDtype::Byte => KvDtype::Int8,
        };
        Self { layers, parts, kv_heads, head_dim: head_dim & !FP8_BIT, block_tokens, dtype }
    }
}

impl Archive for KvLayout {
    type Archived = ArchivedStoredLayout;
    type Resolver = StoredLayoutResolver;

    fn resolve(&self, resolver: Self::Resolver, out: Place<Self::Archived>) {
        self.to_stored().resolve(resolver, out);
    }
}

impl<S: Fallible + ?Sized> Serialize<S> for KvLayout {
    fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        self.to_stored().serialize(serializer)
    }
}

impl<D: Fallible + ?Sized> Deserialize<KvLayout, D> for ArchivedStoredLayout {
    fn deserialize(&self, deserializer: &mut D) -> Result<KvLayout, D::Error> {
        Deserialize::<StoredLayout, D>::deserialize(self, deserializer).map(KvLayout::from_stored)
    }
}
