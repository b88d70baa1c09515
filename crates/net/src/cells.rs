//! KV streams: one frame with a [`CellsHeader`], then cells, raw, to the end of a unidirectional stream.
//!
//! The sender hands over reference-counted buffers: no copy until packets are made. The receiver gives out each cell as the
//! pieces it came in, to be copied once, straight to its place. Digests travel in the header and are compared by the caller, who
//! knows the block's name; places, generations and credit are `millrace-scheduler`'s.
//!
//! Between nodes of one host the cells are in a ring of shared memory instead. The stream then has their place before its header, and
//! never ends: the receiver stops it when it has copied them, which frees the place.

use std::collections::VecDeque;
use std::ops::Range;

use crate::ring;
use bytes::Bytes;
use millrace_types::message::{CellsHeader, STREAM_CELLS_MAX};
use quinn::{RecvStream, SendStream, VarInt};

use crate::frame::{Assembler, FrameError, FrameKind, encode_cells_header};
use crate::lane::{Arriving, Lane};

/// Pieces taken from QUIC at a time.
const BATCH_PIECES: usize = 32;
/// Code of a stream that its sender gave up.
const RESET: VarInt = VarInt::from_u32(1);
/// Begins a stream whose cells are in the ring, where any other has the magic of a frame.
const IN_RING: [u8; 4] = *b"MRrg";

