//! One running choice: waits for the dispatcher's events and passes them through its transcript. Knows nothing of HTTP.

use millrace_api::transcript::{Counts, End, Token, Transcript};
use millrace_control::types::{FailureKind, Output, RequestSpec, RequestStats, Usage};

use super::error::ApiError;
use super::metrics::Watch;
use super::places::{Place, Places};
use crate::dispatch::RequestHandle;

/// What a choice produces next. An end or a failure is the last.
#[derive(Debug)]
pub enum Piece {
    Token(Token),
    End(End, Box<RequestStats>),
    Failed(ApiError),
}

/// Where a choice's request stands.
pub(super) enum Run {
    /// It waits until an earlier choice has ended.
    Waiting(Box<dyn Fn() -> RequestSpec + Send + Sync>, Places),
    Running {
        request: RequestHandle,
        _place: Place,
    },
    /// The client has every token.
    Over,
}

/// A choice on its way. Dropping it cancels its request.
pub struct Choice {
    run: Run,
    transcript: Transcript,
    watch: Watch,
    /// The request has delivered its last token.
    finished: bool,
    ended: bool,
}

impl Run {
    /// Submits a request that waits, when its turn has come. Cancel-safe.
    async fn start(&mut self) -> Result<(), ApiError> {
        if let Self::Waiting(spec, places) = self {
            let (request, place) = places.submit(&**spec).await?;
            *self = Self::Running { request, _place: place };
        }
        Ok(())
    }
}

impl Choice {
    pub(super) fn new(run: Run, transcript: Transcript, watch: Watch) -> Self {
        Self { run, transcript, watch, finished: false, ended: false }
    }

    /// What comes next; `None` after the last piece. Cancel-safe.
    pub async fn next(&mut self) -> Option<Piece> {
        if self.ended {
            return None;
        }
        let piece = self.wait().await;
        match &piece {
            Piece::Token(_) => self.watch.token(&self.usage(Usage::default())),
            Piece::End(_, stats) => {
                self.watch.hits(&stats.hits);
                self.watch.end(&stats.usage);
            }
            Piece::Failed(error) => self.watch.failed(error.code),
        }
        self.ended = !matches!(piece, Piece::Token(_));
        Some(piece)
    }

    pub(super) fn counts(&self) -> Counts {
        self.transcript.counts()
    }

    /// Counts it as failed for a reason of its response.
    pub fn fail(mut self, error: &ApiError) {
        self.watch.failed(error.code);
    }

    async fn wait(&mut self) -> Piece {
        if let Err(error) = self.run.start().await {
            return Piece::Failed(error);
        }
        let Run::Running { request, .. } = &mut self.run else {
            let mut stats = RequestStats::default();
            stats.usage.timings.attempts = 1;
            return self.end(stats);
        };
        while !self.finished && !self.transcript.found_stop_string() {
            match request.next().await {
                Some(Output::Prefilled { cached_tokens }) => self.transcript.prefilled(cached_tokens),
                Some(Output::Token { token, scores, .. }) => return Piece::Token(self.transcript.token(token, scores)),
                Some(Output::Finished { .. }) => self.finished = true,
                Some(Output::Failed { kind, reason, detail }) => return Piece::Failed(ApiError::failed_for(kind, reason, &detail)),
                None => return Piece::Failed(ApiError::failed(FailureKind::Stopping, "generation ended without a finish reason")),
            }
        }
        let stats = request.finish().await;
        self.run = Run::Over;
        self.end(stats)
    }

    fn end(&mut self, mut stats: RequestStats) -> Piece {
        let end = self.transcript.end();
        stats.usage = self.usage(stats.usage);
        stats.hits = stats.hits.within(stats.usage.found_tokens().min(stats.usage.cached_tokens).into());
        Piece::End(end, Box::new(stats))
    }

    /// `usage` with the transcript's counts: after a stop string, nodes may have sampled tokens that the client does not get.
    fn usage(&self, usage: Usage) -> Usage {
        let counts = self.transcript.counts();
        let completion_tokens = self.transcript.stated_output_tokens();
        Usage { prompt_tokens: counts.prompt, completion_tokens, cached_tokens: counts.cached, ..usage }
    }
}
