//! The failover proxy around the real [`Failover`] rules. A request that moves starts again, since the answers here are short.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use millrace_control::failover::{Failover, Keep, Move, Verdict, Waiter};
use millrace_control::types::RequestSpec;
use millrace_types::ids::RequestId;

use super::coordinator::{Answer, Order};

/// How long a request that has lost its gateway looks for another.
const MOVE_WAIT_MAX: Duration = Duration::from_secs(15);

/// A client's request.
pub struct Call {
    pub model: &'static str,
    pub spec: RequestSpec,
    pub sent: Instant,
    /// The gateways that have it, the older one first.
    tries: Vec<Try>,
    /// The gateways that have refused it since it last lost one.
    refusals: Vec<(usize, String)>,
    lost: Option<Instant>,
}

struct Try {
    gateway: usize,
    id: RequestId,
    waiter: Waiter,
}

#[derive(Default)]
pub struct Proxy {
    pub rules: Failover,
    pub calls: Vec<Call>,
    /// What the gateways are to get.
    pub orders: Vec<(usize, Order)>,
    pub ended: Vec<(Call, Answer)>,
    requests: u128,
}

pub fn address(gateway: usize) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], gateway as u16))
}

impl Proxy {
    /// `first` is the gateway that gets the request first, if the rules are not to choose.
    pub fn accept(&mut self, now: Instant, model: &'static str, spec: RequestSpec, first: Option<usize>) {
        let mut call = Call { model, spec, sent: now, tries: Vec::new(), refusals: Vec::new(), lost: None };
        if let Some(gateway) = first {
            self.send(now, &mut call, gateway);
        }
        self.calls.push(call);
    }

    pub fn answered(&mut self, id: RequestId, answer: Answer) {
        let Some(at) = self.calls.iter().position(|call| call.tries.iter().any(|own| own.id == id)) else { return };
        let call = &mut self.calls[at];
        let own = call.tries.extract_if(.., |own| own.id == id).next().expect("it was found");
        match answer {
            Err(reason) => call.refusals.push((own.gateway, reason)),
            Ok(_) => {
                let mut call = self.calls.remove(at);
                for other in std::mem::take(&mut call.tries) {
                    self.cancel(&other);
                }
                self.ended.push((call, answer));
            }
        }
    }

    /// A gateway's connections have broken.
    pub fn lose(&mut self, now: Instant, gateway: usize) {
        for call in self.calls.iter_mut().filter(|call| call.tries.iter().any(|own| own.gateway == gateway)) {
            call.tries.retain(|own| own.gateway != gateway);
            call.lost = Some(now);
        }
    }

    /// `open` lists the gateways that take connections.
    pub fn turn(&mut self, now: Instant, open: &[usize]) {
        for mut call in std::mem::take(&mut self.calls) {
            match &mut call.tries[..] {
                [] => {
                    if let Err(reason) = self.place(now, &mut call, open) {
                        self.ended.push((call, Err(reason)));
                        continue;
                    }
                }
                [only] => match self.rules.judge(now, only.waiter) {
                    Verdict::Go(Move::Leave) => self.cancel(&call.tries.remove(0)),
                    Verdict::Go(Move::Try(other)) if open.contains(&other.port().into()) => {
                        only.waiter.note_try(now);
                        self.send(now, &mut call, other.port().into());
                    }
                    _ => {}
                },
                [old, new, ..] => {
                    if let Some(keep) = self.rules.settle(now, old.waiter, new.waiter) {
                        self.cancel(&call.tries.remove(usize::from(keep == Keep::Old)));
                    }
                }
            }
            self.calls.push(call);
        }
    }

    /// Sends a request to the best gateway that has not refused it.
    fn place(&mut self, now: Instant, call: &mut Call, open: &[usize]) -> Result<(), String> {
        let is_left = |gateway: &usize| call.refusals.iter().all(|(other, _)| other != gateway);
        let order =
            |gateway: &usize| (self.rules.preference(now, address(*gateway), false), (*gateway as u128 + self.requests) % 7);
        if let Some(gateway) = open.iter().copied().filter(is_left).min_by_key(order) {
            self.send(now, call, gateway);
            return Ok(());
        }

        let refusals = std::mem::take(&mut call.refusals);
        if call.lost.is_some_and(|lost| now < lost + MOVE_WAIT_MAX) { Ok(()) } else { Err(format!("{refusals:?}")) }
    }

    fn send(&mut self, now: Instant, call: &mut Call, gateway: usize) {
        self.requests += 1;
        let id = RequestId(self.requests);
        call.tries.push(Try { gateway, id, waiter: Waiter::new(now, address(gateway)) });
        self.orders.push((gateway, Order::Submit(id, call.model, Box::new(call.spec.clone()))));
    }

    fn cancel(&mut self, dropped: &Try) {
        self.orders.push((dropped.gateway, Order::Cancel(dropped.id)));
    }
}
