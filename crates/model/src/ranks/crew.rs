//! The ranks below a host's first rank: the processes that it starts and, for rank 0, the other hosts.
//!
//! A child is this program with the same arguments. Its standard input is its link.

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;
use std::{env, io, thread};

use millrace_kernels::slab::SharedSlab;
use parking_lot::Mutex;

use super::adapters::{Answers, TreeLoader};
use super::fate::Fate;
use super::ledger::{Ledger, Source};
use super::link::{Frame, Link, Lost};
use super::message::{Message, Setup};
use super::worker::{Place, Worker};
use super::{RANK_VARIABLE, handshake};
use crate::device::probe::{ProbeStep, Probed};
use crate::startup::{self, Phase};

/// A child's exit status is known soon after its link closes. It is polled this often, this many times.
const EXIT_POLLS: (Duration, usize) = (Duration::from_millis(10), 25);

pub(super) struct Crew {
    /// In the order of ranks.
    members: Vec<Member>,
    /// Source 0 is this rank, and the members follow.
    pub(super) ledger: Arc<Ledger>,
    /// Where other hosts reach this one.
    pub(super) address: IpAddr,
    answers: Arc<Answers>,
    fate: Arc<Fate>,
}

struct Member {
    source: usize,
    link: Link,
    /// What it says while the node starts.
    inbox: Receiver<Message>,
}

impl Crew {
    /// Starts the host's other ranks. Rank 0 also waits for the other hosts.
    pub(super) fn gather(place: &Place<'_>, fate: &Arc<Fate>) -> Result<Self, String> {
        let (topology, local) = (place.topology, place.topology.local_ranks());
        let remote = 1..if place.index == 0 { topology.node_hosts() } else { 1 };
        let runs =
            local.clone().map(|rank| (rank..rank + 1, false)).chain(remote.clone().map(|host| (topology.ranks_of(host), true)));
        let sources = runs.map(|(ranks, is_remote)| place.share(ranks).map(|share| Source { share, is_remote }));
        let ledger = Ledger::new(sources.collect::<Result<_, _>>()?, fate);
        let mut crew =
            Self { members: Vec::new(), ledger, address: Ipv4Addr::LOCALHOST.into(), answers: Arc::default(), fate: fate.clone() };
        for rank in local.clone().skip(1) {
            let (child, stream) =
                start_child(place, RANK_VARIABLE, rank).map_err(|error| format!("starting rank {rank}: {error}"))?;
            let child = Arc::new(Mutex::new(child));
            let doomed = child.clone();
            fate.at_end(move |_| drop(doomed.lock().kill()));
            crew.add(rank - local.start, stream, move |lost| describe(&format!("rank {rank}"), &child, &lost))?;
        }
        if !remote.is_empty() {
            handshake::accept(place, |host, stream, address| {
                crew.address = address;
                crew.add(local.len() + host - 1, stream, move |lost| format!("the host with --node-rank {host} {lost}"))
            })?;
        }
        crew.members.sort_by_key(|member| member.source);
        Ok(crew)
    }

    /// Has this rank and those below try their devices at once. Returns what they found, in order.
    pub(super) fn probe(&self, place: &Place<'_>, step: Option<ProbeStep>) -> Result<Vec<Probed>, String> {
        self.send(&Message::Probe { model: place.checkpoint.path().as_os_str().as_bytes().to_vec(), step });
        let mut all = place.probe(step)?;
        for member in &self.members {
            let Message::Offer(gpus) = self.next(member)? else { return Err("a rank did not describe its device".into()) };
            all.extend(gpus);
        }
        Ok(all)
    }

    /// Makes the host's KV memory, and has all ranks load at once.
    pub(super) fn load(&self, place: &Place<'_>, setup: Setup) -> Result<(Worker, SharedSlab), String> {
        let memory = SharedSlab::new(place.slab_shape(&setup));
        let (memory, bytes) = (memory.map_err(|error| error.to_string())?, |path: &Path| path.as_os_str().as_bytes().to_vec());
        let setup = Setup { address: self.address.to_string(), memory: bytes(&memory.path()), ..setup };
        self.send(&Message::Setup(setup.clone()));
        let worker = place.load(&setup, &memory, &self.fate)?;
        self.await_loaded(self.members.len())?;
        Ok((worker, memory))
    }

