//! A draft head that is split between the ranks of the first stage, as the model's layers are.
//!
//! Rank 0 has the model's hidden states and the LM head, so it starts each of the head's passes and waits for its end. The head's KV is
//! shared memory of its own, whose locks rank 0 holds meanwhile. Later stages and other hosts take no part.
//!
//! Data-parallel ranks divide the head's routed experts too, so each of its passes that reaches them is a round of their group.

use std::any::Any;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use millrace_checkpoint::spec::{HeadSpec, Parallel, Rank};
use millrace_kernels::KvSlab;
use millrace_kernels::slab::{SharedSlab, SlabShape};
use millrace_types::ids::Slot;
use millrace_types::layout::KvLayout;
use tch::{Device, Kind, Tensor};

use super::Topology;
use super::crew::Crew;
use super::fate::Fate;
use super::group::DataGroup;
use super::ledger::{self, DONE, Ledger};
use super::link::{Frame, Link};
use super::message::{HeadLoad, Message, Pass};
use super::rounds::{Turn, Vote};
use super::tensor_group::TensorGroup;
use super::worker::{Place, Worker};
use crate::ModelError;
use crate::backend::exchange::Round;
use crate::backend::{Collective, GraphMode, Row};
use crate::cuda::StepStream;
use crate::engine::BackendChoice;
use crate::forward::{HeadForward, HeadSetup, Prediction, SharedExperts, load_head};
use crate::startup::{self, Phase};

/// The number of every pass of a head. Only one is under way, and those of the model count from 1.
const PASS: u64 = 0;

/// One rank's part.
pub(super) struct HeadPart {
    decoder: Box<dyn HeadForward>,
    /// The head's KV, with this rank's own locks and write counts.
    view: Arc<KvSlab>,
    group: Option<TensorGroup>,
    stream: StepStream,
    /// Elements of a hidden state.
    width: i64,
    device: Device,
}

/// Rank 0's part, and the ranks with the others.
struct SplitHead {
    own: HeadPart,
    others: Vec<Link>,
    ledger: Arc<Ledger>,
    fate: Arc<Fate>,
    /// Set if its experts are shared.
    data_group: Option<Arc<DataGroup>>,
    layout: KvLayout,
    /// The node's view of the head's KV, whose locks and write counts are the real ones.
    slab: Arc<KvSlab>,
    /// Each block's write count when the ranks last used it.
    seen_writes: Vec<u64>,
}

/// Ends the node after a panic, when the other ranks may be anywhere in a pass.
struct Busy(Arc<Fate>);

impl Topology {
    /// This node's ranks of `head`. Rank 0 has all of it if the first stage spans hosts, or if the head does not allow that many ranks.
    pub(crate) fn of_head(&self, head: &HeadSpec) -> Vec<Rank> {
        let expert = self.parallel.expert && head.decoder.has_experts();
        let parallel = Parallel::new(self.parallel.tensor, 1, expert).with_data(if expert { self.parallel.data } else { 1 });
        let fits = parallel.tensor <= self.ranks_per_host() && head.decoder.check_parallel(parallel).is_ok();
        let parallel = if fits { parallel } else { Parallel::SINGLE };
        parallel.ranks_of(self.data_index() % parallel.data).collect()
    }
}

/// Has all ranks of a head load at once. `setup` is rank 0's, and its slab a view of `memory`.
pub(super) fn load_split(
    setup: HeadSetup<'_>,
    memory: &SharedSlab,
    (crew, worker): (&Crew, &Worker),
    (fate, data_group): (&Arc<Fate>, Option<Arc<DataGroup>>),
) -> Result<Box<dyn HeadForward>, String> {
    let parallel = setup.spec.decoder.placement.rank.parallel;
    let (slab, layout, count) = (setup.slab.clone(), setup.layout, parallel.tensor - 1);
    let data_group = data_group.filter(|_| parallel.data > 1);
    let device_blocks = if let BackendChoice::Cuda { device_blocks, .. } = setup.backend { device_blocks } else { 0 };
    let memory_path = memory.path().as_os_str().as_bytes().to_vec();
    let load = HeadLoad { memory: memory_path, host_blocks: slab.slots() as u32, device_blocks: device_blocks as u32 };
    let (others, frame) = (crew.links()[..count].to_vec(), Frame::of(&Message::LoadHead(load)));
    others.iter().for_each(|link| link.send(&frame));
    let view = memory.view().map_err(|error| error.to_string())?;
    let own = HeadPart::load(HeadSetup { slab: &view, ..setup }, worker).map_err(|error| format!("rank 0: {error}"))?;
    crew.await_loaded(count)?;
    let (ledger, seen_writes) = (crew.ledger.clone(), vec![0; slab.slots()]);
    Ok(Box::new(SplitHead { own, others, ledger, fate: fate.clone(), data_group, layout, slab, seen_writes }))
}

