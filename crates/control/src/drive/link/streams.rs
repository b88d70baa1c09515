//! Keeps the tokens in the middle of a stream away from the gateway's shared state.
//!
//! The registry and the queue need each attempt's first tokens and its last at once. Of the others they need only the newest, now and then.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::TokenOut;

/// An attempt's tokens that are reported at once. The second shows that it decodes.
const FIRST_TOKENS: u32 = 2;
/// A stream that goes on is reported once it has so many new tokens.
const BATCH_TOKENS: u32 = 16;
/// A stream that is silent for this long is reported and forgotten.
const SILENCE_MAX: Duration = Duration::from_secs(1);

struct Stream {
    from: NodeId,
    reported: u32,
    unreported: u32,
    newest: TokenOut,
    heard: Instant,
}

/// The streams of one link.
#[derive(Default)]
pub(super) struct Streams(BTreeMap<AttemptId, Stream>);

impl Streams {
    /// Keeps a token for [`Self::take_due`] and returns its node, unless the token must be reported now.
    pub fn defer(&mut self, now: Instant, token: &TokenOut) -> Option<NodeId> {
        let is_plain = token.prefill.is_none() && token.finish.is_none();
        let stream = self.0.get_mut(&token.attempt).filter(|stream| is_plain && stream.reported >= FIRST_TOKENS)?;
        stream.unreported += 1;
        stream.newest.clone_from(token);
        stream.heard = now;
        Some(stream.from)
    }

    pub(crate) fn note_reported(&mut self, now: Instant, from: NodeId, token: &TokenOut) {
        let reported = self.0.remove(&token.attempt).map_or(0, |stream| stream.reported) + 1;
        if token.finish.is_none() {
            self.0.insert(token.attempt, Stream { from, reported, unreported: 0, newest: token.clone(), heard: now });
        }
    }

    /// The newest token of each stream that is due, with its arrival and its node.
    pub(crate) fn take_due(&mut self, now: Instant) -> Vec<(Instant, NodeId, TokenOut)> {
        let mut due = Vec::new();
        self.0.retain(|_, stream| {
            let is_silent = now >= stream.heard + SILENCE_MAX;
            if stream.unreported >= if is_silent { 1 } else { BATCH_TOKENS } {
                stream.unreported = 0;
                due.push((stream.heard, stream.from, stream.newest.clone()));
            }
            !is_silent
        });
        due
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::RequestId;
    use millrace_types::message::Finish;

    use super::*;

    fn token(index: u32) -> TokenOut {
        TokenOut {
            attempt: AttemptId { request: RequestId(1), attempt: 0 },
            index,
            token: 7,
            logprob: Default::default(),
            finish: None,
            prefill: None,
        }
    }

    #[test]
    fn only_the_ends_of_a_stream_are_reported_at_once_and_no_token_goes_uncounted() {
        let now = Instant::now();
        let mut streams = Streams::default();
        for index in 100..140 {
            assert_eq!(streams.defer(now, &token(index)).is_some(), index >= 102);
            if index < 102 {
                streams.note_reported(now, NodeId(1), &token(index));
            }
        }
        assert_eq!(streams.take_due(now), [(now, NodeId(1), token(139))]);
        assert_eq!(streams.defer(now, &TokenOut { finish: Some(Finish::Stop), ..token(140) }), None);

        streams.defer(now, &token(140));
        assert_eq!(streams.take_due(now), []);
        assert_eq!(streams.take_due(now + SILENCE_MAX), [(now, NodeId(1), token(140))]);
        assert!(streams.0.is_empty());
    }
}
