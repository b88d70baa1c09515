//! Text files: UTF-8, UTF-16 with or without a byte order mark, or Windows-1252; LF, CRLF or CR line ends.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::{Path, PathBuf};

use crate::{Error, warn};

/// Bytes inspected to detect the encoding.
const SNIFF_BYTES: u64 = 1024;
/// Windows-1252 from 0x80 to 0x9F. Every other byte equals its code point.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";
/// Signatures of formats that are often passed by mistake.
const UNSUPPORTED: [(&[u8], &str); 7] = [
    (b"PK\x03\x04", "an Excel workbook or ZIP archive"),
    (b"\xd0\xcf\x11\xe0", "an Excel or Word file"),
    (b"\x1f\x8b", "gzip-compressed"),
    (b"\x28\xb5\x2f\xfd", "zstd-compressed"),
    (b"PAR1\x15", "a Parquet file"),
    (b"\xff\xfe\0\0", "UTF-32"),
    (b"\0\0\xfe\xff", "UTF-32"),
];

/// Reads a file, ending every line with LF.
///
/// # Errors
/// The file is unreadable or is not text.
pub fn read(path: &Path) -> Result<String, Error> {
    Lines::open(path)?.map(|line| Ok(line?.text + "\n")).collect()
}

/// Reads a file and keeps its line ends, for prompts, where they are tokens.
///
/// # Errors
/// The file is unreadable or is not text.
pub fn read_verbatim(path: &Path) -> Result<String, Error> {
    Lines::open(path)?.into_verbatim()
}

/// Reads standard input as [`read_verbatim`] reads a file.
///
/// # Errors
/// The input is unreadable or is not text.
pub fn read_stdin() -> Result<String, Error> {
    Lines::new(Path::new("standard input"), io::stdin())?.into_verbatim()
}

/// A line without its terminator.
#[derive(Debug)]
#[non_exhaustive]
pub struct Line {
    /// Counted from 1.
    pub number: usize,
    /// The decoded content.
    pub text: String,
}

/// The lines of a file or pipe. Only UTF-16 is loaded whole, so reading the head of a large trace is cheap.
pub struct Lines {
    path: PathBuf,
    source: Box<dyn BufRead>,
    number: usize,
    encoding: Encoding,
}

/// The first line that is not ASCII decides.
#[derive(Clone, Copy, PartialEq)]
enum Encoding {
    Ascii,
    Utf8,
    Windows1252,
}

impl Lines {
    /// Opens a file.
    ///
    /// # Errors
    /// The file is unreadable or is not text.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::new(path, File::open(path).map_err(|error| Error::io(path, error))?)
    }

    fn new(path: &Path, mut file: impl Read + 'static) -> Result<Self, Error> {
        let io = |error| Error::io(path, error);
        let mut bytes = Vec::new();
        (&mut file).take(SNIFF_BYTES).read_to_end(&mut bytes).map_err(io)?;
        if let Some((_, format)) = UNSUPPORTED.iter().find(|(signature, _)| bytes.starts_with(signature)) {
            return Err(Error::invalid(path, format_args!("the file is {format}; convert it to UTF-8 text")));
        }
        if let Some(unit) = utf16_order(&bytes) {
            file.read_to_end(&mut bytes).map_err(io)?;
            bytes = decode_utf16(path, &bytes, unit)?.into_bytes();
        }
        let source = Box::new(Cursor::new(bytes).chain(BufReader::new(file)));
        Ok(Self { path: path.into(), source, number: 0, encoding: Encoding::Ascii })
    }

    fn into_verbatim(mut self) -> Result<String, Error> {
        let text: String = std::iter::from_fn(|| self.next_verbatim().transpose()).collect::<Result<_, _>>()?;
        Ok(text.trim_start_matches('\u{feff}').to_owned())
    }

    fn next_verbatim(&mut self) -> Result<Option<String>, Error> {
        let bytes = read_line(&mut self.source).map_err(|error| Error::io(&self.path, error))?;
        self.number += 1;
        (!bytes.is_empty()).then(|| self.decode(&bytes)).transpose()
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<String, Error> {
        let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if self.encoding == Encoding::Ascii && !valid.is_ascii() {
            self.encoding = Encoding::Utf8;
        }
        if valid.len() == bytes.len() {
            return Ok(valid.to_owned());
        }
        if self.encoding == Encoding::Utf8 || bytes.contains(&0) {
            let cause = format!("byte {:#04x} is not valid UTF-8; save the file as UTF-8", bytes[valid.len()]);
            return Err(Error::at(&self.path, self.number, valid.chars().count() + 1, cause));
        }
        if self.encoding == Encoding::Ascii {
            warn(&self.path, format_args!("line {}: not UTF-8; reading it as Windows-1252", self.number));
            self.encoding = Encoding::Windows1252;
        }
        let special = |byte: u8| WINDOWS_1252.chars().nth(byte.checked_sub(0x80)?.into());
        Ok(bytes.iter().map(|&byte| special(byte).unwrap_or(byte.into())).collect())
    }
}

impl Iterator for Lines {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let line = self.next_verbatim().transpose()?;
        // Concatenated files have byte order marks on later lines; DOS tools end a file with Ctrl-Z.
        let trim = |text: &str| text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n', '\x1a']).to_owned();
        Some(line.map(|text| Line { number: self.number, text: trim(&text) }))
    }
}

/// Reads through the next LF, CRLF or CR.
fn read_line(source: &mut dyn BufRead) -> io::Result<Vec<u8>> {
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let buffer = source.fill_buf()?;
        if buffer.is_empty() || (line.last() == Some(&b'\r') && buffer[0] != b'\n') {
            break;
        }
        let length = buffer.iter().position(|byte| matches!(byte, b'\r' | b'\n')).map_or(buffer.len(), |at| at + 1);
        line.extend_from_slice(&buffer[..length]);
        source.consume(length);
    }
    Ok(line)
}

/// Detects UTF-16 by its mark, or by the zero high bytes of its ASCII characters.
fn utf16_order(head: &[u8]) -> Option<fn([u8; 2]) -> u16> {
    let zeros = |parity: usize| head.iter().skip(parity).step_by(2).filter(|byte| **byte == 0).count();
    let high = |parity: usize| zeros(parity) > (head.len() / 32).max(1).max(4 * zeros(1 - parity));
    match head {
        [0xff, 0xfe, ..] => Some(u16::from_le_bytes),
        [0xfe, 0xff, ..] => Some(u16::from_be_bytes),
        _ if high(1) => Some(u16::from_le_bytes),
        _ if high(0) => Some(u16::from_be_bytes),
        _ => None,
    }
}

fn decode_utf16(path: &Path, bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, Error> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let text: String = char::decode_utf16(pairs.iter().copied().map(unit)).map_while(Result::ok).collect();
    if rest.is_empty() && text.encode_utf16().count() == pairs.len() {
        return Ok(text);
    }
    let column = text.chars().rev().take_while(|c| *c != '\n').count() + 1;
    Err(Error::at(path, text.matches('\n').count() + 1, column, "invalid or truncated UTF-16"))
}
