//! A data-parallel group, as the leader of one of its ranks sees it. Each rank is a node of its own.
//!
//! The first rank of a host starts that host's others, and dials rank 0. These links carry `signals` and share the node's `fate`, so
//! the group fails as a unit. The votes of `rounds` go through Gloo, also between GPUs, because the host needs them.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::process::Child;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use millrace_c10d::{Group, Member, Store};
use millrace_options::DataRank;
use millrace_types::engine::{GroupState, RankGroup, RoundLoad};
use millrace_types::message::DataParallel;
use parking_lot::Mutex;
use rustix::process::set_parent_process_death_signal;
use tch::{Device, Tensor};

use super::crew::{describe, start_child};
use super::fate::Fate;
use super::link::{Frame, Link, Lost};
use super::message::{GroupSetup, Message};
use super::rounds::{Turn, Vote};
use super::signals::{Signal, Signals};
use super::worker::Place;
use super::{follower, handshake};
use crate::startup::{self, Phase};
use millrace_checkpoint::spec::GpuStep;

/// Time for the ranks that this one has started to close their connections, and how often they are looked at meanwhile.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
const CLOSE_POLL: Duration = Duration::from_millis(10);

pub(super) struct DataGroup {
    /// The address of the group's c10d store.
    pub(super) store: String,
    /// Where other hosts reach this one.
    pub(super) address: IpAddr,
    votes: &'static Group,
    /// The node's largest step, for which its memory is measured.
    exchange_tokens_max: usize,
    signals: Arc<Signals>,
    fate: Arc<Fate>,
    children: Vec<Arc<Mutex<Child>>>,
    pub(super) details: Mutex<DataParallel>,
}

/// The links of a rank while the group forms.
struct Tree<'a> {
    signals: Arc<Signals>,
    fate: &'a Arc<Fate>,
    /// To the ranks that it tells the setup.
    below: Vec<Link>,
    children: Vec<Arc<Mutex<Child>>>,
    address: IpAddr,
}

impl DataGroup {
    /// Starts or finds the other ranks, and waits until all are there.
    pub(super) fn gather(place: &Place<'_>, rank: DataRank, fate: &Arc<Fate>) -> Result<Arc<Self>, String> {
        let (size, address) = (place.topology.parallel.data, Ipv4Addr::LOCALHOST.into());
        let mut tree = Tree { signals: Signals::new(size, fate), fate, below: Vec::new(), children: Vec::new(), address };
        let mut setup = if rank.local_index() == 0 { tree.lead_host(place, rank)? } else { tree.follow(place, rank)? };
        let path = place.checkpoint.path().as_os_str().as_bytes().to_vec();
        (setup.address, setup.model, setup.weights) = (tree.address.to_string(), path, place.checkpoint.weights_digest());
        let frame = Frame::of(&Message::Group(setup.clone()));
        tree.below.iter().for_each(|link| link.send(&frame));
        startup::enter(Phase::Connect);
        let member = Member { name: "votes", rank: rank.index, size, device: Device::Cpu, address: tree.address };
        let join = || Ok::<_, Box<dyn std::error::Error>>(Group::open(&Store::connect(setup.store.parse()?)?, &member)?);
        let votes = join().map_err(|error| fate.fail_in_collective(format!("data-parallel rank {}: {error}", rank.index)))?;
        let details = DataParallel { group: setup.id, rank: rank.index as u16, size: size as u16, ..DataParallel::default() };
        Ok(Arc::new(Self {
            store: setup.store,
            address: tree.address,
            // Closing a group may wait for ranks that are gone.
            votes: Box::leak(Box::new(votes)),
            exchange_tokens_max: place.request.placement.sizing.map_or(GpuStep::new(0, 0), |(.., steps)| steps).tokens,
            signals: tree.signals,
            fate: fate.clone(),
            children: tree.children,
            details: Mutex::new(details),
        }))
    }

    /// Between two rounds of the start. An error has failed the group.
    pub(super) fn holds_for_all(&self, own: bool) -> Result<bool, String> {
        startup::enter(Phase::Ranks);
        let exchange = || -> Result<Vec<i64>, Box<dyn std::error::Error>> {
            Ok(self.votes.all_gather(&Tensor::f_from_slice(&[i64::from(own)])?)?.f_view([-1])?.try_into()?)
        };
        let failed = |error| self.fate.fail_in_collective(format!("data-parallel rank {}: {error}", self.votes.rank()));
        Ok(exchange().map_err(failed)?.iter().all(|vote| *vote == 1))
    }

    /// Wakes the other ranks if this one has tokens, and waits for their votes. An error has failed the group.
    pub(super) fn agree(&self, vote: Vote) -> Result<Turn, String> {
        let rank = self.votes.rank();
        self.signals.join(vote.tokens > 0);
        let exchange = || -> Result<Vec<i64>, Box<dyn std::error::Error>> {
            let own = Tensor::f_from_slice(&Vote { exchange_tokens_max: self.exchange_tokens_max, ..vote }.words())?;
            Ok(self.votes.all_gather(&own)?.f_view([-1])?.try_into()?)
        };
        let words = exchange().map_err(|error| self.fate.fail_in_collective(format!("data-parallel rank {rank}: {error}")))?;
        let votes: Vec<Vote> = words.as_chunks().0.iter().map(Vote::of_words).collect();
        let turn = Turn::of(&votes);
        if !matches!(turn, Turn::Head(_)) {
            let others = votes.iter().enumerate().filter(|(other, _)| *other != rank);
            self.signals.set_others(others.map(|(_, vote)| vote.load).fold(RoundLoad::default(), RoundLoad::max));
        }
        Ok(turn)
    }
}

