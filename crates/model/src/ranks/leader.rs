//! Rank 0: starts a pass on all ranks, and later finishes it with the LM head. With a pipeline, several passes are under way.

mod data;
mod launch;

use std::collections::VecDeque;
use std::sync::Arc;

use millrace_c10d::Store;
use millrace_checkpoint::Checkpoint;
use millrace_kernels::KvSlab;
use millrace_kernels::slab::SharedSlab;
use millrace_types::device::{DeviceMemory, DeviceReport, Prefetch};
use millrace_types::engine::{EngineError, FailureHandler, OnLayer};
use millrace_types::ids::Slot;
use millrace_types::layout::KvLayout;
use millrace_types::message::Ranks;
use tch::{Device, Tensor};

use self::data::Membership;
use self::launch::Launches;
use super::crew::Crew;
use super::deferred::{DeferredStates, Due};
use super::fate::Fate;
use super::group::DataGroup;
use super::ledger::{self, DONE};
use super::link::Frame;
use super::message::{Mapping, Message, Pass, Setup};
use super::tables::KnownTables;
use super::worker::{Place, Worker};
use super::{Topology, head};
use crate::ModelError;
use crate::backend::{GraphMode, Row, recurrent};
use crate::device::probe::{ProbeStep, Probed};
use crate::fast_paths::FastPaths;
use crate::forward::{Forward, HeadForward, HeadSetup, StateBackup, StepState};
use crate::open::{Chosen, Request};
use crate::pool_size::Pools;
use crate::sampler::Output;

/// Ends the other ranks when it is dropped, in the name of this one.
struct Guard(Arc<Fate>, String);

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.end(&format!("{} has stopped", self.1));
    }
}

/// All ranks of a node, running but without a model.
pub(crate) struct Gathered<'a> {
    place: Place<'a>,
    crew: Crew,
    group: Option<Arc<DataGroup>>,
    guard: Guard,
}

impl<'a> Gathered<'a> {
    pub(crate) fn new(
        request: &'a Request<'a>,
        topology: &'a Topology,
        checkpoint: &'a Checkpoint,
        device: Device,
    ) -> Result<Self, String> {
        let name = topology.data_rank.map_or_else(|| "rank 0".into(), |rank| format!("data-parallel rank {}", rank.index));
        let (place, guard) = (Place { request, topology, index: 0, device, checkpoint }, Guard(Fate::new(topology.timeout), name));
        guard.0.end_with_start(guard.1.clone());
        let group = topology.data_rank.map(|rank| DataGroup::gather(&place, rank, &guard.0)).transpose()?;
        let mut crew = Crew::gather(&place, &guard.0)?;
        crew.address = group.as_ref().map_or(crew.address, |group| group.address);
        Ok(Self { place, crew, group, guard })
    }

    /// See [`Request::probe`]. One entry for each rank, or none on CPUs.
    pub(crate) fn probe(&self, step: Option<ProbeStep>) -> Result<Vec<Probed>, String> {
        self.crew.probe(&self.place, step).inspect_err(|cause| _ = self.guard.0.end(cause))
    }

    /// Whether `own` holds on every rank of its data-parallel group, all of which must ask.
    pub(crate) fn holds_for_group(&self, own: bool) -> Result<bool, String> {
        self.group.as_ref().map_or(Ok(own), |group| group.holds_for_all(own))
    }

