//! One rank's stage of the model, connected to the other ranks by c10d.
//!
//! The ranks of a stage form one group. Each hop between stages is a group of two, because NCCL orders the sends and receives of a group
//! on one stream, where the hop back to rank 0 could deadlock with the next pass's hop forward.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::sync::Arc;

use millrace_c10d::memory::release_cached;
use millrace_c10d::{Group, Member, Store};
use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::{KvShard, Rank};
use millrace_kernels::slab::{SharedSlab, SlabShape};
use millrace_kernels::{KvSlab, heap};
use millrace_types::device::DeviceMemory;
use millrace_types::layout::KvLayout;
use tch::{Device, Kind, Tensor};

use super::Topology;
use super::fate::Fate;
use super::head::HeadPart;
use super::ledger::DONE;
use super::message::{Pass, Setup};
use super::pages::Share;
use super::tensor_group::{TensorGroup, torch};
use crate::backend::{Collective, Launcher, Row};
use crate::cuda::{StepStream, device_memory};
use crate::device::probe::{ProbeStep, Probed, check_all_reduce, check_exchange, first_collective, slow_link};
use crate::fast_paths::FastPaths;
use crate::forward::{RankSetup, Stage, load_stage};
use crate::lora::RankLoader;
use crate::open::Request;
use crate::startup::{self, Phase};
use crate::{ModelError, device, pool_size};

/// What a rank has before it loads.
pub(super) struct Place<'a> {
    pub(super) request: &'a Request<'a>,
    pub(super) topology: &'a Topology,
    pub(super) index: usize,
    pub(super) device: Device,
    pub(super) checkpoint: &'a Checkpoint,
}

pub(super) struct Worker {
    pub(super) stage: Box<dyn Stage>,
    pub(super) adapters: Arc<RankLoader>,
    /// Hidden states are sent and received on it too.
    pub(super) stream: StepStream,
    /// Rank 0's is with the engine.
    pub(super) head: Option<HeadPart>,
    /// The ranks of its stage, if there are several.
    pub(super) group: Option<TensorGroup>,
    /// The ranks that have its place in each data-parallel rank.
    pub(super) expert_group: Option<&'static Group>,
    pub(super) paths: FastPaths,
    /// See [`millrace_types::engine::EngineInfo::warnings`].
    pub(super) warnings: Vec<(String, String)>,
    rank: Rank,
    device: Device,
    /// The host's KV memory, with this rank's own locks and write counts.
    view: Arc<KvSlab>,
    share: Share,
    /// For rank 0 this comes from the last stage.
    previous: Option<&'static Group>,
    next: Option<&'static Group>,
}

