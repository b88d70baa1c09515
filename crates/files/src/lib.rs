//! Reads the files that users write or export, and escapes their text for output.
//!
//! [`text`] handles encodings and line ends; [`table`] and [`json`] build on it. A file gives the result of its clean equivalent
//! or an [`Error`] with line, column and cause. Skipped rows are reported through [`warn`].

pub mod cache;
pub mod dirs;
pub mod escape;
pub mod json;
mod number;
pub mod overwrite;
pub mod print;
pub mod table;
pub mod text;
pub mod timestamp;
pub mod units;

use std::fmt::Display;
use std::io::Write;
use std::path::{Path, PathBuf};

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operating system refused.
    #[error("{}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// The file has another encoding, or is binary.
    #[error("{}: {cause}", path.display())]
    NotText {
        /// The file.
        path: PathBuf,
        /// Position and cause.
        cause: text::NotText,
    },
    /// The content is invalid.
    #[error("{}: {}", path.display(), escape::terminal(message))]
    Invalid {
        /// The file.
        path: PathBuf,
        /// Position and cause.
        message: String,
    },
}

impl Error {
    fn io(path: &Path, source: std::io::Error) -> Self {
        Self::Io { path: path.into(), source }
    }

    fn invalid(path: &Path, message: impl Display) -> Self {
        Self::Invalid { path: path.into(), message: message.to_string() }
    }

    fn at(path: &Path, line: usize, column: impl Display, cause: impl Display) -> Self {
        Self::invalid(path, format_args!("line {line}, column {column}: {cause}"))
    }
}

/// Prints a warning about a file to standard error.
pub fn warn(path: &Path, message: impl Display) {
    let _ = writeln!(std::io::stderr(), "warning: {}", escape::terminal(&format!("{}: {message}", path.display())));
}
