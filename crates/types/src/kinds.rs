//! Encodes each variant of an enum as its own rkyv archive, identified by a [`Tag`].
//!
//! rkyv finds an archive's root from the size of its type, so the archive of a whole enum changes when a larger variant is added.
//! The archive of one kind depends only on that kind's fields. A stored row of a [`kinds!`](crate::kinds!) table never changes,
//! nor does any type inside it: add a kind, or a revision of one. `crates/types/PROTOCOL.md` lists the steps.

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::{Error, Fallible};
use rkyv::ser::allocator::ArenaHandle;
pub use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Place, Serialize};

/// Identifies the layout of an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag {
    /// The kind's number, never reused.
    pub kind: u16,
    /// The revision of that kind's fields, from 1.
    pub revision: u16,
}

impl Tag {
    /// The tag of one revision of one kind.
    #[must_use]
    pub const fn new(kind: u16, revision: u16) -> Self {
        Self { kind, revision }
    }

    /// Kind, then revision, both little-endian.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 4] {
        let ([a, b], [c, d]) = (self.kind.to_le_bytes(), self.revision.to_le_bytes());
        [a, b, c, d]
    }

    /// The inverse of [`Self::to_bytes`].
    #[must_use]
    pub const fn from_bytes([a, b, c, d]: [u8; 4]) -> Self {
        Self::new(u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]))
    }
}

/// Why an archive cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KindError {
    /// This build has no such kind or revision.
    #[error("unknown kind {} revision {}; a newer release may have written it", .0.kind, .0.revision)]
    Unknown(Tag),
    /// The archive fails validation.
    #[error("malformed archive of kind {} revision {}", .0.kind, .0.revision)]
    Malformed(Tag),
}

/// An enum whose variants are archived separately. Implement it with [`kinds!`](crate::kinds!).
pub trait Kinds: Sized {
    /// The tags in this enum's table.
    const TAGS: &[Tag];

    /// Appends this value's archive to `out`, whose length must be a multiple of 16.
    fn write(&self, out: &mut AlignedVec) -> Tag;

    /// Validates and reads an archive.
    ///
    /// # Errors
    /// [`KindError`].
    fn read(tag: Tag, archive: &AlignedVec) -> Result<Self, KindError>;
}

/// Implements [`Kinds`] from a table with one row for each kind and revision:
/// `KIND rev REVISION: (archived fields, in order) => { variant }`.
///
/// `Outer extends Variant` passes all other tags on to the enum inside `Outer::Variant`.
/// After `by Codec;`, a row names a variant with one field, which the functions `Codec::write` and `Codec::read` archive.
#[macro_export]
macro_rules! kinds {
    (
        $name:ident $(extends $base:ident)?;
        $($kind:literal rev $revision:literal: ($($field:ident),*) => { $($variant:tt)+ })+
        $(by $codec:ident; $($own_kind:literal rev $own_revision:literal: $own:ident)+)?
    ) => {
        impl $crate::kinds::Kinds for $name {
            const TAGS: &[$crate::kinds::Tag] = &[
                $($crate::kinds::Tag::new($kind, $revision),)+
                $($($crate::kinds::Tag::new($own_kind, $own_revision),)+)?
            ];

            fn write(&self, out: &mut $crate::kinds::AlignedVec) -> $crate::kinds::Tag {
                match self {
                    $($($variant)+ => {
                        $crate::kinds::write_fields(&($($crate::kinds::Field($field),)*), out);
                        $crate::kinds::Tag::new($kind, $revision)
                    })+
                    $($(Self::$own(value) => {
                        $codec::write(value, out);
                        $crate::kinds::Tag::new($own_kind, $own_revision)
                    })+)?
                    $(Self::$base(base) => $crate::kinds::Kinds::write(base, out),)?
                }
            }

            #[deny(unreachable_patterns, reason = "a tag is used once")]
            fn read(tag: $crate::kinds::Tag, archive: &$crate::kinds::AlignedVec) -> Result<Self, $crate::kinds::KindError> {
                match (tag.kind, tag.revision) {
                    $(($kind, $revision) => $crate::kinds::read_fields(tag, archive).map(|($($field,)*)| $($variant)+),)+
                    $($(($own_kind, $own_revision) => $codec::read(tag, archive).map(Self::$own),)+)?
                    _ => Err($crate::kinds::KindError::Unknown(tag))
                        $(.or_else(|_| $crate::kinds::Kinds::read(tag, archive).map(Self::$base)))?,
                }
            }
        }
    };
}

/// A borrowed field that archives exactly as the owned one does.
pub struct Field<'a, T>(pub &'a T);

impl<T: Archive> Archive for Field<'_, T> {
    type Archived = T::Archived;
    type Resolver = T::Resolver;

    fn resolve(&self, resolver: Self::Resolver, out: Place<Self::Archived>) {
        self.0.resolve(resolver, out);
    }
}

impl<T: Serialize<S>, S: Fallible + ?Sized> Serialize<S> for Field<'_, T> {
    fn serialize(&self, serializer: &mut S) -> Result<Self::Resolver, S::Error> {
        self.0.serialize(serializer)
    }
}

pub fn write_fields<T>(fields: &T, out: &mut AlignedVec)
where
    T: for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>>,
{
    *out = rkyv::api::high::to_bytes_in(fields, core::mem::take(out)).expect("values are far below rkyv's limit of 2 GiB");
}

pub fn read_fields<T>(tag: Tag, archive: &AlignedVec) -> Result<T, KindError>
where
    T: Archive,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    rkyv::from_bytes::<T, Error>(archive).map_err(|_| KindError::Malformed(tag))
}