impl Place<'_> {
    pub(super) fn layout(&self) -> KvLayout {
        self.request.layout(self.checkpoint)
    }

    pub(super) fn slab_shape(&self, setup: &Setup) -> SlabShape {
        let extra_pages = setup.extra_pages.map(|pages| pages as usize);
        pool_size::slab_shape(&self.checkpoint.spec(), self.layout(), setup.host_blocks as usize, extra_pages)
    }

    /// See [`DeviceReport::memories`](millrace_types::device::DeviceReport::memories).
    pub(super) fn device_memories(&self, blocks: usize, slab: &KvSlab) -> Result<Vec<DeviceMemory>, String> {
        let (whole, layout, mut all) = (self.checkpoint.spec(), self.layout(), Vec::new());
        for rank in self.topology.ranks().filter(|_| KvShard::on_device(&whole, layout).window_bytes() > 0) {
            let spec = whole.for_rank(rank).map_err(|error| error.to_string())?;
            all.push(device_memory(&spec, &KvShard::on_device(&spec, layout), blocks, slab));
        }
        all.dedup();
        Ok(all)
    }

    pub(super) fn share(&self, ranks: Range<usize>) -> Result<Share, String> {
        let (spec, layout) = (self.checkpoint.spec(), self.layout());
        let shard = |index| spec.for_rank(self.topology.rank(index)).map(|spec| KvShard::new(&spec, layout));
        Ok(Share::new(ranks.map(shard).collect::<Result<_, _>>().map_err(|error| error.to_string())?, &layout))
    }

    /// Tries the rank's device and its largest step. Empty on a CPU.
    pub(super) fn probe(&self, step: Option<ProbeStep>) -> Result<Vec<Probed>, String> {
        let spec = self.checkpoint.spec().for_rank(self.topology.rank(self.index)).map_err(|error| error.to_string())?;
        let probed = self.request.probe(self.checkpoint, &spec, self.device, step).map_err(|error| {
            let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}")).unwrap_or_default();
            format!("rank {}: {error}{cause}", self.index)
        });
        Ok(probed?.into_iter().collect())
    }

    /// Joins the rank's groups and loads its weights.
    pub(super) fn load(&self, setup: &Setup, memory: &SharedSlab, fate: &Arc<Fate>) -> Result<Worker, String> {
        let (rank, named) =
            (self.topology.rank(self.index), |error: &dyn std::fmt::Display| format!("rank {}: {error}", self.index));
        startup::enter(Phase::Connect);
        let [tensor, previous, next, expert_group] = self.join(setup).map_err(|error| fate.fail_in_collective(named(&error)))?;
        let groups = [("tensor-parallel", tensor), ("data-parallel", expert_group)];
        for group in [tensor, expert_group].into_iter().flatten().filter(|_| self.device.is_cuda()) {
            first_collective(group, self.device, setup.paths).map_err(|error| fate.fail_in_collective(named(&error)))?;
        }
        let tensor = tensor.map(|group| self.tensor_group(group, fate)).transpose();
        let tensor = tensor.map_err(|error| fate.fail_in_collective(named(&error)))?;
        let spec = self.checkpoint.spec().for_rank(rank).map_err(|error| named(&error))?;
        let view = memory.view().map_err(|error| named(&error))?;
        let settings = self.request.settings(self.device, setup.host_blocks as usize);
        let backend = self.request.backend(setup.device_blocks as usize, setup.paths);
        let group = tensor.clone().map(|group| Box::new(group) as Box<dyn Collective>);
        if let Some(group) = group.as_deref().filter(|_| setup.paths.is_checked) {
            let checked = check_all_reduce(group, &spec, (settings, setup.paths));
            checked.map_err(|error| fate.fail_in_collective(named(&error)))?;
        }
        let mut warnings = Vec::new();
        if setup.paths.is_checked {
            let mut check = || {
                expert_group.map_or(Ok(()), |group| check_exchange(group, spec.hidden_size, (settings, setup.paths)))?;
                for (name, group) in groups.into_iter().filter_map(|(name, group)| Some((name, group?))) {
                    warnings.extend(slow_link((name, group), self.device, setup.paths)?);
                }
                Ok::<_, ModelError>(())
            };
            check().map_err(|error| fate.fail_in_collective(named(&error)))?;
        }
        let (checkpoint, layout) = (self.checkpoint, self.layout());
        startup::enter(Phase::Load);
        heap::keep_freed();
        let stage = load_stage(RankSetup { checkpoint, spec: &spec, layout, slab: &view, settings, backend, group });
        let (mut stage, share) = (stage.map_err(|error| named(&error))?, self.share(self.index..self.index + 1)?);
        let taps: Vec<usize> = setup.taps.iter().map(|layers| *layers as usize).collect();
        stage.tap(&taps, self.device).map_err(|error| named(&error))?;
        expert_group.map_or(Ok(()), |group| stage.share(group, self.device)).map_err(|error| named(&error))?;
        release_cached(self.device).map_err(|error| named(&error))?;
        tracing::info!(rank = self.index, stage = rank.stage, pid = std::process::id(), device = ?self.device, "rank loaded");
        let adapters = Arc::new(RankLoader { base: checkpoint.lora_base(&spec), store: stage.adapters() });
        let stream = StepStream::of(self.device, setup.paths);
        let paths = setup.paths;
        Ok(Worker {
            stage,
            adapters,
            stream,
            head: None,
            group: tensor,
            expert_group,
            paths,
            warnings,
            rank,
            device: self.device,
            view,
            share,
            previous,
            next,
        })
    }

    fn tensor_group(&self, group: &'static Group, fate: &Arc<Fate>) -> Result<TensorGroup, ModelError> {
        let (first, local) = (self.index - group.rank(), self.topology.local_ranks());
        if !self.device.is_cuda() && local.contains(&first) && local.contains(&(first + group.size() - 1)) {
            return TensorGroup::on_one_host(group, fate);
        }
        Ok(TensorGroup::new(group, self.request.settings(self.device, 0).compute.batch_invariant))
    }

    /// The group of its stage, its two hops and its expert group. Joining waits for the other members, so all ranks go in the order of the stages.
    fn join(&self, setup: &Setup) -> Result<[Option<&'static Group>; 4], Box<dyn std::error::Error>> {
        let (store, address) = (Store::connect(setup.store.parse()?)?, setup.address.parse::<IpAddr>()?);
        let (Self { topology, index, .. }, nccl) = (self, self.device.is_cuda());
        if nccl {
            device::open_nccl()?;
        }
        let join = |name: String, members: Vec<usize>| {
            // NCCL uses one interface for all groups of a process.
            let is_local = !nccl && members.iter().all(|member| topology.local_ranks().contains(member));
            let address = if is_local { Ipv4Addr::LOCALHOST.into() } else { address };
            let rank = members.iter().position(|member| member == index).expect("a rank joins its own groups");
            // Closing a group may wait for ranks that are gone, so it lives as long as the process.
            Group::open(&store, &Member { name: &name, rank, size: members.len(), device: self.device, address })
                .map(|group| &*Box::leak(Box::new(group)))
        };
        let hop = |from: usize, to: usize| join(format!("hop-{from}"), vec![from, to]);
        let (rank, size, stages) = (topology.rank(*index), topology.parallel.tensor, topology.parallel.pipeline);
        let (first, last) = (rank.stage * size, (stages - 1) * size);
        let tensor = (size > 1).then(|| join(format!("stage-{}", rank.stage), (first..first + size).collect())).transpose()?;
        let mut previous = (rank.stage > 0).then(|| hop(index - size, *index)).transpose()?;
        let mut next = (!rank.is_last_stage()).then(|| hop(*index, index + size)).transpose()?;
        if stages > 1 && *index == 0 {
            previous = Some(hop(last, 0)?);
        } else if stages > 1 && *index == last {
            next = Some(hop(last, 0)?);
        }
        let mut experts = None;
        if let Some(store) = &setup.group_store {
            let member = Member {
                name: &format!("experts-{}", rank.tensor),
                rank: rank.data,
                size: rank.parallel.data,
                device: self.device,
                address,
            };
            experts = Some(&*Box::leak(Box::new(Group::open(&Store::connect(store.parse()?)?, &member)?)));
        }
        Ok([tensor, previous, next, experts])
    }
}

