//! Text files. A file is UTF-8, or UTF-16 with a byte order mark. No other encoding is guessed, because a wrong guess changes a
//! prompt silently. Lines end with LF, CRLF or CR.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Split};
use std::path::{Path, PathBuf};

use encoding_rs_io::DecodeReaderBytesBuilder;

use crate::Error;

const BYTE_ORDER_MARK: char = '\u{feff}';
/// Signatures of formats that are often passed by mistake, so that the error can name them.
const BINARY_FORMATS: [(&[u8], &str); 5] = [
    (b"PK\x03\x04", "an Excel workbook or ZIP archive"),
    (b"\xd0\xcf\x11\xe0", "an Excel or Word file"),
    (b"\x1f\x8b", "gzip-compressed"),
    (b"\x28\xb5\x2f\xfd", "zstd-compressed"),
    (b"PAR1\x15", "a Parquet file"),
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
    let bytes = fs::read(path).map_err(|error| Error::io(path, error))?;
    decode(&bytes).map_err(|cause| Error::NotText { path: path.into(), cause })
}

/// Reads standard input as [`read_verbatim`] reads a file.
///
/// # Errors
/// The input is unreadable or is not text.
pub fn read_stdin() -> Result<String, Error> {
    let path = Path::new("standard input");
    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes).map_err(|error| Error::io(path, error))?;
    decode(&bytes).map_err(|cause| Error::NotText { path: path.into(), cause })
}

/// The text of a file's bytes, with its line ends and without its byte order mark.
///
/// # Errors
/// The bytes are not text.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let mut decoded = Vec::with_capacity(bytes.len());
    decoder(bytes).read_to_end(&mut decoded).expect("reading from memory cannot fail");

    let mut text = String::with_capacity(decoded.len());
    for (number, line) in (1..).zip(decoded.split_inclusive(|byte| *byte == b'\n')) {
        text.push_str(check_line(number, line, is_utf16(bytes))?);
    }
    Ok(text.trim_start_matches(BYTE_ORDER_MARK).to_owned())
}

/// Where and why a file is not text.
#[derive(Debug, thiserror::Error)]
#[error("line {line}, column {column}: {cause}; save the file as UTF-8 text")]
pub struct NotText {
    line: usize,
    column: usize,
    cause: String,
    /// The line, with U+FFFD in place of what is invalid. It may hold a secret, so the message leaves it out.
    pub lossy_text: String,
}

/// A line without its terminator.
#[derive(Debug)]
pub struct Line {
    /// Counted from 1.
    pub number: usize,
    /// The decoded content.
    pub text: String,
}

/// The lines of a file or pipe. They are read on demand, so reading the head of a large trace is cheap.
pub struct Lines {
    path: PathBuf,
    source: Split<BufReader<Box<dyn Read>>>,
    is_utf16: bool,
    /// The lines up to the next LF. There are several if they end with CR, as in Excel's "CSV (Macintosh)".
    unread: VecDeque<Vec<u8>>,
    number: usize,
}

impl Lines {
    /// Opens a file.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn open(path: &Path) -> Result<Self, Error> {
        Self::of(path, File::open(path).map_err(|error| Error::io(path, error))?)
    }

    /// Reads from `source`, which errors call `path`.
    ///
    /// # Errors
    /// The source is unreadable.
    pub fn of(path: &Path, source: impl Read + 'static) -> Result<Self, Error> {
        let mut file = BufReader::new(source);
        let is_utf16 = is_utf16(file.fill_buf().map_err(|error| Error::io(path, error))?);
        let decoded: Box<dyn Read> = Box::new(decoder(file));
        Ok(Self { path: path.into(), source: BufReader::new(decoded).split(b'\n'), is_utf16, unread: VecDeque::new(), number: 0 })
    }
}

impl Iterator for Lines {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.unread.is_empty() {
            let bytes = match self.source.next()? {
                Ok(bytes) => bytes,
                Err(error) => return Some(Err(Error::io(&self.path, error))),
            };
            let bytes = bytes.strip_suffix(b"\r").unwrap_or(&bytes);
            self.unread.extend(bytes.split(|byte| *byte == b'\r').map(<[u8]>::to_vec));
        }

