//! The drive loop of a node: waits for what happens, tells the machine (`millrace_scheduler::node`), does what it wants done. It holds no policy.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use millrace_scheduler::node::{Node, NodeInput, NodeOutput, Note, PathState, PeerLink};
use millrace_scheduler::pool::Resident;
use millrace_types::engine::{GroupState, StepInput};
use millrace_types::identity::cell_digest;
use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::layout::Windows;
use millrace_types::message::{Frame, Load, NodeDetails};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::compute::Compute;
use super::event::Event;
use super::health::{Phase, Status};
use super::links::{Links, ReplicasTold};
use super::masks::MaskWorkers;
use super::pages::Pages;
use super::process::resident_bytes_max;
use super::receiving::StreamContext;
use super::sending::Spans;
use super::storage::Storage;
use millrace_net::link::Link;
use millrace_net::shutdown::Shutdown;

/// The peers on this host that a node names to the gateways. Their names change with each rollout, so the oldest are forgotten.
const SHARED_MEMORY_PEERS_MAX: usize = 64;

/// Events told before the machine has its turn: keeps a flood of layer events from delaying tokens.
const EVENTS_PER_TURN: usize = 256;
/// The shortest wait for the machine's deadline.
const WAIT_MIN_US: u64 = 1_000;
/// Time for the last messages to arrive, the goodbye to the coordinator among them.
const LAST_WORD_WAIT_MAX: Duration = Duration::from_secs(1);
/// The shortest time between two updates of the status that probes read.
const STATUS_INTERVAL_US: u64 = 50_000;
/// With more adapters left to copy, a node does not report its progress.
const PENDING_REPORTED_MAX: usize = 64;
/// The shortest time between two reports of the recent steps.
const STEPS_INTERVAL_US: u64 = 2_000_000;
/// The same for the tenants' stored KV.
const STORED_INTERVAL_US: u64 = 5_000_000;

/// The machine of a node, and what it acts through.
pub(super) struct Drive {
    pub(super) name: String,
    /// When its clock began.
    pub(super) began: Instant,
    pub(super) node: Node,
    pub(super) events: mpsc::Receiver<Event>,
    /// Every link there is, to replicas and to nodes.
    pub(super) links: HashMap<LinkNo, Link>,
    pub(super) dialer: Links,
    pub(super) compute: Compute,
    pub(super) group: super::group::Group,
    pub(super) masks: Option<MaskWorkers>,
    pub(super) images: Option<super::images::ImageWorkers>,
    pub(super) adapters: Option<super::adapters::AdapterWorkers>,
    pub(super) keeping: Arc<super::adapters::Keeping>,
    pub(super) engine_time: super::engine_time::EngineTime,
    pub(super) stalls: super::stalls::Stalls,
    pub(super) adapter_failures: super::adapters::Failures,
    pub(super) spans: Spans,
    pub(super) storage: Storage,
    /// The size of a block in storage, without its window pages.
    pub(super) record_bytes: u64,
    pub(super) streams: StreamContext,
    pub(super) windows: Option<Windows>,
    pub(super) details: NodeDetails,
    pub(super) warnings: super::warnings::Warnings,
    /// Where lists of the coordinator's replicas go.
    pub(super) replicas: mpsc::Sender<ReplicasTold>,
    pub(super) status: watch::Sender<Status>,
    /// Everything is finished.
    pub(super) over: bool,
    pub(super) observer: super::observe::Observer,
}

impl Drive {
    /// Runs until shutdown, or until the node may not be a member.
    pub(super) async fn run(mut self, shutdown: Shutdown) -> Result<()> {
        let result =
            self.run_to_end(shutdown).await.inspect_err(|_| self.status.send_modify(|status| status.phase = Phase::Failed));
        if result.is_ok() {
            super::storage::metrics::log_unwritten(&self.node.tier_load(), self.record_bytes);
            super::storage::metrics::log_drain(self.node.drain_progress().unwrap_or_default());
        }
        // To close a link drops what waits on it.
        let drain = |link: Link| async move { link.drain(LAST_WORD_WAIT_MAX, "the node has stopped").await };
        self.links.into_values().map(drain).collect::<JoinSet<()>>().join_all().await;
        result
    }

