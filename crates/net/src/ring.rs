//! A small buffer in shared memory that one process writes and one other reads.
//!
//! The buffer has [`SLOTS`] slots. A message takes any that are free, and is named by a bit mask of them, so no name can point outside
//! the buffer. The processes tell each other elsewhere what is written and what is read. The reader trusts nothing: it only copies
//! bytes out, and its caller verifies the copy.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, fcntl_get_seals, fstatfs, memfd_create};

pub const SLOTS: usize = u128::BITS as usize;
/// The largest buffer that a reader maps.
const BYTES_MAX: u64 = 64 << 20;
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// The writing side.
#[derive(Debug)]
pub struct Writer {
    map: MmapRaw,
    free: Mutex<u128>,
}

/// The slots of one message. Dropping it frees them.
#[derive(Debug)]
pub struct Claim {
    writer: Arc<Writer>,
    place: Place,
}

/// The reading side.
#[derive(Debug)]
pub struct Reader {
    map: MmapRaw,
}

/// A message that the writer has announced.
#[derive(Debug)]
pub struct Message {
    reader: Arc<Reader>,
    place: Place,
}

/// Where a message is: in its slots, from the lowest up.
#[derive(Debug)]
struct Place {
    slots: Vec<usize>,
    slot_bytes: usize,
}

impl Writer {
    /// Gives the file for the reader too. That can neither write to it nor change its size.
    ///
    /// # Errors
    /// The system's; Linux before 5.1 lacks a seal.
    pub fn create(slot_bytes: usize) -> io::Result<(Arc<Self>, OwnedFd)> {
        let file = File::from(memfd_create("millrace-kv", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?);
        file.set_len((SLOTS * slot_bytes) as u64)?;
        let map = MmapOptions::new().map_raw(&file)?;
        map.advise(memmap2::Advice::DontDump)?;
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW | SealFlags::FUTURE_WRITE | SealFlags::SEAL)?;
        Ok((Arc::new(Self { map, free: Mutex::new(u128::MAX) }), file.into()))
    }

    /// The slots that a message of this size takes. It may be more than there are.
    #[must_use]
    pub(crate) fn slots_for(&self, bytes: usize) -> usize {
        bytes.div_ceil(self.map.len() / SLOTS)
    }

    /// `None` if too few slots are free. The lowest are taken, so that a light load touches little memory.
    #[must_use]
    pub fn claim(self: &Arc<Self>, bytes: usize) -> Option<Claim> {
        let count = self.slots_for(bytes);
        let mut free = self.free.lock();
        let slots = Vec::from_iter(slots_of(*free).take(count));
        if slots.len() < count {
            return None;
        }

        let place = Place { slots, slot_bytes: self.map.len() / SLOTS };
        *free &= !place.mask();
        Some(Claim { writer: Arc::clone(self), place })
    }
}

impl Claim {
    /// The name by which the reader finds the message.
    #[must_use]
    pub fn mask(&self) -> u128 {
        self.place.mask()
    }

    /// # Panics
    /// If the bytes go beyond its slots.
    pub fn write(&mut self, offset: usize, bytes: &[u8]) {
        for (start, part) in self.place.pieces(offset, bytes.len()) {
            let part = &bytes[part];
            // SAFETY: `pieces` stays within this claim's slots, which are inside the mapping and belong to no other claim. No
            // reference to the mapping exists.
            #[allow(unsafe_code)]
            unsafe {
                self.writer.map.as_mut_ptr().add(start).copy_from_nonoverlapping(part.as_ptr(), part.len());
            }
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        *self.writer.free.lock() |= self.place.mask();
    }
}

impl Reader {
    /// # Errors
    /// The file is not one of [`Writer::create`], so that a read of its mapping could fault.
    pub fn open(file: OwnedFd) -> io::Result<Arc<Self>> {
        let file = File::from(file);
        // A file of huge pages can be sealed too, but faults when none is free.
        if !fcntl_get_seals(&file)?.contains(SealFlags::SHRINK) || fstatfs(&file)?.f_type as u64 != TMPFS_MAGIC {
            return Err(io::Error::other("the file is not sealed shared memory"));
        }
        let bytes = file.metadata()?.len();
        if !(1..=BYTES_MAX).contains(&bytes) || !bytes.is_multiple_of(SLOTS as u64) {
            return Err(io::Error::other(format!("the shared memory has {bytes} bytes")));
        }

        let map = MmapOptions::new().len(bytes as usize).map_raw_read_only(&file)?;
        map.advise(memmap2::Advice::DontDump)?;
        Ok(Arc::new(Self { map }))
    }