    pub(crate) fn load(self, pools: Pools, paths: FastPaths, head: Option<&Chosen>) -> Result<Leader, String> {
        let Self { place, crew, group, guard } = self;
        // NCCL uses the store for as long as the process lives.
        let store = Box::leak(Box::new(Store::listen(crew.address).map_err(|error| error.to_string())?));
        let setup = Setup {
            host_blocks: pools.host as u32,
            device_blocks: pools.device as u32,
            extra_pages: pools.extra_pages.map(|pages| pages as u32),
            paths,
            taps: head.iter().flat_map(|chosen| &chosen.head.spec.taps).map(|layers| *layers as u32).collect(),
            head_ranks: head.map_or(0, |chosen| chosen.parts.len() as u32),
            store: store.address().to_string(),
            group_store: group.as_ref().map(|group| group.store.clone()),
            address: String::new(),
            memory: Vec::new(),
        };
        let (mut worker, memory) = crew.load(&place, setup).inspect_err(|cause| _ = guard.0.end(cause))?;
        let defers = place.request.has_device_pool() && recurrent::may_defer_states(&place.checkpoint.spec());
        let slab = memory.view().map_err(|error| error.to_string())?;
        let memories = place.device_memories(pools.device, &slab)?;
        if let Some(group) = &group {
            let spec = place.checkpoint.spec().for_rank(place.topology.rank(0)).map_err(|error| error.to_string())?;
            let mut details = group.details.lock();
            details.weight_bytes = crate::open::sizing::resident_bytes(place.request, place.checkpoint, &spec, paths);
            details.expert_bytes = worker.stage.expert_bytes() as u64;
            drop(details);
            // A rank that still loads must not look like a warm-up that hangs.
            group.holds_for_all(true)?;
        }
        let summary = place.topology.summary();
        let spec = place.checkpoint.spec();
        let stage_layers = place.topology.ranks().filter_map(|rank| Some(spec.for_rank(rank).ok()?.layers.len() as u16)).min();
        // Each layer's all-reduce makes the other ranks wait for this one. Other hosts get whole blocks before a pass.
        let is_in_step = summary.pipeline == 1 && summary.hosts == 1 && group.is_none();
        Ok(Leader {
            launches_ahead: is_in_step && !recurrent::is_recurrent(&spec) && worker.stage.launcher().is_some(),
            is_eager: false,
            graph_fault: None,
            launches: Launches::default(),
            tables: KnownTables::default(),
            reads_by_layer: is_in_step && place.request.has_device_pool() && worker.stage.reads_by_layer(),
            stage_layers: stage_layers.unwrap_or(0),
            membership: group.map(Membership::new),
            deferred: defers.then(|| DeferredStates::new(slab.slots(), &memories, place.layout().block_tokens.into())),
            memories,
            layout: place.layout(),
            ranks: summary,
            seen_writes: vec![0; slab.slots()],
            seen_remaps: vec![0; slab.slots()],
            slab,
            discarded: Vec::new(),
            started: VecDeque::new(),
            passes: 0,
            is_busy: false,
            guard,
            worker,
            crew,
        })
    }
}

pub(crate) struct Leader {
    guard: Guard,
    worker: Worker,
    crew: Crew,
    /// `None` without data parallelism.
    membership: Option<Membership>,
    /// The node's view of the KV memory, whose locks and write counts are the real ones.
    pub(crate) slab: Arc<KvSlab>,
    pub(crate) layout: KvLayout,
    pub(crate) ranks: Ranks,
    /// See [`millrace_types::engine::EngineInfo::reads_by_layer`].
    pub(crate) reads_by_layer: bool,
    /// Whether it is a [`Launcher`](crate::backend::Launcher).
    pub(crate) launches_ahead: bool,
    /// Set while the startup check wants all ranks to run without their graphs.
    pub(crate) is_eager: bool,
    /// Why they never replay a graph, if that check has failed.
    pub(crate) graph_fault: Option<String>,
    launches: Launches,
    /// As the ranks have them.
    tables: KnownTables,
    /// The fewest of a stage.
    stage_layers: u16,
    /// Each block's write count when the ranks last used it.
    seen_writes: Vec<u64>,
    /// The same for [`KvSlab::remaps`].
    seen_remaps: Vec<u64>,
    /// Of all ranks' devices.
    memories: Vec<DeviceMemory>,
    /// `None` where every pass brings its recurrent states to the host.
    deferred: Option<DeferredStates>,
    /// See [`Pass::discarded`].
    discarded: Vec<Slot>,
    /// Oldest first.
    started: VecDeque<Started>,
    passes: u64,
    /// Stays set after a panic, when the other ranks may be anywhere in a pass.
    is_busy: bool,
}

struct Started {
    number: u64,
    /// The shape of the hidden states that the last stage will send.
    awaited: Option<[i64; 2]>,
    hidden: Option<Tensor>,
    reports: Reports,
}

/// What the engine's caller has heard of a pass.
#[derive(Clone, Copy, Default)]
struct Reports {
    pages: u16,
    is_cancelled: bool,
}