/// A KV stream failed.
#[derive(Debug, thiserror::Error)]
pub enum CellsError {
    /// The header is no frame.
    #[error("header: {0}")]
    Frame(#[from] FrameError),
    /// The header's numbers make no sense, or there is not one digest for each cell.
    #[error("{0} layers x {1} blocks with {2} digests: 1 to {STREAM_CELLS_MAX} cells, a digest for each")]
    Shape(u16, u32, usize),
    /// The payload has another number of cells than the header says.
    #[error("{got} cells, the header says {want}")]
    Count {
        /// Cells seen.
        got: usize,
        /// Cells promised.
        want: usize,
    },
    /// Bytes follow the last cell.
    #[error("bytes after the last cell")]
    Trailing,
    /// The stream or its connection failed while reading.
    #[error("reading: {0}")]
    Read(#[from] quinn::ReadError),
    /// The stream or its connection failed while writing; `Stopped` when the receiver gave up.
    #[error("writing: {0}")]
    Write(#[from] quinn::WriteError),
    /// The connection failed before there was a stream.
    #[error("opening a stream: {0}")]
    Open(#[from] quinn::ConnectionError),
}

/// Whether a header's numbers make sense.
fn check(header: &CellsHeader) -> Result<(), CellsError> {
    let (layers, blocks, digests) = (header.layers, header.blocks, header.digests.len());
    let fits = header.layer.checked_add(layers).is_some() && header.block.checked_add(blocks).is_some();
    let one_each = u64::from(layers) * u64::from(blocks) == digests as u64;
    let sensible = fits && one_each && (1..=STREAM_CELLS_MAX).contains(&digests);
    if sensible { Ok(()) } else { Err(CellsError::Shape(layers, blocks, digests)) }
}

/// A stream that is reset, not finished, when it is dropped before its end: the peer must not take half for a whole.
struct Unfinished(Option<SendStream>);

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(stream) = &mut self.0 {
            let _ = stream.reset(RESET);
        }
    }
}

/// Sends cells on a stream of their own: one buffer for each cell, in payload order (layer by layer). Higher `priority` goes first
/// among the streams of the connection. At the end all is queued, not yet received. Dropping the future resets the stream.
///
/// # Errors
/// [`CellsError`]; the stream is reset.
pub async fn send_cells(
    connection: &quinn::Connection,
    header: &CellsHeader,
    payload: impl IntoIterator<Item = Bytes>,
    priority: i32,
) -> Result<(), CellsError> {
    check(header)?;
    let mut chunks = vec![encode_cells_header(header)?];
    chunks.extend(payload);
    let mut guard = Unfinished(Some(connection.open_uni().await?));
    let stream = guard.0.as_mut().expect("put there by the line above");
    let _ = stream.set_priority(priority);
    stream.write_all_chunks(&mut chunks).await?;
    let _ = stream.finish();
    guard.0 = None;
    Ok(())
}

impl Lane {
    /// [`send_cells`], through shared memory if the link has it. Either way, the buffers are dropped when the peer has the cells.
    ///
    /// # Errors
    /// [`CellsError`]; the stream is reset.
    pub async fn send_cells(&self, header: &CellsHeader, payload: Vec<Bytes>, priority: i32) -> Result<(), CellsError> {
        check(header)?;
        let reserved = match self.rings.outgoing.get() {
            Some(ring) => ring.reserve(payload.iter().map(Bytes::len).sum(), priority).await,
            None => None,
        };
        let Some(mut reserved) = reserved else { return send_cells(&self.quic, header, payload, priority).await };

        let mut offset = 0;
        for cell in &payload {
            reserved.claim.write(offset, cell);
            offset += cell.len();
        }

        // The peer reads the ring only after the last of these bytes, so a stream that is reset before then frees its place safely.
        let announcement = [&IN_RING[..], &reserved.claim.mask().to_le_bytes(), &encode_cells_header(header)?].concat();
        let mut guard = Unfinished(Some(self.quic.open_uni().await?));
        let stream = guard.0.as_mut().expect("put there by the line above");
        let _ = stream.set_priority(priority);
        stream.write_all(&announcement).await?;
        let stopped = stream.stopped();
        tokio::spawn(async move {
            // An error means that the connection is lost, and the ring with it.
            let _ = stopped.await;
            drop((guard, reserved, payload));
        });
        Ok(())
    }
}

/// One received cell, still in the pieces it came in.
pub struct Cell<'a> {
    /// Its layer.
    pub layer: u16,
    /// Its block in the sequence.
    pub block: u32,
    /// What [`millrace_types::identity::cell_digest`] must give for its bytes.
    pub digest: u64,
    source: Source<'a>,
}

enum Source<'a> {
    Pieces(&'a [Bytes]),
    /// These bytes of the stream's place in the ring.
    Ring(&'a ring::Message, Range<usize>),
}

impl Cell<'_> {
    /// Copies the cell to its place; `place` is as long as the reader's `cell_bytes`.
    ///
    /// # Panics
    /// When `place` has another length.
    pub fn copy_to(&self, place: &mut [u8]) {
        let pieces = match &self.source {
            Source::Pieces(pieces) => *pieces,
            Source::Ring(message, bytes) => {
                assert_eq!(place.len(), bytes.len(), "the place is as long as the cell");
                return message.read(bytes.start, place);
            }
        };

        let mut rest = place;
        for piece in pieces {
            let (here, later) = rest.split_at_mut(piece.len());
            here.copy_from_slice(piece);
            rest = later;
        }
        assert!(rest.is_empty(), "place longer than the cell by {} bytes", rest.len());
    }
}

/// Reads one KV stream. Dropping it stops the sender.
pub struct CellsReader {
    stream: RecvStream,
    header: CellsHeader,
    cell_bytes: usize,
    next: usize,
    arrived: VecDeque<Bytes>,
    arrived_bytes: usize,
    pieces: Vec<Bytes>,
    in_ring: Option<ring::Message>,
}

impl CellsReader {
    /// Reads the header of a stream. `cell_bytes` is the layout's, agreed on by `Hello`.
    ///
    /// # Errors
    /// [`CellsError`] for a header that is none, or whose numbers do not fit.
    pub async fn open(stream: RecvStream, cell_bytes: usize) -> Result<Self, CellsError> {
        Self::open_after(Bytes::new(), stream, cell_bytes).await
    }

    /// As [`Self::open`], also for a stream whose cells are in shared memory.
    ///
    /// # Errors
    /// The same, and [`CellsError::Count`] for a place in the ring that does not fit the header.
    pub async fn accept(Arriving { mut stream, ring, .. }: Arriving, cell_bytes: usize) -> Result<Self, CellsError> {
        let Some(ring) = ring else { return Self::open(stream, cell_bytes).await };
        let magic = read_array(&mut stream).await?;
        if magic != IN_RING {
            return Self::open_after(Bytes::copy_from_slice(&magic), stream, cell_bytes).await;
        }

        let mask = u128::from_le_bytes(read_array(&mut stream).await?);
        let reader = Self::open(stream, cell_bytes).await?;
        let want = reader.header.digests.len();
        let message = ring.message(mask, want * cell_bytes).ok_or(CellsError::Count { got: 0, want })?;
        Ok(Self { in_ring: Some(message), ..reader })
    }

