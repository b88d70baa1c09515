//! Released functions that take or return the frames of protocols 2 and 3.
#![allow(deprecated)]

use bytes::Bytes;
use millrace_types::message::{Frame, Message};
use millrace_types::version::Version;

use super::{Assembler, FrameError, FrameReader, encode_frame};

/// One message as a frame of protocol version 2.
///
/// # Errors
/// [`FrameError::Bound`] when the message breaks the protocol's bounds: the peer would close the link.
pub fn encode(message: &Message) -> Result<Bytes, FrameError> {
    encode_at(Version::V2, message)
}

/// [`encode_frame`] for a message.
///
/// # Errors
/// As [`encode`].
pub fn encode_at(version: Version, message: &Message) -> Result<Bytes, FrameError> {
    encode_frame(version, &message.clone().into())
}

impl Assembler {
    /// As [`Self::take_frame`], for a frame that is a message.
    ///
    /// # Errors
    /// [`FrameError::Archive`] and [`FrameError::Bound`].
    pub fn take_message(&mut self) -> Result<Message, FrameError> {
        message(self.decode_as_sent()?)
    }

    /// As [`Self::decode`], in the forms of protocol 3.
    ///
    /// # Errors
    /// [`FrameError::Archive`] and [`FrameError::Bound`].
    pub fn take_frame(&mut self) -> Result<Frame, FrameError> {
        self.decode_as_sent().map(Frame::into_released)
    }
}

impl FrameReader {
    /// The next message; `None` at the end of the stream. Cancel-safe: what has arrived stays.
    ///
    /// # Errors
    /// [`FrameError`]; nothing can be read after one.
    pub async fn next(&mut self) -> Result<Option<Message>, FrameError> {
        self.next_frame().await?.map(message).transpose()
    }
}

fn message(frame: Frame) -> Result<Message, FrameError> {
    match frame.into_released() {
        Frame::Message(message) => Ok(message),
        _ => Err(FrameError::Archive("unknown kind: this reader takes only the kinds of protocol 2".into())),
    }
}
