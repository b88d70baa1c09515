//! Released functions that take or return the frames of protocols 2 and 3.
#![allow(deprecated)]

use millrace_types::message::{Frame, Message};

use super::{ClosedKind, Link, LinkClosed, LinkReceiver};
use crate::endpoint::CloseCode;

impl Link {
    /// [`Self::send_frame`] for a message.
    ///
    /// # Errors
    /// [`LinkClosed`].
    pub fn send(&self, message: &Message) -> Result<(), LinkClosed> {
        self.send_frame(&message.clone().into())
    }
}

impl LinkReceiver {
    /// As [`Self::receive`], in the forms of protocol 2. Frames and hints that only concern caching are dropped.
    pub async fn recv(&mut self) -> Option<Message> {
        let mut frame = self.recv_frame().await?;
        while frame.is_about_tiers() {
            frame = self.recv_frame().await?;
        }
        let message = frame.into_message();
        if message.is_none() {
            self.link.end(ClosedKind::Protocol, CloseCode::Violation, "this link takes only the kinds of protocol 2".into());
        }
        message
    }

    /// As [`Self::receive`], in the forms of protocol 3.
    pub async fn recv_frame(&mut self) -> Option<Frame> {
        self.next_supported().await.map(Frame::into_released)
    }
}