    /// `rest` has been read from the stream already.
    async fn open_after(mut rest: Bytes, mut stream: RecvStream, cell_bytes: usize) -> Result<Self, CellsError> {
        assert!(cell_bytes > 0, "a cell has bytes");
        let mut assembler = Assembler::new(FrameKind::Cells);
        while !assembler.feed(&mut rest)? {
            rest = stream.read_chunk(usize::MAX, true).await?.ok_or(FrameError::Truncated)?.bytes;
        }
        let header = assembler.take_cells_header()?;
        check(&header)?;
        let (arrived_bytes, arrived, pieces) = (rest.len(), VecDeque::from([rest]), Vec::new());
        Ok(Self { stream, header, cell_bytes, next: 0, arrived, arrived_bytes, pieces, in_ring: None })
    }

    /// What the stream carries.
    #[must_use]
    pub fn header(&self) -> &CellsHeader {
        &self.header
    }

    /// The next cell, in payload order; `None` after the last, when the stream has ended rightly. Cancel-safe.
    ///
    /// # Errors
    /// [`CellsError::Count`] when the stream ends early, [`CellsError::Trailing`] when it does not end, and the stream's own.
    pub async fn next_cell(&mut self) -> Result<Option<Cell<'_>>, CellsError> {
        let want = self.header.digests.len();
        if self.next == want {
            let at_end = self.arrived_bytes == 0 && (self.in_ring.is_some() || self.stream.read_chunk(1, true).await?.is_none());
            return if at_end { Ok(None) } else { Err(CellsError::Trailing) };
        }
        if self.in_ring.is_none() {
            self.receive_cell().await?;
        }

        let index = self.next;
        self.next += 1;
        let source = match &self.in_ring {
            Some(message) => Source::Ring(message, index * self.cell_bytes..self.next * self.cell_bytes),
            None => Source::Pieces(&self.pieces),
        };
        let blocks = self.header.blocks as usize;
        let (layer, block) = (self.header.layer + (index / blocks) as u16, self.header.block + (index % blocks) as u32);
        Ok(Some(Cell { layer, block, digest: self.header.digests[index], source }))
    }

    /// Reads the next cell from the stream into `pieces`.
    async fn receive_cell(&mut self) -> Result<(), CellsError> {
        while self.arrived_bytes < self.cell_bytes {
            let mut batch = [const { Bytes::new() }; BATCH_PIECES];
            let Some(n) = self.stream.read_chunks(&mut batch).await? else {
                return Err(CellsError::Count { got: self.next, want: self.header.digests.len() });
            };
            for piece in batch.into_iter().take(n) {
                self.arrived_bytes += piece.len();
                self.arrived.push_back(piece);
            }
        }
        self.cut();
        Ok(())
    }

    /// Moves one cell's worth of what has arrived to `pieces`.
    fn cut(&mut self) {
        self.pieces.clear();
        let mut need = self.cell_bytes;
        while need > 0 {
            let mut front = self.arrived.pop_front().expect("arrived_bytes counts what is there");
            let piece = front.split_to(need.min(front.len()));
            if !front.is_empty() {
                self.arrived.push_front(front);
            }
            need -= piece.len();
            self.pieces.push(piece);
        }
        self.arrived_bytes -= self.cell_bytes;
    }
}

async fn read_array<const N: usize>(stream: &mut RecvStream) -> Result<[u8; N], CellsError> {
    let mut bytes = [0; N];
    match stream.read_exact(&mut bytes).await {
        Ok(()) => Ok(bytes),
        Err(quinn::ReadExactError::ReadError(error)) => Err(error.into()),
        Err(quinn::ReadExactError::FinishedEarly(_)) => Err(FrameError::Truncated.into()),
    }
}
