//! Bytes to messages and back. Every frame is a fixed preamble and one rkyv archive.
//!
//! ```text
//! 0  magic u32   4  version u8   5  kind u8   6  zero u16   8  archive_len u32   12  tag u32   16  archive ...
//! ```
//! The tag names the kind of a message, and is zero in the header of a KV stream.
//! All little-endian; 16 bytes, so that an archive written behind it stays aligned. The decoder is pure, believes nothing
//! (checked access only) and keeps at most what has arrived, up to a named bound. QUIC's encryption guards the bytes on the wire,
//! so there is no checksum. What a message means, and who may send it, is not decided here.

use bytes::{Buf, Bytes};
use millrace_types::kinds::{Kinds, Tag};
use millrace_types::message::{
    AttemptFailed, CellsHeader, DELTA_OPS_MAX, Frame, ModelIdentity, REPLICAS_TOLD_MAX, SNAPSHOT_PAGE_MAX, TEXT_MAX, TOKENS_MAX,
    Ticket,
};
use quinn::RecvStream;
use rkyv::rancor;
use rkyv::util::AlignedVec;

/// `MLRC`, first on every frame.
pub const MAGIC: u32 = u32::from_le_bytes(*b"MLRC");
/// Bytes before the archive.
pub const PREAMBLE_BYTES: usize = 16;
/// Archive bytes of one message.
pub const FRAME_MAX: usize = 16 << 20;
/// Archive bytes of one [`CellsHeader`]: 65,536 digests and a little.
pub(crate) const CELLS_HEADER_MAX: usize = (8 << 16) + 1024;
/// Bytes of a ticket's cache salt.
pub const CACHE_SALT_MAX: usize = 256;
/// A decoder gives its buffer back after a frame larger than this.
const BUFFER_KEEP: usize = 1 << 20;

/// What a frame holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// A [`Frame`], on a link's control stream.
    Message = 1,
    /// A [`CellsHeader`]; raw cells follow it to the end of the stream.
    Cells = 2,
}

impl FrameKind {
    /// The preamble's version: 3 has a [`Tag`], and 2 has none.
    const fn version(self) -> u8 {
        match self {
            Self::Message => 3,
            Self::Cells => 2,
        }
    }

    const fn archive_max(self) -> usize {
        match self {
            Self::Message => FRAME_MAX,
            Self::Cells => CELLS_HEADER_MAX,
        }
    }
}

/// Bytes that are no frame, or a value that cannot be one.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    /// A preamble that is not ours, or belongs to another stream or version.
    #[error("{0}")]
    Preamble(String),
    /// The archive does not check, or could not be made.
    #[error("archive: {0}")]
    Archive(String),
    /// An archive, or a list or a name in it, is longer than the protocol allows.
    #[error("{got} {what}, at most {max}")]
    Bound {
        /// What there is too much of.
        what: &'static str,
        /// How much.
        got: usize,
        /// The bound.
        max: usize,
    },
    /// The stream ended inside a frame.
    #[error("the stream ended inside a frame")]
    Truncated,
    /// The stream or its connection failed.
    #[error("reading: {0}")]
    Read(#[from] quinn::ReadError),
}

/// Encodes a frame for a link.
///
/// # Errors
/// [`FrameError::Bound`]: the peer would close the link.
pub fn encode_frame(frame: &Frame) -> Result<Bytes, FrameError> {
    check_bounds(frame)?;
    encode_kind(frame)
}

/// Encodes a kind of any table, without checking the bounds of its fields.
///
/// # Errors
/// The frame is too large.
pub fn encode_kind(message: &impl Kinds) -> Result<Bytes, FrameError> {
    let mut frame = blank();
    let tag = message.write(&mut frame);
    frame[12..16].copy_from_slice(&tag.to_bytes());
    sealed(frame, FrameKind::Message)
}

/// A stream's leading frame.
///
/// # Errors
/// [`FrameError::Bound`].
pub fn encode_cells_header(header: &CellsHeader) -> Result<Bytes, FrameError> {
    let frame = rkyv::api::high::to_bytes_in::<_, rancor::Error>(header, blank()).map_err(archive)?;
    sealed(frame, FrameKind::Cells)
}

fn blank() -> AlignedVec<16> {
    let mut frame = AlignedVec::with_capacity(256);
    frame.resize(PREAMBLE_BYTES, 0);
    frame
}