/// That of a head's KV memory.
pub(crate) fn head_shape(layout: KvLayout, blocks: usize) -> SlabShape {
    SlabShape::new(layout.cell_bytes(), layout.layers.into(), blocks)
}

impl Place<'_> {
    /// On another rank than 0: finds the head that rank 0 has found, and loads its own part.
    pub(super) fn load_head(&self, load: &HeadLoad, worker: &Worker) -> Result<HeadPart, ModelError> {
        let chosen = self.request.head(self.checkpoint)?.filter(|chosen| self.index < chosen.parts.len());
        let chosen = chosen.ok_or_else(|| ModelError::other("it cannot open the draft head".into()))?;
        let (layout, blocks) = (chosen.layout.kv, load.host_blocks as usize);
        let memory = SharedSlab::open(Path::new(OsStr::from_bytes(&load.memory)), head_shape(layout, blocks))?;
        let setup = HeadSetup {
            checkpoint: &chosen.head.checkpoint,
            spec: &chosen.parts[self.index].spec,
            layout,
            slab: &memory.view()?,
            settings: self.request.settings(self.device, blocks),
            backend: self.request.backend(load.device_blocks as usize, worker.paths),
        };
        HeadPart::load(setup, worker)
    }
}

impl HeadPart {
    fn load(setup: HeadSetup<'_>, worker: &Worker) -> Result<Self, ModelError> {
        startup::enter(Phase::Load);
        let (group, device) = (worker.group.clone(), setup.settings.device);
        let expert_group = worker.expert_group.filter(|_| setup.spec.decoder.placement.rank.parallel.data > 1);
        let (view, width, stream) = (setup.slab.clone(), setup.spec.state_width() as i64, StepStream::of(device, worker.paths));
        let mut decoder = load_head(setup, group.clone().map(|group| Box::new(group) as Box<dyn Collective>))?;
        expert_group.map_or(Ok(()), |group| decoder.experts().share(group, device))?;
        Ok(Self { decoder, view, group, stream, width, device })
    }

    /// On another rank than 0.
    pub(super) fn follow(&mut self, pass: &Pass) -> Result<(), ModelError> {
        let (_no_grad, _stream, rows) = (tch::no_grad_guard(), self.stream.enter()?, pass.rows());
        let tokens = rows.iter().map(|row| row.tokens.len() as i64).sum();
        let states = Tensor::f_zeros([tokens, self.width], (Kind::Float, self.device))?;
        self.run(pass, &rows, states, None).map(drop)
    }

    /// The other ranks' `states` are zeros, so the sum gives them rank 0's.
    fn run(&mut self, pass: &Pass, rows: &[Row], states: Tensor, model: Option<&dyn Any>) -> Result<Option<Tensor>, ModelError> {
        // This raises the write count, so that a device uploads the block again.
        pass.changed.iter().for_each(|slot| drop(self.view.write(slot.0 as usize, 0)));
        if let Some(round) = &pass.round {
            self.decoder.experts().set_round(round);
            if rows.is_empty() {
                return self.decoder.experts().serve().map(|()| None);
            }
        }
        self.group.as_ref().map_or(Ok(()), |group| group.all_reduce(&states))?;
        self.decoder.set_graph_mode(pass.graph);
        self.decoder.forward(rows, states, model)
    }
}