    async fn run_to_end(&mut self, shutdown: Shutdown) -> Result<()> {
        let mut stopping = false;
        let mut status_due = Time(0);
        let mut steps_due = Time(0);
        let mut stored_due = Time(0);
        loop {
            if self.read_group()?.is_some_and(|state| state.is_draining) {
                shutdown.begin("another data-parallel rank is shutting down");
            }
            self.tell(NodeInput::Turn)?;
            self.compute.collect();
            if self.now() >= status_due {
                status_due = self.now().after(STATUS_INTERVAL_US);
                if shutdown.is_expected() {
                    self.tell(NodeInput::StopExpected)?;
                }
                self.observer.sweep(&self.node);
                self.engine_time.retain(|attempt| self.node.knows(attempt));
                self.report_adapters();
                self.report_group();
                self.report_stall();
                self.report_warnings();
                self.report_paths();
                self.publish_status();
            }
            if self.now() >= steps_due {
                steps_due = self.now().after(STEPS_INTERVAL_US);
                self.report_steps();
            }
            if self.now() >= stored_due {
                stored_due = self.now().after(STORED_INTERVAL_US);
                self.report_stored_kv();
            }
            if self.over {
                return Ok(());
            }
            let wait = Duration::from_micros(self.node.deadline().since(self.now()).max(WAIT_MIN_US));
            tokio::select! {
                event = self.events.recv() => self.on_events(event.context("every source of events is gone")?)?,
                () = tokio::time::sleep(wait) => {}
                () = self.group.changed() => {}
                _ = shutdown.wait(), if !stopping => {
                    tracing::info!("stopping: no new work, finishing what is here");
                    stopping = true;
                    self.group.ranks.iter().for_each(|ranks| ranks.drain());
                    self.tell(NodeInput::Stop)?;
                }
            }
        }
    }

    /// Tells the machine the state of its data-parallel group, if it has one.
    fn read_group(&mut self) -> Result<Option<GroupState>> {
        let state = self.group.ranks.as_ref().map(|ranks| ranks.state());
        state.map_or(Ok(()), |state| self.tell(NodeInput::Group(state))).map(|()| state)
    }

    fn report_group(&mut self) {
        let now = self.group.ranks.as_ref().map(|ranks| ranks.details());
        if std::mem::replace(&mut self.details.data_parallel, now) != now {
            self.send_details();
        }
    }

    /// Tells the coordinators when other adapters are in memory or in use, or fail to load.
    fn report_adapters(&mut self) {
        let now = (self.node.batch().cached_adapters().collect::<Vec<_>>(), self.node.batch().adapter_load());
        let failures = self.adapter_failures.report(Instant::now());
        if now.0 == self.details.cached_adapters && now.1 == self.details.adapter_load && failures == self.details.adapter_failures
        {
            return;
        }
        self.details.adapter_failures = failures;
        (self.details.cached_adapters, self.details.adapter_load) = now;
        self.observer.metrics.adapters.lock().clone_from(&self.details.adapter_load);
        self.send_details();
    }

    fn report_stall(&mut self) {
        let seconds = self.node.engine_stalled_s();
        let has_stalled = self.stalls.turn(self.now());
        if (seconds, has_stalled) != (self.details.engine_stalled_s, self.details.has_stalled) {
            self.details.engine_stalled_s = seconds;
            self.details.has_stalled = has_stalled;
            self.send_details();
        }
    }