    /// `None` unless a message of this size takes as many slots as the mask has.
    #[must_use]
    pub fn message(self: &Arc<Self>, mask: u128, bytes: usize) -> Option<Message> {
        let place = Place { slots: slots_of(mask).collect(), slot_bytes: self.map.len() / SLOTS };
        (place.slots.len() == bytes.div_ceil(place.slot_bytes)).then(|| Message { reader: Arc::clone(self), place })
    }
}

impl Message {
    /// # Panics
    /// If the bytes go beyond its slots.
    pub fn read(&self, offset: usize, into: &mut [u8]) {
        for (start, part) in self.place.pieces(offset, into.len()) {
            let part = &mut into[part];
            // SAFETY: `pieces` stays within the mapping, whose file cannot shrink. No reference to the mapping exists. A writer that
            // breaks the protocol and writes meanwhile only changes which bytes are copied.
            #[allow(unsafe_code)]
            unsafe {
                self.reader.map.as_ptr().add(start).copy_to_nonoverlapping(part.as_mut_ptr(), part.len());
            }
        }
    }
}

impl Place {
    fn mask(&self) -> u128 {
        self.slots.iter().fold(0, |mask, slot| mask | 1 << slot)
    }

    /// Cuts `bytes` from `offset` on at the ends of slots. Gives each piece's start in the buffer, and its range among those bytes.
    fn pieces(&self, offset: usize, bytes: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
        let mut done = 0;
        std::iter::from_fn(move || {
            let (index, within) = ((offset + done) / self.slot_bytes, (offset + done) % self.slot_bytes);
            let piece = done..bytes.min(done + self.slot_bytes - within);
            done = piece.end;
            (!piece.is_empty()).then(|| (self.slots[index] * self.slot_bytes + within, piece))
        })
    }
}

fn slots_of(mask: u128) -> impl Iterator<Item = usize> {
    (0..SLOTS).filter(move |slot| mask >> slot & 1 == 1)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    const SLOT_BYTES: usize = 64;

    #[test]
    fn a_message_in_scattered_slots_is_read_as_it_was_written() {
        let (writer, file) = Writer::create(SLOT_BYTES).unwrap();
        let reader = Reader::open(file).unwrap();
        let mut others = Vec::from_iter((0..SLOTS).map(|_| writer.claim(1)));
        assert!(writer.claim(1).is_none());
        for slot in [3, 70, 127] {
            others[slot] = None;
        }
        assert!(writer.claim(3 * SLOT_BYTES + 1).is_none());

        let bytes = Vec::from_iter(0..150u8);
        let mut claim = writer.claim(bytes.len()).unwrap();
        assert_eq!(claim.mask(), 1 << 3 | 1 << 70 | 1 << 127);
        claim.write(0, &bytes[..50]);
        claim.write(50, &bytes[50..]);

        let mut read = [0; 140];
        reader.message(claim.mask(), bytes.len()).unwrap().read(10, &mut read);
        assert_eq!(read, bytes[10..]);
        assert!(reader.message(claim.mask(), 2 * SLOT_BYTES).is_none() && reader.message(1, bytes.len()).is_none());
    }

    #[test]
    fn the_reader_cannot_change_the_file() {
        let (_writer, file) = Writer::create(SLOT_BYTES).unwrap();
        let file = File::from(file);
        assert!(file.write_at(b"x", 0).is_err() && file.set_len(0).is_err());
        assert!(MmapOptions::new().map_raw(&file).is_err());
    }

    #[test]
    fn a_file_that_could_fault_is_not_mapped() {
        let shared = |bytes: u64, seals| {
            let file = File::from(memfd_create("test", MemfdFlags::ALLOW_SEALING).unwrap());
            file.set_len(bytes).unwrap();
            fcntl_add_seals(&file, seals).unwrap();
            file
        };
        assert!(Reader::open(shared(4096, SealFlags::SHRINK).into()).is_ok());

        let wrong_sizes = [0, 4097, 2 * BYTES_MAX].map(|bytes| shared(bytes, SealFlags::SHRINK));
        for file in wrong_sizes.into_iter().chain([shared(4096, SealFlags::GROW), tempfile::tempfile().unwrap()]) {
            assert!(Reader::open(file.into()).is_err());
        }
    }
}