impl Reports {
    fn raise(&mut self, pages: u16, on_layer: &mut OnLayer) {
        self.is_cancelled = self.is_cancelled || (self.pages..pages).try_for_each(on_layer).is_break();
        self.pages = self.pages.max(pages);
    }
}

impl Leader {
    /// Rank 0's own stage.
    pub(crate) fn own(&self) -> &dyn Forward {
        &*self.worker.stage
    }

    pub(crate) fn own_mut(&mut self) -> &mut dyn Forward {
        &mut *self.worker.stage
    }

    pub(crate) fn device_report(&mut self, prefetches: &[Prefetch]) -> Option<DeviceReport> {
        let mut report = self.worker.stage.device_report(prefetches)?;
        report.memories.clone_from(&self.memories);
        if let Some(offload) = &mut report.offload {
            (offload.layers, offload.block_upload_ns) =
                (self.stage_layers, offload.block_upload_ns * u64::from(self.ranks.pipeline));
        }
        Some(report)
    }

    /// What rank 0 found when it checked its groups.
    pub(crate) fn warnings(&self) -> &[(String, String)] {
        &self.worker.warnings
    }

    pub(crate) fn adapter_loader(&self) -> Arc<dyn millrace_types::engine::AdapterLoader> {
        self.crew.adapter_loader(&self.worker)
    }

    /// Loads a draft head that is split. Its KV is in `memory`.
    pub(crate) fn load_head(&self, setup: HeadSetup<'_>, memory: &SharedSlab) -> Result<Box<dyn HeadForward>, ModelError> {
        let group = self.membership.as_ref().map(|own| own.group.clone());
        let loaded = head::load_split(setup, memory, (&self.crew, &self.worker), (&self.guard.0, group));
        loaded.inspect_err(|cause| _ = self.guard.0.end(cause)).map_err(ModelError::other)
    }

    /// From now on a rank may be silent only for `--rank-timeout`, and `on_failure` must end the process.
    pub(crate) fn begin_serving(&self, on_failure: FailureHandler) {
        self.guard.0.set_handler(on_failure);
        self.guard.0.begin_serving();
        self.crew.send(&Message::Serving);
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.is_busy || self.guard.0.cause().is_some()
    }

    /// Starts a pass over checked rows and runs the first stage. Returns its number for [`Self::finish`]. Without a pipeline, the first
    /// layers already go to `on_layer`.
    pub(crate) fn start(&mut self, rows: &[Row], state: &mut StepState, on_layer: &mut OnLayer) -> Result<u64, EngineError> {
        self.guard.0.cause().map_or(Ok(()), |cause| Err(EngineError(cause)))?;
        self.is_busy = true;
        let rows: &[Row] = &self.as_sent(rows);
        let number = self.next_number();
        let mut pass = Pass::new(number, rows, &state.prefetches, &self.layout);
        pass.round = self.membership.as_mut().map(|own| own.round.take().expect("the group has voted for this pass"));
        pass.is_beside_load = self.reads_by_layer && state.backup.is_some();
        if !pass.is_beside_load {
            pass.graph = self.decide_graph(rows);
        }
        self.send(&mut pass, rows, state.backup.as_mut())?;
        let (ledger, layers, mut reports) = (&self.crew.ledger, self.layout.layers, Reports::default());
        let hidden = self.worker.run(&pass, rows, &mut |pages| {
            // An error means that the node has failed, which `finish` returns.
            let _ = ledger.advance(0, number, pages, &[]);
            // Beside a load, `on_layer` has to hear of each layer before the next.
            while pass.is_beside_load
                && pages != DONE
                && let complete = ledger.complete(number)
                && complete < pages
                && ledger.wait(number, complete).is_ok()
            {}
            if self.ranks.pipeline == 1 {
                reports.raise(ledger.complete(number).min(layers), on_layer);
            }
        });
        let hidden = hidden.map_err(|error| self.fail(&error))?;
        let awaited = Some(self.worker.stage.hidden_shapes(rows)[1]).filter(|shape| self.ranks.pipeline > 1 && shape[0] > 0);
        for slot in rows.iter().filter(|_| pass.is_beside_load).flat_map(|row| row.table.iter()).map(|slot| slot.0 as usize) {
            // The ranks have uploaded all that the load wrote. If the pass was cancelled, they have run on without waiting for it.
            self.seen_writes[slot] = if reports.is_cancelled { u64::MAX } else { self.slab.writes(slot) };
        }
        if pass.is_beside_load && reports.is_cancelled {
            self.discarded = pass.rows().iter().flat_map(|row| row.table.to_vec()).collect();
        }
        self.started.push_back(Started { number, awaited, hidden, reports });
        self.is_busy = false;
        Ok(number)
    }