    /// Waits for the first `count` members.
    pub(super) fn await_loaded(&self, count: usize) -> Result<(), String> {
        for member in &self.members[..count] {
            let Message::Loaded = self.next(member)? else { return Err("a rank did not report its loading".into()) };
        }
        Ok(())
    }

    pub(super) fn send(&self, message: &Message) {
        let frame = Frame::of(message);
        self.members.iter().for_each(|member| member.link.send(&frame));
    }

    /// For sending from another thread.
    pub(super) fn links(&self) -> Vec<Link> {
        self.members.iter().map(|member| member.link.clone()).collect()
    }

    /// Loads adapters on this rank's `worker` and on the ranks below.
    pub(super) fn adapter_loader(&self, worker: &Worker) -> Arc<TreeLoader> {
        Arc::new(TreeLoader { own: worker.adapters.clone(), below: self.links(), answers: self.answers.clone() })
    }

    /// The other hosts.
    pub(super) fn remotes(&self) -> impl Iterator<Item = (&Link, &Source)> {
        self.members.iter().map(|member| (&member.link, &self.ledger.sources[member.source])).filter(|(_, source)| source.is_remote)
    }

    fn add(
        &mut self,
        source: usize,
        stream: UnixStream,
        on_lost: impl FnOnce(Lost) -> String + Send + 'static,
    ) -> Result<(), String> {
        let (ledger, (told, inbox)) = (self.ledger.clone(), sync_channel(2));
        let answers = self.answers.clone();
        let on_message = move |message| match message {
            Message::Progress { pass, pages, bytes } => ledger.advance(source, pass, pages, &bytes),
            Message::AdapterLoaded { digest, error } => {
                answers.hear(digest, error);
                Ok(())
            }
            other => told.try_send(other).map_err(|_| "a rank sent an unexpected message".to_owned()),
        };
        self.members.push(Member { source, link: Link::open(stream, &self.fate, on_message, on_lost)?, inbox });
        Ok(())
    }

    /// Any failure closes every link, which ends this wait.
    fn next(&self, member: &Member) -> Result<Message, String> {
        startup::enter(Phase::Ranks);
        member.inbox.recv().map_err(|_| self.fate.fail_in_collective("a rank is gone".into()))
    }
}

/// The child asks to be killed when its parent ends. Linux means the parent thread by that, so the thread that starts it never ends.
pub(super) fn start_child(place: &Place<'_>, variable: &str, rank: usize) -> io::Result<(Child, UnixStream)> {
    let (near, far) = UnixStream::pair()?;
    // An upgrade may have replaced the file since this process began.
    let program = env::current_exe().ok().filter(|path| path.exists()).unwrap_or_else(|| "/proc/self/exe".into());
    let (mut command, mut args) = (Command::new(program), env::args_os());
    command.arg0(args.next().unwrap_or_default()).args(args).env(variable, rank.to_string());
    command.envs(crate::ngrams::rank_environment(place.checkpoint)?);
    // Standard output is for the node's `ready` line alone.
    command.stdin(Stdio::from(OwnedFd::from(far))).stdout(io::stderr());
    let (told, started) = sync_channel(1);
    thread::Builder::new().name("rank-parent".into()).spawn(move || {
        // The child binds itself, perhaps to other CPUs than this process has.
        let _ = told.send(millrace_host::topology::unbound(|| command.spawn()));
        drop(command);
        loop {
            thread::park();
        }
    })?;
    Ok((started.recv().map_err(io::Error::other)??, near))
}

pub(super) fn describe(name: &str, child: &Mutex<Child>, lost: &Lost) -> String {
    let mut child = child.lock();
    let status = (*lost == Lost::Closed).then(|| exit_status(&mut child)).flatten();
    format!("{name} (pid {}) {lost}{}", child.id(), status.map(|status| format!(" with {status}")).unwrap_or_default())
}

fn exit_status(child: &mut Child) -> Option<std::process::ExitStatus> {
    let (interval, polls) = EXIT_POLLS;
    (0..polls).find_map(|_| {
        thread::sleep(interval);
        child.try_wait().ok().flatten()
    })
}
