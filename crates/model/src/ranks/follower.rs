//! Ranks other than 0. They compute the passes that they are sent until the node ends.
//!
//! The first rank of another host also stands in for rank 0 there. It keeps that host's copy of the KV memory, passes messages down to
//! the ranks that it started, and sends up what they wrote.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, OnceLock};

use millrace_kernels::KvSlab;
use millrace_kernels::slab::SharedSlab;
use millrace_types::engine::{AdapterLoader, FailureHandler};
use millrace_types::layout::KvLayout;
use parking_lot::Mutex;
use rustix::process::{Signal, getppid, kill_process, set_parent_process_death_signal};

use super::adapters::TreeLoader;
use super::crew::Crew;
use super::fate::Fate;
use super::ledger::{DONE, Ledger};
use super::link::{Frame, Link, Lost};
use super::message::{Message, Setup};
use super::pages::{Share, Span};
use super::tables::KnownTables;
use super::worker::{Place, Worker};
use super::{Topology, child_rank, handshake};
use crate::ModelError;
use crate::backend::Tokens;
use crate::open::{Request, sizing};
use crate::startup::{self, Phase};

/// Messages that may wait for a rank. Rank 0 has at most one pass under way for each stage, and one that scores a prompt.
/// Each place of the adapter cache may add an eviction and a load.
const QUEUED_MAX: usize = 64 + 2 * 1024;
/// Pages go to rank 0 in messages of about this size, or one by one if they are larger.
const REPORT_BYTES: usize = 1 << 20;

/// Returns only with the cause of the node's end. `on_end` hears it earlier, on any thread.
pub(crate) fn follow(request: &Request<'_>, topology: &Topology, on_serving: &dyn Fn(), on_end: FailureHandler) -> String {
    let follower = Follower { request, topology, fate: Fate::new(topology.timeout), on_serving };
    follower.fate.set_handler(on_end);
    follower.fate.end_with_start(format!("rank {}", child_rank().unwrap_or_else(|| topology.local_ranks().start)));
    let Err(cause) = match child_rank() {
        Some(index) => follower.run_child(index),
        None => follower.run_host(),
    };
    follower.fate.fail(cause)
}

struct Follower<'a> {
    request: &'a Request<'a>,
    topology: &'a Topology,
    fate: Arc<Fate>,
    on_serving: &'a dyn Fn(),
}

