//! Sends a request to one gateway and waits for the head of its response. If the rules say so, a better gateway gets it too.

use std::net::SocketAddr;

use axum::response::Response;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use tokio::time::Instant;

use crate::failover::{Keep, Move, Waiter};
use crate::{Front, Gateway, Unanswered, Wanted};

/// Why a request has left a gateway that is gone, and one that is late or not ready.
pub(crate) const GONE: &str = "it does not answer";
pub(crate) const SILENT: &str = "it is not ready and sends nothing";

pub(crate) type Answer = Result<Response<Incoming>, Unanswered>;

/// A request on one connection. Dropping it cancels the request there.
pub(crate) struct Sent<'a> {
    pub gateway: Gateway,
    pub waiter: Waiter,
    pub answer: BoxFuture<'a, Answer>,
}

impl Sent<'_> {
    pub(crate) async fn into_answer(self) -> Answer {
        self.answer.await
    }
}

impl Wanted {
    pub(crate) fn send<'a>(&'a self, front: &'a Front, gateway: Gateway, resume: Option<&'a [u8]>, tentative: bool) -> Sent<'a> {
        *self.load.lock() = front.0.loads.open(gateway.address);
        let waiter = Waiter::new(Instant::now().into_std(), gateway.address);
        let answer = self.ask(front, gateway.address, resume, tentative).boxed();
        Sent { gateway, waiter, answer }
    }

    /// Whether a gateway that was offered the request beside its own has taken it.
    pub(crate) fn is_taken(&self, answer: &Answer) -> bool {
        answer.as_ref().is_ok_and(|response| response.status().is_success())
    }
}

impl Front {
    /// The answer to `own`, or that of a better gateway, and who gave it.
    pub(crate) async fn await_answer<'a>(
        &'a self,
        wanted: &'a Wanted,
        resume: Option<&'a [u8]>,
        mut own: Sent<'a>,
    ) -> (Gateway, Answer) {
        let health = &self.0.health;
        loop {
            let better = tokio::select! {
                biased;
                answer = &mut own.answer => return (own.gateway, answer),
                next = health.next_move(own.waiter) => match next {
                    Move::Leave => return (own.gateway, Err(Unanswered { reason: GONE.into(), reached: true })),
                    Move::Try(address) => self.gateway_at(address),
                },
            };

            let mut other = wanted.send(self, better, resume, true);
            let keep = tokio::select! {
                biased;
                answer = &mut own.answer => match answer {
                    Ok(response) if !response.status().is_server_error() => return (own.gateway, Ok(response)),
                    _ => Keep::New,
                },
                answer = &mut other.answer => {
                    if wanted.is_taken(&answer) {
                        self.note_unanswered(wanted, &own.gateway, SILENT);
                        return (other.gateway, answer);
                    }
                    Keep::Old
                }
                keep = health.settled(own.waiter, other.waiter) => keep,
            };

            if keep == Keep::New {
                self.note_unanswered(wanted, &own.gateway, SILENT);
                own = other;
            }
            own.waiter.note_try(Instant::now().into_std());
        }
    }

    pub(crate) fn note_unanswered(&self, wanted: &Wanted, gateway: &Gateway, reason: &str) {
        self.0.metrics.gateway_errors.inc();
        wanted.span.unanswered(&gateway.name, reason);
    }

    /// A gateway that has just left the list is named by its address.
    pub(crate) fn gateway_at(&self, address: SocketAddr) -> Gateway {
        let listed = self.0.gateways.borrow().iter().find(|gateway| gateway.address == address).cloned();
        listed.unwrap_or_else(|| Gateway { name: address.to_string(), address, ready: true, leader: false })
    }
}
