//! A stream of messages between two ranks, with heartbeats. A frame is a little-endian `u32` length and an archive; an empty one is a beat.
//!
//! Silence is counted in read timeouts, not read from a clock. However long the whole machine is paused, that adds only one.

use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rkyv::rancor;
use rkyv::util::AlignedVec;

use super::fate::Fate;
use super::message::Message;
use crate::startup::Neighbour;

/// Between two beats, and the unit in which silence is counted.
const TICK: Duration = Duration::from_millis(250);
/// One layer's KV of the largest step is less than this.
const FRAME_BYTES_MAX: usize = 1 << 30;
/// Time to tell a peer why the link closes.
const LAST_WORD_WAIT: Duration = Duration::from_millis(100);

/// Why nothing more can be read.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(super) enum Lost {
    #[error("has ended")]
    Closed,
    #[error("has been silent for {} s (--rank-timeout)", .0.as_secs())]
    Silent(Duration),
    #[error("sent a malformed message; all hosts must run one version")]
    Malformed,
}

/// The sending half. Clones share it.
#[derive(Clone)]
pub(super) struct Link(Arc<Mutex<UnixStream>>);

impl Link {
    /// Starts to beat and to read. An error from `on_message` fails the node, as does the loss of the peer, which `on_lost` describes.
    pub(super) fn open(
        stream: UnixStream,
        fate: &Arc<Fate>,
        mut on_message: impl FnMut(Message) -> Result<(), String> + Send + 'static,
        on_lost: impl FnOnce(Lost) -> String + Send + 'static,
    ) -> Result<Self, String> {
        let duplicate = || stream.try_clone().map_err(|error| format!("opening a link between ranks: {error}"));
        let (link, mut reader) = (Self(Arc::new(Mutex::new(duplicate()?))), duplicate()?);
        let (beating, closing, watched) = (link.clone(), link.clone(), fate.clone());
        fate.at_end(move |cause| closing.close(&stream, cause));
        let neighbour = Neighbour::add();
        fate.spawn("rank-beat", move || {
            while beating.0.lock().write_all(&[0; 4]).is_ok() {
                if neighbour.take_news() {
                    beating.send(&Frame::of(&Message::Starting));
                }
                std::thread::sleep(TICK);
            }
            Ok(())
        });
        fate.spawn("rank-link", move || {
            loop {
                match receive(&mut reader, &|| watched.timeout()) {
                    Ok(Message::Failed(cause)) => return Err(cause),
                    Ok(Message::Starting) => neighbour.hear(),
                    Ok(message) => on_message(message)?,
                    Err(_) if watched.cause().is_some() => return Ok(()),
                    Err(lost) => return Err(on_lost(lost)),
                }
            }
        });
        Ok(link)
    }

    /// Waits while the peer's buffer is full. If the peer is gone, the reading thread reports that.
    pub(super) fn send(&self, frame: &Frame) {
        let _ = frame.write(&mut self.0.lock());
    }

    /// `stream` is another handle to the socket, because a blocked sender may hold the lock.
    fn close(&self, stream: &UnixStream, cause: &str) {
        let _ = stream.set_write_timeout(Some(LAST_WORD_WAIT));
        if let Some(mut writer) = self.0.try_lock_for(LAST_WORD_WAIT) {
            let _ = Frame::of(&Message::Failed(cause.into())).write(&mut writer);
        }
        let _ = stream.shutdown(Shutdown::Both);
    }
}

/// A message, encoded once for any number of links.
pub(super) struct Frame(Vec<u8>);

impl Frame {
    pub(super) fn of(message: &Message) -> Self {
        let archive = rkyv::to_bytes::<rancor::Error>(message).expect("messages are far below rkyv's limit of 2 GiB");
        Self([&(archive.len() as u32).to_le_bytes()[..], &archive[..]].concat())
    }

    pub(super) fn write(&self, stream: &mut UnixStream) -> io::Result<()> {
        stream.write_all(&self.0)
    }
}

/// The next message. Fails if no byte arrives for `timeout()`.
pub(super) fn receive(stream: &mut UnixStream, timeout: &dyn Fn() -> Duration) -> Result<Message, Lost> {
    stream.set_read_timeout(Some(TICK)).map_err(|_| Lost::Closed)?;
    let mut length = [0; 4];
    while length == [0; 4] {
        fill(stream, &mut length, timeout)?;
    }
    let length = Some(u32::from_le_bytes(length) as usize).filter(|length| *length <= FRAME_BYTES_MAX).ok_or(Lost::Malformed)?;
    let mut archive = AlignedVec::<16>::with_capacity(length);
    archive.resize(length, 0);
    fill(stream, &mut archive, timeout)?;
    rkyv::from_bytes::<Message, rancor::Error>(&archive).map_err(|_| Lost::Malformed)
}

fn fill(stream: &mut UnixStream, mut rest: &mut [u8], timeout: &dyn Fn() -> Duration) -> Result<(), Lost> {
    let mut silence = Duration::ZERO;
    while !rest.is_empty() {
        match stream.read(rest) {
            Ok(count @ 1..) => (rest, silence) = (&mut rest[count..], Duration::ZERO),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                silence += TICK;
                if silence >= timeout() {
                    return Err(Lost::Silent(timeout()));
                }
            }
            _ => return Err(Lost::Closed),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn beats_are_skipped_and_each_loss_is_told_apart() {
        let after = |bytes: &[u8], closes: bool| {
            let (mut near, mut far) = UnixStream::pair().unwrap();
            far.write_all(bytes).unwrap();
            let _open = (!closes).then_some(far);
            receive(&mut near, &|| TICK)
        };
        let frame = Frame::of(&Message::Loaded).0;
        assert_eq!(after(&[&[0; 8][..], &frame[..]].concat(), true), Ok(Message::Loaded));
        assert_eq!(after(&frame[..frame.len() - 1], true), Err(Lost::Closed));
        assert_eq!(after(&frame[..frame.len() - 1], false), Err(Lost::Silent(TICK)));
        assert_eq!(after(&[255; 4], false), Err(Lost::Malformed));
        assert_eq!(after(&[1, 0, 0, 0, 9], false), Err(Lost::Malformed));
    }
}