        let bytes = self.unread.pop_front()?;
        self.number += 1;
        Some(match check_line(self.number, &bytes, self.is_utf16) {
            Ok(text) => {
                // Concatenated files have byte order marks on later lines, and DOS tools end a file with Ctrl-Z.
                let text = text.trim_start_matches(BYTE_ORDER_MARK).trim_end_matches('\x1a');
                Ok(Line { number: self.number, text: text.to_owned() })
            }
            Err(cause) => Err(Error::NotText { path: self.path.clone(), cause }),
        })
    }
}

/// Transcodes UTF-16 that has a byte order mark to UTF-8. All other bytes pass unchanged, so that invalid ones can be named.
fn decoder(source: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).build(source)
}

fn is_utf16(head: &[u8]) -> bool {
    matches!(head, [0xff, 0xfe, ..] | [0xfe, 0xff, ..])
}

/// The text of one line of the [`decoder`]'s output.
fn check_line(number: usize, bytes: &[u8], is_utf16: bool) -> Result<&str, NotText> {
    let refuse = |offset: usize, cause: String| NotText {
        line: number,
        column: String::from_utf8_lossy(&bytes[..offset]).trim_start_matches(BYTE_ORDER_MARK).chars().count() + 1,
        cause,
        lossy_text: String::from_utf8_lossy(bytes).into_owned(),
    };

    if number == 1
        && let Some((_, format)) = BINARY_FORMATS.iter().find(|(signature, _)| bytes.starts_with(signature))
    {
        return Err(refuse(0, format!("the file is {format}")));
    }
    // The ASCII characters of these encodings are valid UTF-8, with zeros between them.
    if bytes.contains(&0) {
        let offset = bytes.iter().take_while(|byte| **byte != 0).count();
        return Err(refuse(offset, "a zero byte, as in UTF-32 or in UTF-16 without a byte order mark".into()));
    }

    let text = str::from_utf8(bytes).map_err(|error| {
        let offset = error.valid_up_to();
        refuse(offset, format!("byte {:#04x} is not valid UTF-8", bytes[offset]))
    })?;
    // The decoder replaces what it cannot read.
    if is_utf16 && let Some(offset) = text.find(char::REPLACEMENT_CHARACTER) {
        return Err(refuse(offset, "invalid or truncated UTF-16".into()));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_both(bytes: &[u8]) -> [Result<String, Error>; 2] {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, bytes).unwrap();
        [read(file.path()), read_verbatim(file.path())]
    }

    fn utf16(text: &str, order: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(order).collect()
    }

    #[test]
    fn utf8_and_marked_utf16_give_the_same_text() {
        let text = "Назови\r\n\r\n水 🌊\rend\n";
        let marked = format!("\u{feff}{text}");
        for bytes in [text.into(), marked.clone().into_bytes(), utf16(&marked, u16::to_le_bytes), utf16(&marked, u16::to_be_bytes)]
        {
            assert_eq!(read_both(&bytes).map(Result::unwrap), ["Назови\n\n水 🌊\nend\n", text]);
        }
    }

    #[test]
    fn any_other_file_is_refused_with_its_line_and_cause() {
        for (bytes, expected) in [
            (&b"ok\n> \xcd\xe0\xe7\xee\xe2\xe8"[..], "line 2, column 3: byte 0xcd is not valid UTF-8"),
            (b"\xef\xbb\xbfcaf\xe9", "line 1, column 4: byte 0xe9"),
            (&utf16("ok", u16::to_le_bytes), "line 1, column 2: a zero byte"),
            (b"\xff\xfe\0\0o\0\0\0", "UTF-32"),
            (b"\xff\xfeo\0\n\0k", "line 2, column 1: invalid or truncated UTF-16"),
            (b"PK\x03\x04\0", "an Excel workbook"),
        ] {
            for result in read_both(bytes) {
                let message = result.unwrap_err().to_string();
                assert!(message.contains(expected) && message.ends_with("save the file as UTF-8 text"), "{message}");
            }
        }
    }
}