impl SplitHead {
    /// `None` if the pass needs no other data-parallel rank. Where no row samples, it ends before the experts.
    fn vote(&mut self, rows: &[Row]) -> Result<Option<Round>, ModelError> {
        let Some(group) = self.data_group.as_ref().filter(|_| rows.iter().any(|row| row.sample.is_some())) else { return Ok(None) };
        let vote = Vote { tokens: self.own.decoder.experts().tokens(rows), is_head: true, ..Vote::default() };
        let Turn::Head(round) = group.agree(vote).map_err(ModelError::other)? else { unreachable!("a head goes first") };
        Ok(Some(round))
    }

    /// A failure ends the node, because the other ranks wait in a collective.
    fn fatally<T>(&mut self, pass: impl FnOnce(&mut Self) -> Result<T, ModelError>) -> Result<T, ModelError> {
        let busy = Busy(self.fate.clone());
        pass(self).map_err(|error| ModelError::other(busy.0.fail_in_collective(format!("rank 0: the draft head: {error}"))))
    }

    fn lead(
        &mut self,
        (rows, round): (&[Row], Option<Round>),
        states: Tensor,
        model: Option<&dyn Any>,
    ) -> Result<Option<Tensor>, ModelError> {
        let mut pass = Pass::new(PASS, rows, &[], &self.layout);
        pass.round = round;
        pass.graph = self.own.decoder.decide_graph(rows);
        pass.changed = pass.tables().flatten().copied().filter(|slot| self.has_changed(*slot)).collect();
        let _locks = ledger::lock(&self.slab, &pass.spans(&self.layout));
        self.ledger.open(PASS, Vec::new(), Vec::new());
        // Sources are in the order of ranks. Rank 0 is through before it waits, and those after the head's do nothing.
        for source in [0].into_iter().chain(self.others.len() + 1..self.ledger.sources.len()) {
            self.ledger.advance(source, PASS, DONE, &[]).map_err(ModelError::other)?;
        }
        let frame = Frame::of(&Message::HeadPass(pass.clone()));
        self.others.iter().for_each(|link| link.send(&frame));
        let hidden = self.own.run(&pass, rows, states, model)?;
        self.ledger.wait(PASS, DONE - 1).map_err(ModelError::other)?;
        Ok(hidden)
    }

    /// Whether something other than the ranks has written a block since they last used it.
    fn has_changed(&mut self, slot: Slot) -> bool {
        let (index, writes) = (slot.0 as usize, self.slab.writes(slot.0 as usize));
        let has_changed = std::mem::replace(&mut self.seen_writes[index], writes) != writes;
        if has_changed {
            // A writer counts before it writes, and the ranks cannot wait for its lock.
            (0..self.slab.layers()).for_each(|page| drop(self.slab.read(index, page)));
        }
        has_changed
    }
}

impl HeadForward for SplitHead {
    fn combine(&mut self, tapped: &Tensor, model: &dyn Any) -> Result<Tensor, ModelError> {
        self.own.decoder.combine(tapped, model)
    }

    fn forward(&mut self, rows: &[Row], states: Tensor, model: Option<&dyn Any>) -> Result<Option<Tensor>, ModelError> {
        self.fatally(|this| this.vote(rows).and_then(|round| this.lead((rows, round), states, model)))
    }

    fn serve(&mut self, round: Round) -> Result<(), ModelError> {
        self.fatally(|this| {
            let _stream = this.own.stream.enter()?;
            this.lead((&[], Some(round)), Tensor::new(), None).map(drop)
        })
    }

    fn experts(&mut self) -> &mut dyn SharedExperts {
        self.own.decoder.experts()
    }

    fn predict(&mut self, hidden: &Tensor, model: &dyn Any) -> Result<Prediction, ModelError> {
        self.own.decoder.predict(hidden, model)
    }

    fn decide_graph(&mut self, rows: &[Row]) -> GraphMode {
        self.own.decoder.decide_graph(rows)
    }

    fn set_graph_mode(&mut self, mode: GraphMode) {
        self.own.decoder.set_graph_mode(mode);
    }

    fn graph_fault(&self) -> Option<&str> {
        self.own.decoder.graph_fault()
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.fail("rank 0 has panicked in the draft head".into());
        }
    }
}
