//! Why a coordinator refuses a request. Callers decide by the kind, and show the message.

use std::fmt::{self, Display};

use serde::{Deserialize, Serialize};

/// What a caller can do about an error. `millctl` has an exit code for each kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The operation failed for a reason that has no other kind.
    #[default]
    Failed,
    /// The request makes no sense.
    Usage,
    /// There is no quorum or no leader. A change may still be committed.
    Unavailable,
    /// Something that the request names does not exist.
    NotFound,
    /// The cluster's state forbids the change.
    Conflict,
    /// A conflict that time may resolve, as when a replica is still catching up.
    Pending,
    Timeout,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Error {
    pub kind: ErrorKind,
    /// For the operator, without the words that name the kind.
    pub message: String,
}

impl Error {
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        Self { kind, message: message.to_string() }
    }

    pub fn failed(message: impl Display) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    pub fn usage(message: impl Display) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    pub fn unavailable(message: impl Display) -> Self {
        Self::new(ErrorKind::Unavailable, message)
    }

    pub fn not_found(message: impl Display) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    pub fn conflict(message: impl Display) -> Self {
        Self::new(ErrorKind::Conflict, message)
    }

    pub fn timeout(message: impl Display) -> Self {
        Self::new(ErrorKind::Timeout, message)
    }

    /// The same error, with `note` at the end of its message.
    pub fn with_note(mut self, note: &str) -> Self {
        self.message += note;
        self
    }

    /// The text that a connection carries.
    pub fn encode(&self) -> String {
        serde_json::to_string(self).expect("an error is two strings")
    }

    /// Reads [`Self::encode`]. A connection that is too busy to pass a request on refuses it in plain text, which has no kind.
    pub fn decode(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_else(|_| Self::failed(text))
    }
}

impl Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = match self.kind {
            ErrorKind::Failed => "",
            ErrorKind::Usage => "usage: ",
            ErrorKind::Unavailable => "unavailable: ",
            ErrorKind::NotFound => "not found: ",
            ErrorKind::Conflict | ErrorKind::Pending => "conflict: ",
            ErrorKind::Timeout => "timeout: ",
        };
        write!(formatter, "{prefix}{}", self.message)
    }
}

impl std::error::Error for Error {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kind_crosses_a_connection_and_is_never_read_from_the_message() {
        let error = Error::not_found("node \"x\"");
        assert_eq!(Error::decode(&error.encode()), error);
        assert_eq!(error.to_string(), "not found: node \"x\"");
        assert_eq!(Error::decode("conflict: plain text"), Error::failed("conflict: plain text"));
    }
}
