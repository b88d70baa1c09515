//! A coordinator's process: the main world's [`Replica`], with the freshness, readiness and requests that the binary adds to it.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use millrace_control::drive::{Request, RequestInput};
use millrace_control::failover::State;
use millrace_control::freshness::{Freshness, Standing};
use millrace_control::stall::TICK_INTERVAL;
use millrace_control::standby::Availability;
use millrace_control::types::{FailureKind, Output, RequestSpec};
use millrace_log::ProposeError;
use millrace_types::ids::{RequestId, Time};
use millrace_types::message::Frame;

use crate::event::Act;
use crate::replica::Replica;
use millrace_types::ids::LinkNo;

type Question = Pin<Box<dyn Future<Output = Result<u64, ProposeError>>>>;

/// What the proxy sends.
pub enum Order {
    Submit(RequestId, &'static str, Box<RequestSpec>),
    Cancel(RequestId),
}

/// The first byte of the weights that served a request, or why it failed.
pub type Answer = Result<u8, String>;

pub struct Coordinator {
    pub replica: Replica,
    pub orders: VecDeque<Order>,
    pub answers: Vec<(RequestId, Answer)>,
    freshness: Freshness,
    question: Option<(Instant, Question)>,
    /// Each with its weights.
    requests: BTreeMap<RequestId, (Request, u8)>,
    next_tick: Instant,
}

impl Coordinator {
    pub fn new(replica: Replica) -> Self {
        Self {
            freshness: Freshness::new(replica.started),
            next_tick: replica.started,
            replica,
            orders: VecDeque::new(),
            answers: Vec::new(),
            question: None,
            requests: BTreeMap::new(),
        }
    }

    /// The answer to `/readyz`.
    pub fn probe(&self, now: Instant) -> State {
        let is_ready = !self.freshness.is_starting(now) && self.replica.gateway.ready(now).is_ok();
        match self.freshness.standing(now) {
            Standing::Fresh if is_ready && self.replica.status().leader.is_some() => State::Ready,
            Standing::Fresh | Standing::Stale if is_ready => State::Stale,
            _ => State::Unready,
        }
    }

    /// Does all that is due, and returns the frames to send.
    pub fn turn(&mut self, time: Time, now: Instant) -> Vec<(LinkNo, Frame)> {
        if now >= self.next_tick {
            self.next_tick = now + TICK_INTERVAL;
            self.replica.gateway.tick(now);
        }

        let mut frames = Vec::new();
        for act in self.replica.turn(time) {
            match act {
                Act::Send(link, frame) => frames.push((link, frame)),
                Act::Gateway(from, event) => self.feed(now, event.attempt().request, RequestInput::Event(from, event)),
                Act::Wake(id) => self.feed(now, id, RequestInput::Tick),
                Act::Share(_) => self.replica.shared(),
                Act::Look => {}
                _ => panic!("a coordinator does what this world lacks"),
            }
        }
        self.ask_leader(now);

        for order in std::mem::take(&mut self.orders) {
            self.obey(now, order);
        }
        let due = self.requests.iter().filter(|(_, (request, _))| request.deadline() <= now).map(|(id, _)| *id);
        for id in Vec::from_iter(due) {
            self.feed(now, id, RequestInput::Tick);
        }
        while let Some(id) = self.replica.machines.poll_woken() {
            self.feed(now, id, RequestInput::Tick);
        }
        frames.extend(std::iter::from_fn(|| self.replica.machines.poll_frame()));
        frames
    }

    fn ask_leader(&mut self, now: Instant) {
        if self.question.is_none() && now >= self.freshness.next_question() {
            let log = self.replica.log().clone();
            self.question = Some((now, Box::pin(async move { log.commit_index().await })));
        }

        let status = self.replica.status();
        if let Some((asked, question)) = &mut self.question
            && let Poll::Ready(answer) = question.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            match answer {
                Ok(index) => self.freshness.answered(now, *asked, index),
                Err(_) => self.freshness.unanswered(now, status.leader.is_some()),
            }
            self.question = None;
        }
        self.freshness.applied(status.applied, true);
    }

    fn obey(&mut self, now: Instant, order: Order) {
        let (id, model, spec) = match order {
            Order::Submit(id, model, spec) => (id, model, spec),
            Order::Cancel(id) => {
                self.orders.retain(|held| !matches!(held, Order::Submit(own, ..) if *own == id));
                return self.feed(now, id, RequestInput::Cancel(FailureKind::SlowClient, "the client is gone"));
            }
        };
        if self.freshness.standing(now) == Standing::Lagging {
            return self.answers.push((id, Err("not up to date".into())));
        }

        let gateway = &self.replica.gateway;
        let served = gateway.models.named(model).expect("clients ask for served models");
        if gateway.availability(now, served) != Availability::Routed {
            return self.orders.push_back(Order::Submit(id, model, spec));
        }
        let submitted = gateway.bind(served, None).map_err(|error| error.to_string()).and_then(|bound| {
            let weights = bound.model.weights[0];
            let request = Request::submit(now, bound, id, *spec, &mut ()).map_err(|error| error.to_string())?;
            Ok((request, weights))
        });
        match submitted {
            Ok(request) => drop(self.requests.insert(id, request)),
            Err(reason) => self.answers.push((id, Err(reason))),
        }
    }

    fn feed(&mut self, now: Instant, id: RequestId, input: RequestInput) {
        let Some((request, weights)) = self.requests.get_mut(&id) else { return };
        request.feed(now, input, &mut ());
        while let Some(output) = request.poll_output() {
            match output {
                Output::Finished { .. } => self.answers.push((id, Ok(*weights))),
                Output::Failed { detail, .. } => self.answers.push((id, Err(detail))),
                _ => {}
            }
        }
        if request.is_finished() {
            request.close(now);
            self.requests.remove(&id);
        }
    }
}
