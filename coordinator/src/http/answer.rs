//! One running choice: waits for the dispatcher's events and passes them through its transcript. Knows nothing of HTTP.

use millrace_api::transcript::{End, Token, Transcript};
use millrace_core::message::Hits;

use super::error::ApiError;
use super::metrics::Watch;
use crate::dispatch::{Event, FailureKind, Running, Usage};

/// What a choice produces next. An end or a failure is the last.
#[derive(Debug)]
pub enum Piece {
    Token(Token),
    End(End, Box<Usage>, Hits),
    Failed(ApiError),
}

/// A choice on its way. Dropping it cancels its request.
pub struct Choice {
    /// `None` if the client has every token already.
    running: Option<Running>,
    transcript: Transcript,
    watch: Watch,
    ended: bool,
}

impl Choice {
    pub fn new(running: Option<Running>, transcript: Transcript, watch: Watch) -> Self {
        Self { running, transcript, watch, ended: false }
    }

    /// What comes next; `None` after the last piece. Cancel-safe.
    pub async fn next(&mut self) -> Option<Piece> {
        if self.ended {
            return None;
        }
        let piece = self.wait().await;
        match &piece {
            Piece::Token(_) => self.watch.token(&self.usage(Usage::default())),
            Piece::End(_, usage, hits) => {
                self.watch.hits(hits);
                self.watch.end(usage);
            }
            Piece::Failed(error) => self.watch.failed(error.code),
        }
        self.ended = !matches!(piece, Piece::Token(_));
        Some(piece)
    }

    async fn wait(&mut self) -> Piece {
        let Some(running) = &mut self.running else {
            let mut usage = Usage::default();
            usage.timings.attempts = 1;
            return self.end(usage);
        };
        if self.transcript.found_stop_string() {
            let usage = running.stop().await;
            return self.end(usage);
        }
        loop {
            match running.next().await {
                Some(Event::Prefilled { cached_tokens }) => self.transcript.prefilled(cached_tokens),
                Some(Event::Token { index, token }) => {
                    return Piece::Token(self.transcript.token(token, running.scores(index, token)));
                }
                Some(Event::Finished { usage, .. }) => return self.end(*usage),
                Some(Event::Failed { kind, detail }) => return Piece::Failed(ApiError::failed(kind, &detail)),
                None => return Piece::Failed(ApiError::failed(FailureKind::Stopping, "generation ended without a finish reason")),
            }
        }
    }

    fn end(&mut self, usage: Usage) -> Piece {
        let (end, usage) = (self.transcript.end(), self.usage(usage));
        let loaded = self.running.as_ref().and_then(|running| running.hits.get().copied()).unwrap_or_default();
        let hits = loaded.within(usage.cached_tokens.into());
        Piece::End(end, Box::new(usage), hits)
    }

    /// `usage` with the transcript's counts: after a stop string, nodes may have sampled tokens that the client does not get.
    fn usage(&self, usage: Usage) -> Usage {
        let counts = self.transcript.counts();
        Usage { prompt_tokens: counts.prompt, completion_tokens: counts.output, cached_tokens: counts.cached, ..usage }
    }
}
