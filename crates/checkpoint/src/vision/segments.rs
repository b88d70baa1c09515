//! Walks the outer structure of image files, for what the decoders do not tell: where metadata is, and which coding a file uses.
//! Nothing here allocates by a size that a file states.

/// The start of a JPEG's first scan.
pub(super) const JPEG_SCAN: u8 = 0xda;
/// Stands for a byte between a JPEG's segments, which decoders skip.
pub(super) const JPEG_STRAY: u8 = 0;

/// Markers and contents up to the first scan, whose content is the rest of the file.
pub(super) fn jpeg(file: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let mut rest = file.get(2..).unwrap_or_default();
    std::iter::from_fn(move || {
        while let [0xff, 0xff, ..] = rest {
            rest = &rest[1..];
        }
        let (marker, content, after): (u8, &[u8], &[u8]) = match rest {
            [0xff, JPEG_SCAN, scans @ ..] => (JPEG_SCAN, scans, &[]),
            [0xff, marker @ (0xc0..=0xcf | 0xdb..=0xfe), high, low, after @ ..] => {
                let (content, after) = after.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])).checked_sub(2)?)?;
                (*marker, content, after)
            }
            [_, after @ ..] => (JPEG_STRAY, &[], after),
            [] => return None,
        };
        rest = after;
        Some((marker, content))
    })
}

/// Types and contents of a PNG's chunks.
pub(super) fn png(file: &[u8]) -> impl Iterator<Item = (&[u8; 4], &[u8])> {
    let mut rest = file.get(8..).unwrap_or_default();
    let chunks = std::iter::from_fn(move || {
        let (length, after) = rest.split_first_chunk()?;
        let (kind, after) = after.split_first_chunk::<4>()?;
        let (content, after) = after.split_at_checked(u32::from_be_bytes(*length) as usize)?;
        rest = after.get(4..)?;
        Some((kind, content))
    });
    chunks.take_while(|(kind, _)| *kind != b"IEND")
}

/// Types and contents of a WebP's chunks. One that is cut short has what there is.
pub(super) fn webp(file: &[u8]) -> impl Iterator<Item = (&[u8; 4], &[u8])> {
    riff(file.get(12..).unwrap_or_default())
}

/// The chunks in a frame of an animated WebP.
pub(super) fn webp_frame(content: &[u8]) -> impl Iterator<Item = (&[u8; 4], &[u8])> {
    riff(content.get(16..).unwrap_or_default())
}

fn riff(mut rest: &[u8]) -> impl Iterator<Item = (&[u8; 4], &[u8])> {
    std::iter::from_fn(move || {
        let (kind, after) = rest.split_first_chunk::<4>()?;
        let (length, after) = after.split_first_chunk()?;
        let length = u32::from_le_bytes(*length) as usize;
        rest = after.get(length.next_multiple_of(2)..).unwrap_or_default();
        Some((kind, &after[..length.min(after.len())]))
    })
}

/// An entry of a TIFF directory. EXIF data has the same form.
#[derive(Clone, Copy)]
pub(super) struct Tag<'a> {
    pub id: u16,
    pub kind: u16,
    pub count: u32,
    /// The values if they fit, or else their offset.
    field: &'a [u8],
    file: &'a [u8],
}

/// The entries of the first directory. `None` without a classic TIFF header.
pub(super) fn tiff(file: &[u8]) -> Option<impl Iterator<Item = Tag<'_>>> {
    if !matches!(file.get(..4)?, b"II*\0" | b"MM\0*") {
        return None;
    }
    let (count, entries) = file.get(number(file, file.get(4..8)?) as usize..)?.split_at_checked(2)?;
    Some(entries.as_chunks::<12>().0.iter().take(number(file, count) as usize).map(move |entry| Tag {
        id: number(file, &entry[..2]) as u16,
        kind: number(file, &entry[2..4]) as u16,
        count: number(file, &entry[4..8]),
        field: &entry[8..],
        file,
    }))
}

/// In the byte order of the TIFF `file`.
fn number(file: &[u8], bytes: &[u8]) -> u32 {
    let push = |number: u32, byte: &u8| number << 8 | u32::from(*byte);
    if file[0] == b'M' { bytes.iter().fold(0, push) } else { bytes.iter().rev().fold(0, push) }
}

impl<'a> Tag<'a> {
    pub(super) const ASCII: u16 = 2;
    pub(super) const SHORT: u16 = 3;

    /// Its values, if each has `size` bytes.
    pub(super) fn values(self, size: usize) -> Option<&'a [u8]> {
        match self.count as usize * size {
            bytes @ ..=4 => self.field.get(..bytes),
            bytes => self.file.get(number(self.file, self.field) as usize..)?.get(..bytes),
        }
    }

    /// Its first value, if that is a whole number. Pillow takes BYTE values for text.
    pub(super) fn integer(self) -> Option<u32> {
        let first = |size: usize| self.values(size)?.get(..size);
        match self.kind {
            6 => Some(number(self.file, first(1)?)),
            Self::SHORT | 8 => Some(number(self.file, first(2)?)),
            4 | 9 => Some(number(self.file, first(4)?)),
            5 | 10 => {
                let [above, below] = [&first(8)?[..4], &first(8)?[4..]].map(|bytes| number(self.file, bytes));
                above.checked_div(below).filter(|whole| whole * below == above)
            }
            _ => None,
        }
    }
}