impl Follower<'_> {
    fn run_child(&self, index: usize) -> Result<Infallible, String> {
        let (Self { request, topology, fate, .. }, named) =
            (self, |error: &dyn std::fmt::Display| format!("rank {index}: {error}"));
        // A closed link would not end a rank that is stopped.
        set_parent_process_death_signal(Some(Signal::KILL)).map_err(|error| named(&error))?;
        let stream = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned().map_err(|error| named(&error))?);
        let (queue, inbox) = sync_channel(QUEUED_MAX);
        let parent =
            Link::open(stream, fate, move |message| queue.try_send(message).map_err(|error| error.to_string()), end_parent)?;
        let device = request.device(topology.device(request.placement.device, index)).map_err(|error| named(&error))?;
        let Message::Probe { model, step } = self.next_order(&inbox)? else {
            return Err("the leader did not name the model".into());
        };
        let checkpoint = request.checkpoint(Path::new(OsStr::from_bytes(&model))).map_err(|error| named(&error))?;
        let place = Place { request, topology, index, device, checkpoint: &checkpoint };
        parent.send(&Frame::of(&Message::Offer(place.probe(step)?)));
        let setup = self.setup(&inbox)?;
        let memory = SharedSlab::open(Path::new(OsStr::from_bytes(&setup.memory)), place.slab_shape(&setup));
        let mut worker = place.load(&setup, &memory.map_err(|error| named(&error))?, fate)?;
        if index < setup.head_ranks as usize {
            parent.send(&Frame::of(&Message::Loaded));
            let Message::LoadHead(load) = self.next_order(&inbox)? else {
                return Err("the leader did not name the draft head".into());
            };
            worker.head = Some(place.load_head(&load, &worker).map_err(|error| named(&error))?);
        }
        drop(checkpoint);
        parent.send(&Frame::of(&Message::Loaded));
        let adapters = Arc::new(TreeLoader { own: worker.adapters.clone(), below: Vec::new(), answers: Arc::default() });
        self.serve((index, worker), (&adapters, &parent), &inbox, &|pass, pages| {
            parent.send(&Frame::of(&Message::Progress { pass, pages, bytes: Vec::new() }))
        })
    }

    fn run_host(&self) -> Result<Infallible, String> {
        let (Self { request, topology, fate, .. }, index) = (self, self.topology.local_ranks().start);
        let named = |error: &dyn std::fmt::Display| format!("rank {index}: {error}");
        let device = request.device(request.placement.device).map_err(|error| named(&error))?;
        let checkpoint = request.checkpoint(request.model.path).map_err(|error| named(&error))?;
        request.check_ranks(&checkpoint).map_err(|error| error.to_string())?;
        let place = Place { request, topology, index, device, checkpoint: &checkpoint };
        let (stream, address) = handshake::dial(&place)?;
        let (relay, (queue, inbox)) = (Arc::new(OnceLock::<Relay>::new()), sync_channel(QUEUED_MAX));
        let relaying = relay.clone();
        let on_message = move |message: Message| match relaying.get().map_or(Ok(true), |relay| relay.pass_down(&message))? {
            true => queue.try_send(message).map_err(|error| error.to_string()),
            false => Ok(()),
        };
        let leader = Link::open(stream, fate, on_message, |lost| format!("the leader {lost}"))?;
        let mut crew = Crew::gather(&place, fate)?;
        crew.address = address;
        let Message::Probe { step, .. } = self.next_order(&inbox)? else { return Err("the leader did not name the step".into()) };
        leader.send(&Frame::of(&Message::Offer(crew.probe(&place, step)?)));
        let setup = self.setup(&inbox)?;
        sizing::check_follower(request, &checkpoint, setup.host_blocks).map_err(|error| named(&error))?;
        let (worker, memory) = crew.load(&place, setup)?;
        let (slab, share) = (memory.view().map_err(|error| named(&error))?, place.share(topology.local_ranks())?);
        let (ledger, (opened, passes)) = (crew.ledger.clone(), sync_channel(QUEUED_MAX));
        let copy = Relay {
            layout: place.layout(),
            slab,
            share,
            ledger: ledger.clone(),
            children: crew.links(),
            opened,
            tables: Mutex::default(),
        };
        let (_, up) = (relay.set(copy), leader.clone());
        fate.spawn("rank-pages", move || passes.iter().try_for_each(|(pass, spans)| relay.wait().send_up(pass, &spans, &up)));
        drop(checkpoint);
        leader.send(&Frame::of(&Message::Loaded));
        let adapters = crew.adapter_loader(&worker);
        // An error means that the node has failed, which ends the loop too.
        self.serve((index, worker), (&adapters, &leader), &inbox, &|pass, pages| _ = ledger.advance(0, pass, pages, &[]))
    }

    fn setup(&self, inbox: &Receiver<Message>) -> Result<Setup, String> {
        match self.next_order(inbox)? {
            Message::Setup(setup) => Ok(setup),
            _ => Err("the leader did not send the setup".into()),
        }
    }

    fn serve(
        &self,
        (index, mut worker): (usize, Worker),
        (adapters, parent): (&Arc<TreeLoader>, &Link),
        inbox: &Receiver<Message>,
        report: &dyn Fn(u64, u16),
    ) -> Result<Infallible, String> {
        let failed = |error: ModelError| self.fate.fail_in_collective(format!("rank {index}: {error}"));
        let mut tables = KnownTables::default();
        startup::enter(Phase::Follow);
        loop {
            match self.next(inbox)? {
                Message::Pass(mut pass) => {
                    tables.complete(pass.tables_mut())?;
                    if pass.is_launched {
                        worker.launcher().launch_next(Tokens::Given);
                    }
                    worker.run(&pass, &pass.rows(), &mut |pages| report(pass.number, pages)).map_err(failed)?;
                    // This frees what ended prefetches hold.
                    worker.stage.device_report(&pass.prefetches());
                }
                Message::StartMirror => worker.launcher().start_mirror().map_err(failed)?,
                Message::LandMirror(pass) => {
                    worker.launcher().land_mirror().map_err(failed)?;
                    report(pass, DONE);
                }
                Message::HeadPass(pass) => {
                    let result = worker.head.as_mut().expect("only ranks with a head get its passes").follow(&pass);
                    result.map_err(|error| self.fate.fail_in_collective(format!("rank {index}: the draft head: {error}")))?;
                    report(pass.number, DONE);
                }
                Message::LoadAdapter(adapter) => adapters.load_for(adapter, parent),
                Message::EvictAdapter(digest) => adapters.evict(digest),
                Message::Serving => {
                    startup::end();
                    self.fate.begin_serving();
                    (self.on_serving)();
                }
                _ => return Err("the leader sent an unexpected message".into()),
            }
        }
    }

    /// As [`Self::next`], while the node starts.
    fn next_order(&self, inbox: &Receiver<Message>) -> Result<Message, String> {
        startup::enter(Phase::Follow);
        self.next(inbox)
    }

    fn next(&self, inbox: &Receiver<Message>) -> Result<Message, String> {
        inbox.recv().map_err(|_| self.fate.fail_in_collective("the leader is gone".into()))
    }
}