    fn report_adapter_copies(&mut self) {
        let Some(reported) = &mut self.details.adapter_copies else { return };
        let report = self.keeping.report();
        // A new node may have thousands of adapters to copy, and each report names all that remain.
        let is_catching_up = report.changed_at == reported.changed_at && report.pending.len() > PENDING_REPORTED_MAX;
        if report != *reported && !is_catching_up {
            *reported = report;
            self.send_details();
        }
    }

    fn report_stored_kv(&mut self) {
        let stored = self.storage.stored_kv(&self.node);
        if stored != self.details.stored_kv {
            self.details.stored_kv = stored;
            self.send_details();
        }
    }

    fn report_warnings(&mut self) {
        let warnings = self.warnings.current(self.now());
        if warnings != self.details.warnings {
            self.details.warnings = warnings;
            self.send_details();
        }
    }

    fn report_steps(&mut self) {
        let steps = self.observer.metrics.step_times.lock().recent(Instant::now());
        if steps != self.details.recent_steps {
            self.details.recent_steps = steps;
            self.send_details();
        }
    }

    fn report_paths(&mut self) {
        if let Some(samples) = self.node.take_path_samples() {
            self.details.paths = samples;
            self.send_details();
            self.details.paths.clear();
        }
    }

    /// Gateways hear of a new link's transport before they hear of any KV transfer on it.
    fn report_transport(&mut self, peer: &str, shares_memory: bool) {
        let peers = &mut self.details.shared_memory_peers;
        if peers.iter().any(|name| name == peer) == shares_memory {
            return;
        }
        peers.retain(|name| name != peer);
        if shares_memory {
            peers.truncate(SHARED_MEMORY_PEERS_MAX - 1);
            peers.insert(0, peer.to_owned());
        }
        self.send_details();
    }

    fn send_details(&self) {
        let uplinks = self.links.iter().filter(|(_, link)| link.peer().role == millrace_types::message::Role::Coordinator);
        uplinks.for_each(|(no, _)| self.send(*no, Frame::NodeDetails(self.details.clone())));
    }

    fn publish_status(&self) {
        let is_serving = self.node.joined().is_some() && self.node.is_ready();
        let adapters_wait = if is_serving { self.keeping.check_ready() } else { None };
        let phase = match self.node.joined() {
            None => Phase::Joining,
            Some(_) if self.details.engine_stalled_s > 0 => Phase::Stalled { seconds: self.details.engine_stalled_s },
            Some(_) if self.node.is_standby() => Phase::Standby,
            Some(_) if adapters_wait.is_some() => Phase::CopyingAdapters,
            Some(_) if self.node.is_ready() => Phase::Ready,
            Some(_) => Phase::Indexing,
        };
        let counts = self.node.counts();
        let load = Load { stale_frames: counts.stale_frames, resumes: counts.resumes, ..self.node.batch().load() };
        self.status.send_replace(Status {
            engine_phase: None,
            adapters_wait,
            metrics: Some(self.observer.metrics.clone()),
            phase,
            load,
            tiers: self.node.tier_load(),
            pool: self.node.batch().pool_stats(),
            device: self.node.batch().device_stats().map(|(report, active_blocks)| (report.clone(), active_blocks)),
            speculation: self.node.batch().speculation_stats(),
            background: self.node.batch().background_stats(),
            flex: self.node.batch().flex_stats(),
            tokens_late_by_offload: self.node.batch().tokens_late_by_offload(),
            tokens_slowed_by_offload: self.warnings.slowed_tokens(),
        });
    }

    /// The process's monotonic clock, in the scheduler's units.
    fn now(&self) -> Time {
        Time(self.began.elapsed().as_micros() as u64)
    }