impl Worker {
    /// Computes its part of a pass, reports its progress, and sends the hidden states on. Without a next stage it returns them.
    pub(super) fn run(&mut self, pass: &Pass, rows: &[Row], report: &mut dyn FnMut(u16)) -> Result<Option<Tensor>, ModelError> {
        let _stream = self.stream.enter()?;
        if !pass.write_backs.is_empty() {
            self.stage.write_back_states(&pass.write_backs)?;
            report(DONE);
            return Ok(None);
        }
        if !pass.discarded.is_empty() {
            self.stage.discard_blocks(&pass.discarded)?;
        }
        pass.remapped.iter().for_each(|mapping| mapping.apply(&self.view));
        // This raises the write count, so that a device uploads the block again.
        pass.changed.iter().for_each(|slot| drop(self.view.write(slot.0 as usize, 0)));
        if pass.confirms {
            self.stage.confirm_drafts(rows)?;
            report(DONE);
            return Ok(None);
        }
        if let Some(round) = &pass.round {
            self.stage.set_round(round);
            if rows.is_empty() && round.graph.is_none() {
                self.stage.serve()?;
                report(DONE);
                return Ok(None);
            }
        }
        let hidden = (self.rank.stage > 0).then(|| self.receive(self.stage.hidden_shapes(rows)[0])).transpose()?;
        let (share, reports_layers) = (&self.share, pass.reports_layers());
        let on_page = &mut |page: u16| {
            if reports_layers {
                report(share.next_page(page + 1));
            }
        };
        self.stage.set_graph_mode(pass.graph);
        if pass.is_beside_load {
            self.stage.read_next_by_layer();
        }
        let mut hidden = self.stage.run(rows, hidden, &pass.prefetches(), on_page)?;
        if pass.is_launched {
            return Ok(None);
        }
        report(DONE);
        if let Some((next, hidden)) = self.next.and_then(|next| Some((next, hidden.take()?))) {
            next.send(hidden.f_contiguous()?, 1).map_err(torch)?;
            // Older sends belong to passes that have ended.
            next.finish_sends(self.rank.parallel.pipeline + 1).map_err(torch)?;
        }
        Ok(hidden)
    }

    /// Rank 0 launches a pass only if its own stage can, and all ranks have the same backend.
    pub(super) fn launcher(&mut self) -> &mut dyn Launcher {
        self.stage.launcher().expect("the stage launches passes")
    }

    /// The next hidden states from the stage before.
    pub(super) fn receive(&self, shape: [i64; 2]) -> Result<Tensor, ModelError> {
        let hidden = Tensor::f_empty(shape, (Kind::Float, self.device))?;
        self.previous.expect("a pipeline has a stage before").recv(&hidden, 0).map_err(torch)?;
        Ok(hidden)
    }
}