    /// Waits for a pass and computes its logits. If `on_layer` cancels it, the ranks still run it to its end, because their
    /// collectives must match.
    pub(crate) fn finish(&mut self, number: u64, rows: &[Row], on_layer: &mut OnLayer) -> Result<Output, EngineError> {
        self.is_busy = true;
        let _stream = self.worker.stream.enter().map_err(|error| self.fail(&error))?;
        let index = self.started.iter().position(|started| started.number == number).expect("a pass is finished once");
        // Hidden states arrive in the order of the passes, and scoring a prompt finishes its own ahead of older ones.
        for earlier in 0..index {
            self.receive(earlier)?;
        }
        let (mut reports, mut complete) = (self.started[index].reports, 0);
        while complete != DONE {
            complete = self.crew.ledger.wait(number, complete).map_err(EngineError)?;
            reports.raise(complete.min(self.layout.layers), on_layer);
        }
        self.receive(index)?;
        let hidden = self.started.remove(index).and_then(|started| started.hidden);
        let output = (!reports.is_cancelled).then(|| self.worker.stage.head(rows, hidden)).transpose();
        let output = output.map_err(|error| self.fail(&error))?;
        self.is_busy = false;
        output.ok_or_else(EngineError::cancelled)
    }

    /// See [`Forward::confirm_drafts`]. Later stages do that after the passes that are under way.
    pub(crate) fn confirm_drafts(&mut self, rows: &[Row]) -> Result<(), EngineError> {
        self.is_busy = true;
        let rows: &[Row] = &self.as_sent(rows);
        let mut pass = Pass::new(self.next_number(), rows, &[], &self.layout);
        pass.confirms = true;
        self.send(&mut pass, rows, None)?;
        self.run_to_end(&pass, rows)?;
        self.is_busy = false;
        Ok(())
    }

    /// See [`Forward::restore`].
    pub(crate) fn restore(&mut self, backup: StateBackup) {
        if backup.is_empty() {
            return;
        }
        self.worker.stage.restore(backup);
        // That went through rank 0's own view, which the real counts do not see. It left the states that the devices keep alone.
        let is_kept = |slot: &usize| self.deferred.as_ref().is_some_and(|deferred| deferred.has(*slot));
        self.seen_writes.iter_mut().enumerate().filter(|(slot, _)| !is_kept(slot)).for_each(|(_, seen)| *seen = u64::MAX);
    }

    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode {
        if self.is_eager || self.graph_fault.is_some() { GraphMode::Eager } else { self.worker.stage.decide_graph(rows) }
    }

