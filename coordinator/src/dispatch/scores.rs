//! Holds log probabilities from their arrival until the request has put their tokens in order and the client reads them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use millrace_core::ids::{RequestId, TokenId};
use millrace_core::message::{Scores, TokenOut};
use parking_lot::Mutex;

use super::EVENTS_MAX;
use super::registry::INPUTS_MAX;

/// A request with more unread tokens than this has ended anyway.
const UNREAD_MAX: usize = INPUTS_MAX + 2 * EVENTS_MAX;

/// One request's scores. The token is part of the key, because an abandoned attempt may have sampled another one.
#[derive(Debug, Default)]
pub(super) struct Mailbox(Mutex<BTreeMap<(u32, TokenId), Scores>>);

impl Mailbox {
    /// Removes the scores of a token, and all earlier ones.
    pub(super) fn take(&self, index: u32, token: TokenId) -> Scores {
        let mut unread = self.0.lock();
        let scores = unread.remove(&(index, token));
        *unread = unread.split_off(&(index + 1, 0));
        scores.unwrap_or_default()
    }
}

/// The mailboxes of the running requests that asked for log probabilities.
#[derive(Default)]
pub(super) struct Mailboxes(Mutex<HashMap<RequestId, Arc<Mailbox>>>);

impl Mailboxes {
    pub(super) fn open(&self, id: RequestId) -> Arc<Mailbox> {
        self.0.lock().entry(id).or_default().clone()
    }

    pub(super) fn close(&self, id: RequestId) {
        self.0.lock().remove(&id);
    }

    pub(super) fn put(&self, token: &TokenOut, scores: Scores) {
        let Some(mailbox) = self.0.lock().get(&token.attempt.request).cloned() else { return };
        let mut unread = mailbox.0.lock();
        if unread.len() < UNREAD_MAX {
            unread.entry((token.index, token.token)).or_insert(scores);
        }
    }
}
