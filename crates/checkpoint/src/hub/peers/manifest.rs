//! Which files a model has, how they are cut into pieces, and the digest of each piece of the weights.
//!
//! The first pieces are the input of [`Checkpoint::weights_digest`](crate::Checkpoint::weights_digest): each weight file after its
//! length, and then the quantization settings. The later pieces are all else: config, tokenizer and the keys of a GGUF file.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use blake3::hazmat::{HasherExt, Mode, hash_derive_key_context, merge_subtrees_non_root, merge_subtrees_root};
use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::super::commit::small_files;
use super::super::is_plain;
use super::PeerError;
use crate::weights::DIGEST_CONTEXT;

/// A power of two, so that a piece is a subtree.
pub const PIECE_BYTES: usize = 2 << 20;
/// Enough for 2 TB of weights.
pub const MANIFEST_BYTES_MAX: usize = 64 << 20;
const FILES_MAX: usize = 8192;
const FILE_BYTES_MAX: u64 = 1 << 44;
/// Of all that is no weight.
const OTHER_BYTES_MAX: u64 = 1 << 30;

pub(super) type Digest = [u8; 32];

/// The digests in a cluster's [`ModelIdentity`](millrace_types::message::ModelIdentity).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Agreed {
    /// Of the weights and the config.
    pub weights: [u8; 32],
    /// Of the tokenizer and the chat template.
    pub tokenizer: [u8; 32],
}

impl Agreed {
    /// From an identity's fields of these names.
    pub const fn new(weights: [u8; 32], tokenizer: [u8; 32]) -> Self {
        Self { weights, tokenizer }
    }
}

/// A manifest whose pieces of weights are the cluster's.
#[derive(Debug)]
pub struct Manifest {
    pub(super) listed: Listed,
    pub(super) pieces: Pieces,
    pub(super) agreed: Agreed,
}