    fn as_sent<'a>(&self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        rows.iter().map(|row| Row { defers_state: row.defers_state && self.deferred.is_some(), ..row.clone() }).collect()
    }

    /// Adds what the ranks must learn of its blocks to a pass, locks those that it writes, and sends it.
    fn send(&mut self, pass: &mut Pass, rows: &[Row], backup: Option<&mut StateBackup>) -> Result<(), EngineError> {
        self.settle_all()?;
        let spans = pass.spans(&self.layout);
        let due = self.deferred.as_mut().map(|deferred| deferred.begin(rows));
        pass.changed = self.write_back(due.unwrap_or_default())?;
        if let Some(backup) = backup {
            self.worker.stage.back_up(rows, backup);
        }
        self.add_changes(pass);
        self.deferred.iter_mut().for_each(|deferred| deferred.note(rows, &self.seen_writes));
        let locks = ledger::lock(&self.slab, &spans);
        self.crew.ledger.open(pass.number, spans, locks);
        self.send_pass(pass);
        Ok(())
    }

    /// Adds to a pass what has happened to its blocks since the ranks last used them.
    fn add_changes(&mut self, pass: &mut Pass) {
        let (slab, writes, remaps) = (&*self.slab, &self.seen_writes[..], &self.seen_remaps[..]);
        let is_seen = |slot: usize| writes[slot] == slab.writes(slot) && remaps[slot] == slab.remaps(slot);
        let mut unseen = Vec::new();
        for table in pass.tables() {
            unseen.extend(table.iter().copied().filter(|slot| !is_seen(slot.0 as usize)));
        }
        pass.remapped = unseen.iter().filter_map(|slot| self.remapped(*slot)).collect();
        pass.changed.extend(unseen.into_iter().filter(|slot| self.refresh(*slot)));
        pass.discarded = std::mem::take(&mut self.discarded);
    }

    fn send_pass(&mut self, pass: &Pass) {
        let mut sent = pass.clone();
        self.tables.shorten(sent.tables_mut());
        self.crew.send(&Message::Pass(sent));
    }

    /// Does rank 0's part of a pass that has no hidden states, and waits for the others.
    fn run_to_end(&mut self, pass: &Pass, rows: &[Row]) -> Result<(), EngineError> {
        let (ledger, mut complete) = (&self.crew.ledger, 0);
        let done = self.worker.run(pass, rows, &mut |pages| _ = ledger.advance(0, pass.number, pages, &[]));
        done.map_err(|error| self.fail(&error))?;
        while complete != DONE {
            complete = ledger.wait(pass.number, complete).map_err(EngineError)?;
        }
        Ok(())
    }

    fn next_number(&mut self) -> u64 {
        self.passes += 1;
        self.passes
    }

    /// Has the ranks copy these states to the host, and waits for that. Returns the blocks that belong to other sequences by now, whose
    /// states the ranks must forget.
    fn write_back(&mut self, due: Vec<Due>) -> Result<Vec<Slot>, EngineError> {
        if due.is_empty() {
            return Ok(Vec::new());
        }
        let (slab, slot) = (self.slab.clone(), |due: &Due| Slot(due.slot as u32));
        let ours = || due.iter().filter(|due| slab.writes(due.slot) == due.version).map(slot).collect::<Vec<_>>();
        // Asked again under the locks, and before them so as not to wait for a new owner.
        let (pass, spans, locks) = loop {
            let pass = Pass::write_back(self.next_number(), ours());
            let spans = pass.spans(&self.layout);
            if let Some(locks) = ledger::lock_or_wait(&slab, &spans)
                && pass.write_backs == ours()
            {
                break (pass, spans, locks);
            }
        };
        if !spans.is_empty() {
            self.crew.ledger.open(pass.number, spans, locks);
            self.send_pass(&pass);
            self.run_to_end(&pass, &[])?;
        }
        Ok(due.iter().map(slot).filter(|slot| !pass.write_backs.contains(slot)).collect())
    }

    /// A block's pages, if the ranks do not know them.
    fn remapped(&mut self, slot: Slot) -> Option<Mapping> {
        let remaps = self.slab.remaps(slot.0 as usize);
        (std::mem::replace(&mut self.seen_remaps[slot.0 as usize], remaps) != remaps).then(|| Mapping::of(&self.slab, slot))
    }

    /// Returns whether a block has changed behind the ranks' backs, and sends it to the other hosts if so.
    fn refresh(&mut self, slot: Slot) -> bool {
        let index = slot.0 as usize;
        let writes = self.slab.writes(index);
        if std::mem::replace(&mut self.seen_writes[index], writes) == writes {
            return false;
        }
        // An error means that the node has failed, which the next wait for the ranks returns.
        let _ = self.land_mirror_if_locked(index);
        // A writer counts before it writes, and the ranks cannot wait for its lock.
        (0..self.slab.layers()).for_each(|page| drop(self.slab.read(index, page)));
        for (link, source) in self.crew.remotes() {
            let mapping = Mapping::of(&self.slab, slot);
            link.send(&Frame::of(&Message::Block { bytes: source.share.read_block(&self.slab, &mapping), mapping }));
        }
        true
    }

    fn receive(&mut self, index: usize) -> Result<(), EngineError> {
        if let Some(shape) = self.started[index].awaited.take() {
            self.started[index].hidden = Some(self.worker.receive(shape).map_err(|error| self.fail(&error))?);
        }
        Ok(())
    }

    /// Ends all ranks.
    pub(crate) fn fail(&self, error: &ModelError) -> EngineError {
        EngineError(self.guard.0.fail_in_collective(format!("{}: {error}", self.guard.1)))
    }
}