fn sealed(mut frame: AlignedVec<16>, kind: FrameKind) -> Result<Bytes, FrameError> {
    let len = frame.len() - PREAMBLE_BYTES;
    bound("bytes of archive", len, kind.archive_max())?;
    frame[0..4].copy_from_slice(&MAGIC.to_le_bytes());
    frame[4] = kind.version();
    frame[5] = kind as u8;
    frame[8..12].copy_from_slice(&(len as u32).to_le_bytes());
    Ok(Bytes::from_owner(frame))
}

fn archive(error: impl std::error::Error) -> FrameError {
    FrameError::Archive(error.to_string())
}

/// The archive length that a preamble claims, once it is believed.
fn parse_preamble(head: &[u8; PREAMBLE_BYTES], kind: FrameKind) -> Result<usize, FrameError> {
    let word = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let len = word(8) as usize;
    let wrong = |what| Err(FrameError::Preamble(what));
    if word(0) != MAGIC {
        return wrong(format!("bad magic {:#010x}", word(0)));
    }
    if head[4] != kind.version() {
        return wrong(format!("frame version {} is not supported", head[4]));
    }
    if head[5] != kind as u8 {
        return wrong(format!("frame kind {}, not {kind:?}", head[5]));
    }
    if head[6..8] != [0; 2] || (word(12) != 0 && kind == FrameKind::Cells) {
        return wrong("reserved bytes are not zero".into());
    }
    bound("bytes of archive", len, kind.archive_max())?;
    Ok(len)
}

/// Puts one frame together out of pieces of any size. Pure: no socket, no clock.
pub struct Assembler {
    kind: FrameKind,
    head: [u8; PREAMBLE_BYTES],
    head_len: usize,
    archive_len: usize,
    archive: AlignedVec<16>,
}

impl Assembler {
    /// Waits for frames of `kind`.
    #[must_use]
    pub fn new(kind: FrameKind) -> Self {
        Self { kind, head: [0; PREAMBLE_BYTES], head_len: 0, archive_len: 0, archive: AlignedVec::new() }
    }

    /// Takes from `input` what the present frame lacks; `true` once it is whole: take it before feeding on.
    ///
    /// # Errors
    /// A preamble that is not ours. The assembler is of no use afterwards.
    pub fn feed(&mut self, input: &mut Bytes) -> Result<bool, FrameError> {
        if self.head_len < PREAMBLE_BYTES {
            let take = input.len().min(PREAMBLE_BYTES - self.head_len);
            input.copy_to_slice(&mut self.head[self.head_len..self.head_len + take]);
            self.head_len += take;
            if self.head_len < PREAMBLE_BYTES {
                return Ok(false);
            }
            self.archive_len = parse_preamble(&self.head, self.kind)?;
        }
        // The buffer grows by what has arrived, never by what is claimed.
        let take = input.len().min(self.archive_len - self.archive.len());
        self.archive.extend_from_slice(&input.split_to(take));
        Ok(self.archive.len() == self.archive_len)
    }

    /// Whether a frame has begun and is not whole.
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.head_len > 0
    }

    /// Bytes that the buffer holds room for.
    #[must_use]
    pub fn capacity(&self) -> usize {
        self.archive.capacity()
    }

    /// The complete frame; resets the assembler. Check [`Frame::refusal`] before acting on it.
    ///
    /// # Errors
    /// [`FrameError::Archive`] and [`FrameError::Bound`].
    pub fn decode(&mut self) -> Result<Frame, FrameError> {
        let mut frame: Frame = self.take_kind()?;
        check_bounds(&frame)?;
        cut_text(&mut frame);
        Ok(frame)
    }

    /// Reads a complete tagged frame as one of the kinds of `T`, and resets the assembler.
    ///
    /// # Errors
    /// [`FrameError::Archive`] for an unknown tag or an invalid archive.
    pub fn take_kind<T: Kinds>(&mut self) -> Result<T, FrameError> {
        let [.., a, b, c, d] = self.head;
        let message = T::read(Tag::from_bytes([a, b, c, d]), &self.archive).map_err(archive);
        self.reset();
        message
    }

    /// The whole frame as the header of a KV stream; readies the assembler for the next.
    ///
    /// # Errors
    /// [`FrameError::Archive`].
    pub fn take_cells_header(&mut self) -> Result<CellsHeader, FrameError> {
        let header = rkyv::from_bytes::<CellsHeader, rancor::Error>(&self.archive).map_err(archive);
        self.reset();
        header
    }

    fn reset(&mut self) {
        self.head_len = 0;
        self.archive.clear();
        if self.archive.capacity() > BUFFER_KEEP {
            self.archive = AlignedVec::new();
        }
    }
}