    fn on_events(&mut self, first: Event) -> Result<()> {
        self.on_event(first)?;
        for _ in 1..EVENTS_PER_TURN {
            let Ok(event) = self.events.try_recv() else { break };
            self.on_event(event)?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event) -> Result<()> {
        let input = match event {
            Event::Up(no, link, replica) => {
                let (name, epoch, ours) = (link.peer().name.clone(), link.hello().epoch, link.is_ours());
                let data_connections = link.lane_count();
                if ours && replica.is_none() {
                    self.report_transport(&name, link.shares_memory());
                    self.warnings.dialed(&name, link.shared_memory_failure());
                }
                self.links.insert(no, link);
                match replica {
                    Some(replica) => {
                        tracing::info!(%replica, "connected to a coordinator");
                        if self.details != NodeDetails::default() {
                            self.send(no, Frame::NodeDetails(self.details.clone()));
                        }
                        NodeInput::UplinkUp(replica, no)
                    }
                    None if ours => {
                        let mut dialed = PeerLink::new(no, name, epoch);
                        dialed.data_connections = data_connections;
                        NodeInput::Dialed(dialed)
                    }
                    None => NodeInput::PeerUp(no, name, epoch),
                }
            }
            Event::Down(no, replica, reason) => {
                let peer = self.links.remove(&no).map(|link| link.peer().name.clone());
                match replica {
                    Some(replica) => tracing::warn!(%replica, %reason, "disconnected from a coordinator"),
                    None => tracing::info!(?peer, %reason, "link to a node down"),
                }
                NodeInput::Down(no)
            }
            Event::Arrived(attempt) => match self.streams.gates.standing(attempt) {
                Some(standing) => NodeInput::Standing(attempt, standing),
                None => return Ok(()), // closed meanwhile
            },
            // The other ranks are leaving, as this one will.
            Event::EngineLost(_) if self.group.has_ended() => return Ok(()),
            // What it had to do moves when its links end, and whoever started the process starts another.
            Event::EngineLost(error) => {
                self.tell(NodeInput::EngineFailed)?;
                bail!("the engine has failed: {error}")
            }
            Event::AdapterLoaded(digest, failure) => {
                let result = failure.as_ref().map_or(Ok(()), |failure| Err(failure.reason.clone()));
                self.adapter_failures.loaded(Instant::now(), digest, failure);
                // Gateways must know of a failure before they place its requests again.
                self.report_adapters();
                NodeInput::AdapterLoaded(digest, result)
            }
            Event::AdapterCopies(copied) => {
                if let Some(digest) = copied {
                    self.adapter_failures.loaded(Instant::now(), digest, None);
                    self.report_adapters();
                }
                self.report_adapter_copies();
                return Ok(());
            }
            Event::Gpu(gpu) => {
                self.details.gpu = gpu;
                self.send_details();
                return Ok(());
            }
            Event::Node(input @ NodeInput::Stepped { elapsed_us, .. }) => {
                self.engine_time.ended(elapsed_us);
                self.compute.stepped();
                self.observer.metrics.step_times.lock().cpu_wait = self.compute.take_cpu_wait();
                self.read_group()?;
                input
            }
            Event::Node(input @ NodeInput::SpanDrained { link: no, .. }) => {
                if let Some(link) = self.links.get(&no) {
                    let mut path = PathState::new(link.window_bytes(), link.min_rtt().as_micros() as u64);
                    path.data_connections = link.lane_count() as u32;
                    self.tell(NodeInput::Path(no, path))?;
                }
                input
            }
            Event::Node(input) => input,
        };
        self.tell(input)
    }

    /// Tells the machine, and does what it wants done, in its order.
    fn tell(&mut self, input: NodeInput) -> Result<()> {
        self.observer.input(&input);
        self.node.feed(self.now(), input);
        self.act_on_all()
    }

    fn act_on_all(&mut self) -> Result<()> {
        while let Some(output) = self.node.poll_output() {
            let _scope = self.observer.output(&output).map(tracing::Span::entered);
            self.act(output)?;
        }
        self.observer.loading(self.node.loading().collect());
        Ok(())
    }

    fn send(&self, no: LinkNo, mut frame: Frame) {
        log_step(&frame);
        if let Frame::NodeReport(report) = &mut frame {
            // Only the process knows.
            report.load.resident_bytes_max = resident_bytes_max();
        }
        if let (Frame::NodeDetails(details), Some(link)) = (&mut frame, self.links.get(&no)) {
            details.rtt_us = link.min_rtt().as_micros() as u64;
        }
        // A closed link is told by its own event.
        let _ = self.links.get(&no).map(|link| link.send_frame(&frame));
    }

    fn begin_step(&mut self, step: StepInput) -> Result<()> {
        if let Some(offload) = self.node.batch().kv_offload() {
            self.warnings.step_begun(self.now(), &step, offload);
        }
        self.engine_time.begun(&step);
        if self.compute.begin(step) {
            return Ok(());
        }
        // With a pipeline the thread can end between two steps, and its reason is still in the queue.
        while let Ok(event) = self.events.try_recv() {
            if let Event::EngineLost(_) = event {
                return self.on_event(event);
            }
        }
        bail!("the engine's thread is gone")
    }

    fn act(&mut self, output: NodeOutput) -> Result<()> {
        match output {
            NodeOutput::Send(no, mut frame) => {
                match &mut frame {
                    Frame::ScoredToken(scored) => scored.engine_us = self.engine_time.take(scored.token.attempt),
                    Frame::NodeReport(report) => self.engine_time.set_times(report.work.times),
                    _ => {}
                }
                self.send(no, frame);
            }
            NodeOutput::Dial(source) => self.dialer.dial(source.peer, source.role),
            NodeOutput::Close(no, why) => self.links.get(&no).into_iter().for_each(|link| link.close(why)),
            NodeOutput::Greet(node, epoch) => self.dialer.greet(node, epoch),
            // One that finds no room is told again with the next link.
            NodeOutput::Replicas(from, list) => drop(self.replicas.try_send((from, list))),
            NodeOutput::Step(step) => self.begin_step(step)?,
            NodeOutput::Encode(job) => self.images.as_ref().context("the engine has no image encoder")?.submit(job)?,
            NodeOutput::Mask(job) => self.masks.as_ref().context("the engine has no masker")?.submit(job),
            NodeOutput::StepMasks(masks) => self.compute.give_masks(masks),
            NodeOutput::Adapter(job) => self.adapters.as_mut().context("the engine has no adapters")?.submit(job)?,
            NodeOutput::LimitLayers(layers) => self.compute.limit_layers(Some(layers)),
            NodeOutput::StopStep => self.compute.limit_layers(None),
            NodeOutput::Pages(ops) => {
                self.windows.iter().for_each(|windows| ops.iter().for_each(|op| self.streams.apply(windows, *op)))
            }
            NodeOutput::ClearHead(slots) => slots.into_iter().for_each(|slot| self.streams.pages.clear_head(slot)),
            NodeOutput::Storage(medium, job) => self.storage.submit(medium, job),
            NodeOutput::StorageFault(fault) => super::storage::metrics::log_fault(&fault),
            NodeOutput::StorageHealth(medium, Ok(())) => tracing::info!(tier = medium.as_str(), "KV storage is up"),
            NodeOutput::StorageHealth(medium, Err(error)) => tracing::warn!(tier = medium.as_str(), error, "KV storage is down"),
            NodeOutput::Span(job) => {
                tracing::debug!(attempt = %job.attempt, cells = job.span.cells(), "hand-over: cells leave");
                self.spans.start(self.links.get(&job.link), job);
            }
            NodeOutput::StopSpans(attempt) => self.spans.stop(attempt),
            NodeOutput::OpenGate(attempt, link, gate) => self.streams.open_gate(attempt, link, *gate),
            NodeOutput::MoveGate(attempt, link) => self.streams.gates.relink(attempt, link),
            NodeOutput::ReadGate(attempt) => {
                if let Some(stands) = self.streams.gates.stands(attempt) {
                    self.node.feed(self.now(), NodeInput::Stands(attempt, stands));
                }
            }
            NodeOutput::CloseGate(attempt) => self.streams.gates.close(attempt),
            NodeOutput::Digest(blocks) => {
                let digested = blocks.into_iter().map(|block| (block, digest(&self.streams.pages, &block))).collect();
                self.node.feed(self.now(), NodeInput::Digested(digested));
            }
            NodeOutput::Note(note) => log(note),
            NodeOutput::Refused(reason) => bail!("the cluster refuses {}: {reason}", self.name),
            NodeOutput::Stalled(stall) => bail!("the engine is blocked: {stall} (--step-timeout)"),
            NodeOutput::EngineBroken(error) => bail!("the engine has failed on a test prompt: {error}"),
            NodeOutput::JoinRound => self.compute.join_round(),
            NodeOutput::Drained => self.group.ranks.iter().for_each(|ranks| ranks.drained()),
            NodeOutput::Exit => self.over = true,
        }
        Ok(())
    }
}

/// The wrapping sum of the digests of a block's cells.
fn digest(pages: &Pages, block: &Resident) -> u64 {
    let cell = |page: u16| {
        let (slab, index) = pages.find(page);
        cell_digest(&block.name, page, &slab.read(block.at.slot.0 as usize, index))
    };
    (0..pages.count()).map(cell).fold(0, u64::wrapping_add)
}

fn log(note: Note) {
    match note {
        Note::Joined(node, epoch) => tracing::info!(%node, %epoch, "joined"),
        Note::NotYet(reason) if reason.contains("held by") => tracing::warn!(%reason, "not a member yet"),
        Note::NotYet(reason) => tracing::info!(%reason, "not a member yet"),
        Note::Begun(attempt, cached_blocks) => tracing::debug!(%attempt, cached_blocks, "hand-over: begun"),
        Note::Freed(attempt) => tracing::debug!(%attempt, "cancelled: nothing of it is left"),
        Note::Failed(attempt, kind, detail) => tracing::warn!(%attempt, ?kind, %detail, "attempt failed"),
        Note::Meaningless(message) => tracing::debug!(?message, "unexpected message on this connection"),
        Note::Pins(version, pins) => {
            tracing::info!(version, held = pins.held, absent = pins.absent, over = pins.over, "pins");
        }
        Note::Evicted(count, dry_run) => {
            tracing::info!(dropped = count.dropped, kept = count.kept, pinned = count.pinned, dry_run, "evicted by order");
        }
        Note::Damaged(block, slot, dropped) => {
            tracing::error!(%block, slot = slot.0, dropped, "a cached block's bytes changed; it is dropped");
        }
    }
}

/// The steps of a hand-over, for whoever follows one request.
fn log_step(frame: &Frame) {
    match frame {
        Frame::OpenTransfer(open) => tracing::debug!(attempt = %open.assignment.ticket.attempt, "hand-over: asked for slots"),
        Frame::Migration(attempt, step) => tracing::debug!(%attempt, "migration: {step:?}"),
        Frame::Precopy(round) => tracing::debug!(attempt = %round.attempt, blocks = round.names.len(), "migration: round begins"),
        Frame::Precopied(attempt, blocks) => tracing::debug!(%attempt, blocks, "migration: round ends"),
        Frame::Granted(granted) => {
            tracing::debug!(attempt = %granted.attempt, have_blocks = granted.have_blocks, "hand-over: slots reserved");
        }
        Frame::Resumed(resumed) => {
            let cells: u32 = resumed.stands.iter().map(|word| word.count_ones()).sum();
            tracing::debug!(attempt = %resumed.attempt, cells, "hand-over: what stands");
        }
        Frame::Resume { attempt, .. } => tracing::debug!(%attempt, "hand-over: goes on over another link"),
        Frame::Fin(fin) => tracing::debug!(attempt = %fin.attempt, cells = fin.cells, "hand-over: manifest leaves"),
        Frame::Received { attempt } => tracing::debug!(%attempt, "hand-over: all there"),
        _ => {}
    }
}
