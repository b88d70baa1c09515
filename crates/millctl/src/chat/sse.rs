//! Reads the server-sent events of a streamed completion, for `chat` and `demo`. Each `data:` line is one JSON chunk.

use anyhow::{Context, Result, bail, ensure};
use bytes::BytesMut;
use serde_json::Value;

pub const EVENT_BYTES_MAX: usize = 1 << 20;

/// The chunks of a stream, whose bytes may be cut anywhere.
#[derive(Debug, Default)]
pub struct Chunks {
    unread: BytesMut,
    is_done: bool,
}

impl Chunks {
    pub fn push(&mut self, bytes: &[u8]) {
        self.unread.extend_from_slice(bytes);
    }

    /// Whether `[DONE]` was read.
    pub fn is_done(&self) -> bool {
        self.is_done
    }

    /// The next chunk; `None` after `[DONE]`, or until more bytes come. The server's error event is an error.
    pub fn pop(&mut self) -> Result<Option<Value>> {
        while !self.is_done {
            let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') else {
                ensure!(self.unread.len() <= EVENT_BYTES_MAX, "an event is longer than {EVENT_BYTES_MAX} bytes");
                break;
            };
            match self.unread.split_to(end + 1).strip_prefix(b"data:").map(<[u8]>::trim_ascii) {
                None => {}
                Some(b"[DONE]") => self.is_done = true,
                Some(data) => return parse(data).map(Some),
            }
        }
        Ok(None)
    }
}

fn parse(data: &[u8]) -> Result<Value> {
    let chunk: Value = serde_json::from_slice(data).context("an event is not JSON")?;
    if !chunk["error"].is_null() {
        bail!("{}", chunk["error"]["message"].as_str().unwrap_or("the stream ended with an error"));
    }
    Ok(chunk)
}