/// A parent that is stopped cannot end itself, and would keep its memory and its GPU.
pub(super) fn end_parent(lost: Lost) -> String {
    if let (Lost::Silent(_), Some(parent)) = (&lost, getppid()) {
        tracing::error!(pid = parent.as_raw_nonzero().get(), "killing the first rank of this host, which {lost}");
        let _ = kill_process(parent, Signal::KILL);
    }
    format!("the first rank of this host {lost}")
}

/// What another host's first rank does for its host.
struct Relay {
    layout: KvLayout,
    slab: Arc<KvSlab>,
    /// Of all ranks here.
    share: Share,
    ledger: Arc<Ledger>,
    children: Vec<Link>,
    /// To the thread that calls [`Self::send_up`].
    opened: SyncSender<(u64, Vec<Span>)>,
    /// Only the thread of the leader's link uses them.
    tables: Mutex<KnownTables>,
}

impl Relay {
    /// Returns whether the message is for this rank's own worker too.
    fn pass_down(&self, message: &Message) -> Result<bool, String> {
        if let Message::Block { mapping, bytes } = message {
            let written = self.share.write_block(&self.slab, mapping, bytes);
            return written.map(|()| false).ok_or_else(|| "the leader sent a block of another size".into());
        }
        if matches!(message, Message::LoadAdapter(_) | Message::EvictAdapter(_)) {
            // This rank's loader passes these on.
            return Ok(true);
        }
        if let Message::Pass(pass) = message {
            let mut pass = pass.clone();
            self.tables.lock().complete(pass.tables_mut())?;
            pass.remapped.iter().for_each(|mapping| mapping.apply(&self.slab));
            let spans = pass.spans(&self.layout);
            self.ledger.open(pass.number, spans.clone(), Vec::new());
            self.opened.try_send((pass.number, spans)).map_err(|error| error.to_string())?;
        }
        let frame = Frame::of(message);
        self.children.iter().for_each(|child| child.send(&frame));
        Ok(true)
    }

    /// Sends the pages of a pass as the ranks complete them.
    fn send_up(&self, pass: u64, spans: &[Span], leader: &Link) -> Result<(), String> {
        let report = |pages, bytes| leader.send(&Frame::of(&Message::Progress { pass, pages, bytes }));
        let mut sent = 0;
        while sent != DONE {
            let (complete, mut bytes) = (self.ledger.wait(pass, sent)?, Vec::new());
            for page in sent..complete.min(self.layout.layers) {
                if bytes.len() >= REPORT_BYTES {
                    report(page, std::mem::take(&mut bytes));
                }
                for span in spans {
                    let cell = self.slab.read(span.slot, page.into());
                    self.share.written(page.into(), span).for_each(|range| bytes.extend_from_slice(&cell[range]));
                }
            }
            report(complete, bytes);
            sent = complete;
        }
        Ok(())
    }
}
