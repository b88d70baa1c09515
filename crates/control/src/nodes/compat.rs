//! The released way to link a node: an outbox for messages, and a second one for frames.
#![allow(deprecated)]

use std::sync::Arc;
use std::time::Instant;

use millrace_core::ids::Epoch;
use millrace_core::message::{Frame, Message};
use millrace_core::version::Version;

use super::{FrameOutbox, Link, LinkId, Nodes, Outbox};

impl Nodes {
    /// [`Self::connect`] at protocol 2.
    pub fn attach(&self, now: Instant, name: &str, instance: u128, outbox: Outbox) -> LinkId {
        let frames = move |frame: Frame| frame.into_released().into_message().is_some_and(|message| outbox(message));
        self.connect(now, name, instance, Version::V2, Arc::new(frames))
    }

    /// The link is of protocol 3.
    pub fn carries_frames(&self, name: &str, link: LinkId, outbox: FrameOutbox) {
        let outbox = Arc::new(move |frame: Frame| outbox(frame.into_released()));
        self.with_link(name, link, |process| process.link = Some(Link { id: link, version: Version::V3, outbox, indexing: false }));
    }

    /// Whether incarnation `epoch` of `name` has a link of protocol 2, which cannot carry request options.
    #[must_use]
    pub fn is_outdated(&self, name: &str, epoch: Epoch) -> bool {
        self.version(name, epoch) == Some(Version::V2)
    }

    /// [`Self::send_frame`] for a message.
    pub fn send(&self, name: &str, epoch: Epoch, message: Message) -> bool {
        self.send_frame(name, epoch, message.into())
    }
}