impl RankGroup for DataGroup {
    fn watch(&self, on_change: Box<dyn Fn() + Send + Sync>) {
        self.signals.watch(on_change);
    }

    fn state(&self) -> GroupState {
        self.signals.state()
    }

    fn details(&self) -> DataParallel {
        *self.details.lock()
    }

    fn drain(&self) {
        self.signals.hear(Signal::Drain, None);
    }

    fn drained(&self) {
        self.signals.hear(Signal::Drained(self.votes.rank()), None);
    }

    fn close(&self) {
        self.fate.end(&format!("data-parallel rank {} has stopped", self.votes.rank()));
        let began = Instant::now();
        while began.elapsed() < CLOSE_WAIT && self.children.iter().any(|child| matches!(child.lock().try_wait(), Ok(None))) {
            std::thread::sleep(CLOSE_POLL);
        }
    }
}

impl Tree<'_> {
    /// On the first rank of a host.
    fn lead_host(&mut self, place: &Place<'_>, rank: DataRank) -> Result<GroupSetup, String> {
        for index in rank.index + 1..rank.index + rank.per_host {
            let name = format!("data-parallel rank {index}");
            let (child, stream) =
                start_child(place, DataRank::VARIABLE, index).map_err(|error| format!("starting {name}: {error}"))?;
            let child = Arc::new(Mutex::new(child));
            self.children.push(child.clone());
            let (link, _) = self.open(index, stream, move |lost| describe(&name, &child, &lost))?;
            self.below.push(link);
        }
        if rank.index > 0 {
            let (stream, address) = handshake::dial(place)?;
            self.address = address;
            return self.setup_from(0, stream, |lost| format!("the leader {lost}"));
        }
        handshake::accept(place, |host, stream, address| {
            let (link, _) =
                self.open(host * rank.per_host, stream, move |lost| format!("the host with --node-rank {host} {lost}"))?;
            self.address = address;
            self.below.push(link);
            Ok(())
        })?;
        // NCCL uses the store for as long as the process lives.
        let store = Box::leak(Box::new(Store::listen(self.address).map_err(|error| error.to_string())?));
        let id = RandomState::new().hash_one(std::process::id());
        Ok(GroupSetup { id, store: store.address().to_string(), ..GroupSetup::default() })
    }

    /// On a rank that the first of its host has started.
    fn follow(&mut self, place: &Place<'_>, rank: DataRank) -> Result<GroupSetup, String> {
        let named = |error: &dyn std::fmt::Display| format!("data-parallel rank {}: {error}", rank.index);
        end_with_parent().map_err(|error| named(&error))?;
        let stream = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned().map_err(|error| named(&error))?);
        let setup = self.setup_from(rank.index - rank.local_index(), stream, follower::end_parent)?;
        self.address = setup.address.parse().map_err(|error| named(&error))?;
        if setup.model != place.checkpoint.path().as_os_str().as_bytes() {
            return Err(named(&"the model's revision has changed since the first rank of this host opened it"));
        }
        place.checkpoint.adopt_weights_digest(setup.weights);
        Ok(setup)
    }

    fn setup_from(
        &self,
        peer: usize,
        stream: UnixStream,
        on_lost: impl FnOnce(Lost) -> String + Send + 'static,
    ) -> Result<GroupSetup, String> {
        let (_, inbox) = self.open(peer, stream, on_lost)?;
        startup::enter(Phase::Follow);
        inbox.recv().map_err(|_| self.fate.fail_in_collective(format!("data-parallel rank {peer} is gone")))
    }

    fn open(
        &self,
        peer: usize,
        stream: UnixStream,
        on_lost: impl FnOnce(Lost) -> String + Send + 'static,
    ) -> Result<(Link, Receiver<GroupSetup>), String> {
        let (signals, (told, inbox)) = (self.signals.clone(), sync_channel(1));
        let unexpected = move || format!("data-parallel rank {peer} sent an unexpected message");
        let on_message = move |message| match message {
            Message::Signal(signal) => {
                signals.hear(signal, Some(peer));
                Ok(())
            }
            Message::Group(setup) => told.try_send(setup).map_err(|_| unexpected()),
            _ => Err(unexpected()),
        };
        let link = Link::open(stream, self.fate, on_message, on_lost)?;
        self.signals.add_link(peer, link.clone());
        Ok((link, inbox))
    }
}

/// A closed link would not end a rank that is stopped. The request lapses with the thread that made it, so that thread never ends.
fn end_with_parent() -> std::io::Result<()> {
    let (told, result) = sync_channel(1);
    std::thread::Builder::new().name("parent".into()).spawn(move || {
        _ = told.send(set_parent_process_death_signal(Some(rustix::process::Signal::KILL)));
        loop {
            std::thread::park();
        }
    })?;
    Ok(result.recv().map_err(std::io::Error::other)??)
}
