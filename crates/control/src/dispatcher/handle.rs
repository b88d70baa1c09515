//! How a gateway's tasks reach its dispatchers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::TokenOut;

use super::price::Prices;
use super::{Context, Dispatcher, News, QueueStats, Verdict, WaitReason};
use crate::gateway::Gateway;
use crate::models::Served;
use crate::place::Applicant;

impl Gateway {
    /// Sets how the driver learns that a queued request has its verdict. It then feeds that request a tick. `wake` is called from
    /// within the gateway's methods, and must not call them itself.
    pub fn wake_with(&self, wake: impl Fn(RequestId) + Send + Sync + 'static) {
        let _ = self.routing.wake.set(Box::new(wake));
    }

    /// Whether sessions are recognised, retained and delayed. They are by default.
    pub fn keep_sessions(&self, keep: bool) {
        for served in self.models.iter() {
            served.dispatcher.lock().ignores_sessions = !keep;
        }
    }

    /// The queue of each model. O(requests + tenants).
    #[must_use]
    pub fn queue_stats(&self, now: Instant) -> BTreeMap<String, QueueStats> {
        self.models.iter().map(|served| (served.name().to_owned(), served.dispatcher.lock().stats(now))).collect()
    }

    /// What a request waits for at this gateway, and on which node. `None` if it does not wait.
    #[must_use]
    pub fn waits_for(&self, id: RequestId) -> Option<(WaitReason, Option<NodeId>)> {
        self.models.with_removed().find_map(|served| served.dispatcher.lock().waits_for(id))
    }

    /// The predicted time until the first request of `tenant` ends at this gateway, or without one, of any tenant.
    #[must_use]
    pub fn first_end(&self, now: Instant, tenant: Option<&str>) -> Option<Duration> {
        self.models.iter().filter_map(|served| served.dispatcher.lock().first_end(now, tenant)).min()
    }

    /// Submits an attempt for the bound model. `None` if it waits.
    pub(crate) fn submit(&self, now: Instant, applicant: Applicant) -> Option<Verdict> {
        self.dispatch(now, &self.served, |dispatcher, cx| dispatcher.submit(cx, applicant))
    }

    /// The verdict on a queued request, if it has one. Reports cause the rounds, so this makes one only if they have stopped.
    pub(crate) fn take_verdict(&self, now: Instant, id: RequestId) -> Option<Verdict> {
        self.dispatch(now, &self.served, |dispatcher, cx| {
            if dispatcher.next_update.is_none_or(|next| now >= next) {
                dispatcher.schedule(cx);
            }
            dispatcher.verdicts.remove(&id)
        })
    }

    /// This gateway, bound to the weights of an attempt.
    pub(super) fn bound_for(&self, served: &Arc<Served>, applicant: &Applicant) -> Self {
        Self { fingerprint: applicant.fingerprint, model: applicant.model.clone(), served: served.clone(), ..self.clone() }
    }

    /// What a request has been charged, with so many output tokens.
    pub(crate) fn charged_us(&self, id: RequestId, output_tokens: u32) -> u64 {
        let dispatcher = self.served.dispatcher.lock();
        dispatcher.requests.get(&id).map_or(0, |request| request.bill.total_us(&Prices::of(&dispatcher.capacity), output_tokens))
    }

    pub(crate) fn requests_without_flex(&self) -> usize {
        let dispatcher = self.served.dispatcher.lock();
        dispatcher.accounts.iter().filter(|(id, _)| !id.is_flex).map(|(_, account)| account.requests).sum()
    }

    pub(crate) fn hear_token(&self, now: Instant, model: usize, token: &TokenOut) {
        let served = self.models.with_removed().nth(model).expect("an attempt is of a served model");
        served.dispatcher.lock().token(now, token);
    }

    pub(crate) fn hear_news(&self, now: Instant, node: NodeId, news: News) {
        let served = self.cluster.read().node(node).and_then(|node| self.models.of_node(&node.model));
        if let Some(served) = served {
            self.dispatch(now, served, |dispatcher, cx| dispatcher.hear(cx, node, news));
        }
    }

    pub(crate) fn close_in_dispatcher(&self, now: Instant, id: RequestId) {
        self.served.dispatcher.lock().close(now, id);
    }

    /// Lets time pass, also while no node reports. The sessions' clock stands still while all nodes are late.
    pub(crate) fn tick_dispatchers(&self, now: Instant) {
        for served in self.models.with_removed() {
            self.dispatch(now, served, |dispatcher, cx| {
                if !self.bind(served, None).is_ok_and(|bound| bound.are_nodes_late(now, cx.cluster)) {
                    dispatcher.sessions.tick(now);
                }
                dispatcher.schedule(cx);
            });
        }
    }

    /// Calls a model's dispatcher, and then wakes the requests that have got a verdict.
    fn dispatch<T>(&self, now: Instant, served: &Arc<Served>, call: impl FnOnce(&mut Dispatcher, Context) -> T) -> T {
        let cluster = self.cluster.read();
        let mut dispatcher = served.dispatcher.lock();
        let result = call(&mut dispatcher, Context { now, gateway: self, served, cluster: &cluster });
        let woken = std::mem::take(&mut dispatcher.woken);
        drop(dispatcher);
        drop(cluster);

        if let Some(wake) = self.routing.wake.get() {
            woken.into_iter().for_each(wake);
        }
        result
    }
}