fn bound(what: &'static str, got: usize, max: usize) -> Result<(), FrameError> {
    if got > max { Err(FrameError::Bound { what, got, max }) } else { Ok(()) }
}

fn check_ticket(ticket: &Ticket) -> Result<(), FrameError> {
    bound("tokens", ticket.tokens.len(), TOKENS_MAX)?;
    bound("bytes of cache salt", ticket.cache_salt.len(), CACHE_SALT_MAX)
}

/// The bounds that the protocol gives to the lists and names of a message.
fn check_bounds(frame: &Frame) -> Result<(), FrameError> {
    // They come back in refusals, logs and what replicas remember of those whom they refused.
    let names = |name: &str, place: &str, model: Option<&ModelIdentity>| {
        bound("bytes of a name", name.len(), TEXT_MAX)?;
        bound("bytes of a cluster's name or an address", place.len(), TEXT_MAX)?;
        bound("bytes of a model's name", model.map_or(0, |model| model.name.len()), TEXT_MAX)
    };
    match frame {
        Frame::Hello(hello) => names(&hello.name, &hello.cluster, hello.model.as_ref()),
        Frame::Join(join) => names(&join.name, &join.address, Some(&join.model)),
        Frame::Assignment(assignment) => check_ticket(&assignment.ticket),
        Frame::OpenTransfer(open) => check_ticket(&open.assignment.ticket),
        Frame::FetchRequest(request) => bound("blocks", request.fetch.names.len(), TOKENS_MAX),
        Frame::HistoryOffer(offer, _) => bound("blocks", offer.names.len(), TOKENS_MAX),
        Frame::NodeReport(report) => {
            bound("tenants", report.tenants.len(), millrace_types::message::TenantWork::LISTED_MAX)?;
            report.tiers.stores().try_for_each(|(_, store)| bound("bytes of an error", store.error.len(), 2 * TEXT_MAX))
        }
        Frame::Delta(delta) => bound("operations", delta.ops.len(), DELTA_OPS_MAX),
        Frame::Snapshot(page) => bound("blocks", page.blocks.len(), SNAPSHOT_PAGE_MAX),
        Frame::Replicas(replicas) => bound("replicas", replicas.len(), REPLICAS_TOLD_MAX),
        _ => Ok(()),
    }
}

/// Keeps what is for people short. It is cut and not refused, because an honest peer may have added words to another's.
fn cut_text(frame: &mut Frame) {
    let text = match frame {
        Frame::Refuse(text) | Frame::NoMember(text) | Frame::NotNow(text) => text,
        Frame::JoinRefused { reason, .. } => reason,
        Frame::Declined { detail, .. } | Frame::Abort { detail, .. } | Frame::Failed(AttemptFailed { detail, .. }) => detail,
        _ => return,
    };
    text.truncate(text.floor_char_boundary(TEXT_MAX));
}

/// Messages out of one stream.
pub(crate) struct FrameReader {
    stream: RecvStream,
    assembler: Assembler,
    rest: Bytes,
}

impl FrameReader {
    /// Reads `stream` from here on.
    #[must_use]
    pub fn new(stream: RecvStream) -> Self {
        Self { stream, assembler: Assembler::new(FrameKind::Message), rest: Bytes::new() }
    }

    /// The next frame; `None` at the end of the stream. Cancel-safe: what has arrived stays.
    /// Nothing can be read after an error.
    pub(crate) async fn next_frame(&mut self) -> Result<Option<Frame>, FrameError> {
        loop {
            if self.assembler.feed(&mut self.rest)? {
                return self.assembler.decode().map(Some);
            }
            match self.stream.read_chunk(usize::MAX, true).await? {
                Some(chunk) => self.rest = chunk.bytes,
                None if self.assembler.is_partial() => return Err(FrameError::Truncated),
                None => return Ok(None),
            }
        }
    }
}
