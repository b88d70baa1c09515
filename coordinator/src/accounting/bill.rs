//! What one request adds to its account.
//!
//! A stream is counted token by token, so a gateway that resumes it counts only the rest. Any other response is counted once all
//! its choices have ended, and not at all if one has failed, because the proxy repeats it from its start.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use millrace_cluster::cluster::usage::{Account, Amounts, Quantity};
use millrace_control::types::Usage;
use parking_lot::Mutex;

use super::{Accounting, Row};
use crate::http::limits::Limiter;
use crate::tenant::{Client, TenantId};

pub(crate) struct Bill {
    row: Row,
    pending: Mutex<Weak<Pending>>,
    is_request_counted: AtomicBool,
    engine_us: AtomicU64,
    /// Set if the tenant has a limit on uncached tokens.
    limited: Option<(Arc<Limiter>, TenantId)>,
}

/// The sums of a response that is not streamed. They reach its account when the last holder drops them.
pub(crate) struct Pending {
    row: Row,
    amounts: Mutex<Amounts>,
    has_failed: AtomicBool,
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.has_failed.load(Relaxed) {
            self.row.lock().add_all(self.amounts.get_mut());
        }
    }
}

/// One choice's part of a [`Bill`].
pub(crate) struct ChoiceBill {
    bill: Arc<Bill>,
    /// `None` for a stream.
    pending: Option<Arc<Pending>>,
    /// Samples of one prompt count it once.
    pub(crate) is_first_sample: bool,
    /// False once it is counted, and for the further samples of a prompt.
    owes_prompt: bool,
    counted_output_tokens: u32,
}

impl Bill {
    pub(crate) fn new(accounting: &Accounting, limiter: &Arc<Limiter>, client: &Client, model: &str, is_flex: bool) -> Arc<Self> {
        let account = Account { model: model.to_owned(), is_flex, ..client.account() };
        let is_limited = client.rates.uncached_tokens_per_minute > 0;
        Arc::new(Self {
            row: accounting.row(account),
            pending: Mutex::default(),
            is_request_counted: AtomicBool::new(false),
            engine_us: AtomicU64::new(0),
            limited: is_limited.then(|| (limiter.clone(), client.id.clone())),
        })
    }

    /// The bill of a choice of which another gateway has delivered, and counted, `given_tokens`.
    pub(crate) fn choice(self: &Arc<Self>, is_streamed: bool, is_first_sample: bool, given_tokens: u32) -> ChoiceBill {
        self.is_request_counted.fetch_or(given_tokens > 0, Relaxed);
        let owes_prompt = is_first_sample && given_tokens == 0;
        let pending = (!is_streamed).then(|| self.pending());
        ChoiceBill { bill: self.clone(), pending, is_first_sample, owes_prompt, counted_output_tokens: given_tokens }
    }

    /// Each choice holds this. A response whose choices run one after another holds it too.
    pub(crate) fn pending(&self) -> Arc<Pending> {
        let mut shared = self.pending.lock();
        if let Some(pending) = shared.upgrade() {
            return pending;
        }
        let pending = Arc::new(Pending { row: self.row.clone(), amounts: Mutex::default(), has_failed: AtomicBool::new(false) });
        *shared = Arc::downgrade(&pending);
        pending
    }

    pub(crate) fn add_engine_us(&self, us: u64) {
        self.engine_us.fetch_add(us, Relaxed);
        self.row.lock().add(Quantity::EngineUs, us);
    }

    /// Of all choices so far.
    pub(crate) fn engine_us(&self) -> u64 {
        self.engine_us.load(Relaxed)
    }

    /// Takes a prompt's tokens from the tenant's limit on uncached ones, unless the tenant is in debt. The error is for the client.
    pub(crate) fn admit_uncached(&self, tokens: u32) -> Result<(), String> {
        self.limited.as_ref().map_or(Ok(()), |(limiter, tenant)| limiter.admit_uncached(tenant, tokens))
    }

    /// Takes tokens from the tenant's limit on uncached ones, or gives them back.
    pub(crate) fn charge_uncached(&self, tokens: i64) {
        if let Some((limiter, tenant)) = &self.limited {
            limiter.charge_uncached(tenant, tokens);
        }
    }
}

impl std::fmt::Debug for Bill {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Bill").field("engine_us", &self.engine_us).finish_non_exhaustive()
    }
}

impl ChoiceBill {
    /// The choice has another token.
    pub(crate) fn token(&mut self, so_far: &Usage) {
        if self.pending.is_none() {
            self.settle(so_far);
        }
    }

    /// The choice has failed, and a response that is not streamed fails with it.
    pub(crate) fn fail(&self) {
        if let Some(pending) = &self.pending {
            pending.has_failed.store(true, Relaxed);
        }
    }

    /// The choice has ended, or its client has left. One that had no token yet costs nothing.
    pub(crate) fn settle(&mut self, usage: &Usage) {
        if usage.prompt_tokens == 0 {
            return;
        }
        let mut row = self.pending.as_ref().map_or(&*self.bill.row, |pending| &pending.amounts).lock();
        if !self.bill.is_request_counted.swap(true, Relaxed) {
            row.add(Quantity::Requests, 1);
        }
        if std::mem::take(&mut self.owes_prompt) {
            row.add(Quantity::CachedTokens, usage.cached_tokens.into());
            row.add(Quantity::UncachedTokens, usage.prompt_tokens.saturating_sub(usage.cached_tokens).into());
        }
        row.add(Quantity::OutputTokens, usage.completion_tokens.saturating_sub(self.counted_output_tokens).into());
        self.counted_output_tokens = self.counted_output_tokens.max(usage.completion_tokens);
    }
}
