//! Asks all coordinators about one model. A claim is taken from them in the order of their names and only while each grants it, so of
//! nodes that ask at once exactly one gets a majority.

use std::time::Duration;

use millrace_types::address::HostPort;
use millrace_types::message::{Frame, Hello, Role, WeightsAnswer, WeightsQuery};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::seeker::Heard;
use millrace_net::dial::Dialer;
use millrace_net::endpoint::Endpoint;
use millrace_net::link::LinkReceiver;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Coordinators {
    endpoint: Endpoint,
    hello: Hello,
    query: WeightsQuery,
    all: Vec<(HostPort, State)>,
}

enum State {
    Down,
    Up(Box<LinkReceiver>),
}

pub(super) struct Round {
    pub(super) answers: Vec<WeightsAnswer>,
    pub(super) heard: Heard,
}

impl Coordinators {
    pub(super) fn new(endpoint: Endpoint, hello: Hello, addresses: &[(u64, HostPort)], query: WeightsQuery) -> Self {
        Self { endpoint, hello, query, all: addresses.iter().map(|(_, address)| (address.clone(), State::Down)).collect() }
    }

    pub(super) async fn ask(&mut self, claims: bool) -> Round {
        self.connect().await;
        let (mut answers, mut replies, mut downloader) = (Vec::new(), 0, None);
        for (_, state) in &mut self.all {
            let Some(reply) = state.ask(&self.query, claims && downloader.is_none()).await else { continue };
            replies += 1;
            downloader = downloader.or_else(|| reply.as_ref()?.downloader.clone());
            answers.extend(reply);
        }
        let heard = match downloader {
            Some(name) => Heard::Downloader(name),
            None if 2 * replies <= self.all.len() => Heard::Silence,
            None if answers.is_empty() => Heard::Unserved,
            None if claims => Heard::Granted,
            None => Heard::Unclaimed,
        };
        Round { answers, heard }
    }

    /// Keeps the claim wherever it can be had.
    pub(super) async fn renew(&mut self) {
        self.connect().await;
        for (_, state) in &mut self.all {
            state.ask(&self.query, true).await;
        }
    }

    async fn connect(&mut self) {
        let mut dialing = JoinSet::new();
        for (index, (address, state)) in self.all.iter().enumerate() {
            if state.name().is_none() {
                let (dialer, endpoint, hello) =
                    (Dialer::new(address.clone(), Role::Coordinator, None), self.endpoint.clone(), self.hello.clone());
                dialing.spawn(async move { (index, dial(&dialer, &endpoint, &hello).await) });
            }
        }
        for (index, state) in dialing.join_all().await {
            self.all[index].1 = state;
        }
        self.all.sort_by(|(_, a), (_, b)| a.name().cmp(&b.name()));
    }
}

impl State {
    /// While it is connected.
    fn name(&self) -> Option<&str> {
        let Self::Up(receiver) = self else { return None };
        receiver.link().is_closed().is_none().then_some(&receiver.link().peer().name)
    }

    /// `None` without a reply.
    async fn ask(&mut self, query: &WeightsQuery, claims: bool) -> Option<Option<WeightsAnswer>> {
        let Self::Up(receiver) = self else { return None };
        let mut query = query.clone();
        query.claims = claims;
        let _ = receiver.link().send_frame(&Frame::WeightsQuery(query));
        if let Ok(Some(Frame::WeightsAnswer(answer))) = timeout(ANSWER_TIMEOUT, receiver.receive()).await {
            return Some(answer);
        }
        *self = Self::Down;
        None
    }
}

async fn dial(dialer: &Dialer, endpoint: &Endpoint, hello: &Hello) -> State {
    let dialed = dialer.dial(endpoint, hello).await;
    let Ok((_, mut receiver)) = dialed.inspect_err(|error| tracing::debug!(%error, "no coordinator to ask for weights")) else {
        return State::Down;
    };
    match timeout(ANSWER_TIMEOUT, receiver.receive()).await {
        Ok(Some(Frame::WeightsReady)) => State::Up(Box::new(receiver)),
        Ok(_) | Err(_) => State::Down,
    }
}