/// A manifest on the wire, as JSON.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Listed {
    pub(super) layout: Layout,
    pub(super) config: Digest,
    /// The chaining value of each piece of the weights, or the root if there is only one.
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub(super) digests: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Layout {
    /// Weight files first, in the order of the digest.
    pub(super) files: Vec<ModelFile>,
    #[serde(serialize_with = "to_base64", deserialize_with = "from_base64")]
    pub(super) settings: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ModelFile {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// The digest of the weights covers the file from this offset on.
    pub(super) weights_from: Option<u64>,
}

/// Where the bytes of each piece are.
#[derive(Debug)]
pub(super) struct Pieces {
    weights: Vec<Segment>,
    others: Vec<Segment>,
}

#[derive(Debug)]
struct Segment {
    /// In the concatenation of all segments.
    range: Range<u64>,
    content: Content,
}

#[derive(Debug)]
enum Content {
    Literal(Vec<u8>),
    File { index: usize, offset: u64 },
}

/// Where a run of a piece's bytes is.
pub(super) enum Place<'a> {
    /// In no file: it must be these.
    Literal(&'a [u8]),
    File {
        index: usize,
        offset: u64,
    },
}

impl Manifest {
    /// Reads what [`Holder::manifest`](super::Holder::manifest) gave.
    ///
    /// # Errors
    /// It is malformed, names a file that no model has, or describes other weights than the `agreed` ones.
    pub fn parse(json: &[u8], agreed: Agreed) -> Result<Self, PeerError> {
        let wrong = |reason: &dyn std::fmt::Display| PeerError::Wrong(format!("its manifest {reason}"));
        let listed: Listed = serde_json::from_slice(json).map_err(|error| wrong(&format_args!("is malformed: {error}")))?;
        listed.layout.check().map_err(|reason| wrong(&reason))?;
        let pieces = Pieces::of(&listed.layout);
        let (digests, rest) = listed.digests.as_chunks();
        let is_complete = rest.is_empty() && digests.len() as u64 == count(&pieces.weights);
        if !is_complete || crate::identity::with_config(&root(digests), &listed.config) != agreed.weights {
            return Err(wrong(&"describes other weights than the cluster's"));
        }
        Ok(Self { listed, pieces, agreed })
    }

    pub(super) fn digests(&self) -> &[Digest] {
        self.listed.digests.as_chunks().0
    }
}

impl Layout {
    /// The file to open, if the model is no directory.
    pub(super) fn gguf(&self) -> Option<&str> {
        self.files.first().map(|file| file.name.as_str()).filter(|name| name.ends_with(".gguf"))
    }

    pub(super) fn check(&self) -> Result<(), String> {
        if self.files.len() > FILES_MAX || self.files.first().is_none_or(|first| first.weights_from.is_none()) {
            return Err(format!("must list weights, and at most {FILES_MAX} files"));
        }
        let mut names = BTreeSet::new();
        for ModelFile { name, bytes, weights_from } in &self.files {
            let is_known = match weights_from {
                Some(from) if self.gguf().is_some() => from <= bytes && name.ends_with(".gguf") && name.split('/').all(is_plain),
                Some(from) => *from == 0 && name.ends_with(".safetensors") && is_plain(name),
                None => self.gguf().is_none() && small_files().any(|known| known == name),
            };
            if !is_known || *bytes > FILE_BYTES_MAX || !names.insert(name) {
                return Err(format!("lists {name:?}, which is no file of a model"));
            }
        }
        let other_bytes: u64 = self.files.iter().map(|file| file.weights_from.unwrap_or(file.bytes)).sum();
        if other_bytes > OTHER_BYTES_MAX { Err(format!("lists {other_bytes} bytes besides the weights")) } else { Ok(()) }
    }
}

impl Pieces {
    pub(super) fn of(layout: &Layout) -> Self {
        let (mut weights, mut others) = (Vec::new(), Vec::new());
        for (index, file) in layout.files.iter().enumerate() {
            if let Some(offset) = file.weights_from {
                let bytes = file.bytes - offset;
                append(&mut weights, 8, Content::Literal(bytes.to_le_bytes().into()));
                append(&mut weights, bytes, Content::File { index, offset });
            }
            append(&mut others, file.weights_from.unwrap_or(file.bytes), Content::File { index, offset: 0 });
        }
        append(&mut weights, layout.settings.len() as u64, Content::Literal(layout.settings.clone()));
        Self { weights, others }
    }

    pub(super) fn weights(&self) -> Range<u32> {
        0..count(&self.weights) as u32
    }

    pub(super) fn others(&self) -> Range<u32> {
        self.weights().end..self.weights().end + count(&self.others) as u32
    }

    /// The runs of a piece, each with its range in the piece; none if there is no such piece.
    pub(super) fn places(&self, piece: u32) -> Vec<(Range<usize>, Place<'_>)> {
        let (segments, index) = piece.checked_sub(self.weights().end).map_or((&self.weights, piece), |index| (&self.others, index));
        let start = u64::from(index) * PIECE_BYTES as u64;
        let end = start + PIECE_BYTES as u64;
        let first = segments.partition_point(|segment| segment.range.end <= start);
        let overlapping = segments[first..].iter().take_while(|segment| segment.range.start < end);
        let places = overlapping.map(|Segment { range, content }| {
            let (from, to) = (range.start.max(start), range.end.min(end));
            let place = match content {
                Content::Literal(bytes) => Place::Literal(&bytes[(from - range.start) as usize..(to - range.start) as usize]),
                Content::File { index, offset } => Place::File { index: *index, offset: offset + from - range.start },
            };
            ((from - start) as usize..(to - start) as usize, place)
        });
        places.collect()
    }

    /// `files` are those of the layout.
    pub(super) fn read(&self, files: &[File], piece: u32) -> io::Result<Vec<u8>> {
        let places = self.places(piece);
        let (last, _) = places.last().ok_or_else(|| io::Error::other(format!("there is no piece {piece}")))?;
        let mut bytes = vec![0; last.end];
        for (range, place) in places {
            match place {
                Place::Literal(literal) => bytes[range].copy_from_slice(literal),
                Place::File { index, offset } => files[index].read_exact_at(&mut bytes[range], offset)?,
            }
        }
        Ok(bytes)
    }

    /// Of a piece of the weights.
    pub(super) fn digest(&self, piece: u32, bytes: &[u8]) -> Digest {
        let mut hasher = blake3::Hasher::new_derive_key(DIGEST_CONTEXT);
        if self.weights().len() == 1 {
            return *hasher.update(bytes).finalize().as_bytes();
        }
        hasher.set_input_offset(u64::from(piece) * PIECE_BYTES as u64).update(bytes).finalize_non_root()
    }
}

fn append(segments: &mut Vec<Segment>, bytes: u64, content: Content) {
    let start = segments.last().map_or(0, |last| last.range.end);
    segments.extend((bytes > 0).then(|| Segment { range: start..start + bytes, content }));
}

fn count(segments: &[Segment]) -> u64 {
    segments.last().map_or(0, |last| last.range.end.div_ceil(PIECE_BYTES as u64))
}

/// The digest of the weights, from those of one or more pieces. A left subtree has the largest power of two of them that it can.
pub(super) fn root(digests: &[Digest]) -> Digest {
    fn subtree(digests: &[Digest], key: &Digest, is_root: bool) -> Digest {
        if let [only] = digests {
            return *only;
        }
        let (left, right) = digests.split_at(digests.len().next_power_of_two() / 2);
        let (left, right, mode) = (subtree(left, key, false), subtree(right, key, false), Mode::DeriveKeyMaterial(key));
        if is_root { *merge_subtrees_root(&left, &right, mode).as_bytes() } else { merge_subtrees_non_root(&left, &right, mode) }
    }
    subtree(digests, &hash_derive_key_context(DIGEST_CONTEXT), true)
}

fn to_base64<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&BASE64.encode(bytes))
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64.decode(String::deserialize(deserializer)?.as_bytes()).map_err(serde::de::Error::custom)
}
