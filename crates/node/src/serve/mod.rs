//! The shell of a node, the same for prefill and decode: links, engine thread, drive loop. The binaries bring the engine.
//!
//! [`NodeConfig::serve`] introduces the parts to one another and runs until shutdown. The life of an attempt, seen from here:
//! `Assign` -> batch -> engine, layer by layer -> streams to the decoder -> first token to the gateway -> `Received` -> release;
//! or, on the other side, `Open` -> slots reserved -> cells verified one by one -> batch -> tokens to the gateway.

pub mod args;
pub mod cli;
mod compute;
mod drive;
mod event;
mod health;
mod links;
mod metrics;
mod observe;
mod priority;
pub mod process;
mod receiving;
mod replicas;
mod sending;
mod storage;
#[cfg(test)]
mod testing;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result};
use millrace_core::batch::BatchConfig;
use millrace_core::engine::Engine;
use millrace_core::ids::{Epoch, NodeId, ReplicaId};
use millrace_core::message::{Hello, Join, ModelIdentity};
use millrace_core::node;
use millrace_kernels::slab::KvSlab;
use tokio::sync::{mpsc, watch};

use self::cli::Addresses;
use self::compute::Compute;
use crate::endpoint::Endpoint;
use crate::pki::PeerIdentity;
use crate::shutdown::Shutdown;

/// What a node serves, and whom.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Where other nodes reach it, when that is another address than its endpoint's.
    pub advertise: Option<SocketAddr>,
    /// Every coordinator replica: raft id and address.
    pub coordinators: Vec<(ReplicaId, SocketAddr)>,
    /// What the engine serves.
    pub model: ModelIdentity,
    /// Limits of the batch; `slots` is the pool's size.
    pub batch: BatchConfig,
    /// Whether KV leaves as soon as a layer has it; else when the prompt is computed.
    pub by_layer: bool,
}

impl NodeConfig {
    /// Serves at `endpoint`, whose certificate says who the node is, until shutdown: joins, computes, hands over, decodes.
    ///
    /// # Errors
    /// The cluster refuses the node, or the engine's device or a thread that it cannot do without is gone.
    pub async fn serve(self, endpoint: Endpoint, engine: Box<dyn Engine>, slab: Arc<KvSlab>, shutdown: Shutdown) -> Result<()> {
        let addresses = Addresses::literal(self.advertise, self.coordinators.iter().copied());
        self.serve_with(addresses, endpoint, engine, (slab, storage::Setup::default()), shutdown, watch::Sender::default()).await
    }

    async fn serve_with(
        self,
        addresses: Addresses,
        endpoint: Endpoint,
        mut engine: Box<dyn Engine>,
        (slab, storage): (Arc<KvSlab>, storage::Setup),
        shutdown: Shutdown,
        status: watch::Sender<health::Status>,
    ) -> Result<()> {
        let (hello, join) = self.introduction(&endpoint, &addresses)?;
        let (events_tx, events) = mpsc::channel(event::EVENTS_MAX);
        let streams = receiving::StreamContext { gates: receiving::Gates::default(), slab, events: events_tx.clone() };
        let dialer = links::Links::new(endpoint.clone(), hello, streams.clone());
        if let Some(digest) = engine.config_digest() {
            dialer.report_config(digest);
        }
        let (replicas, told) = mpsc::channel(links::LISTS_MAX);
        tokio::spawn(dialer.clone().keep_uplinks(addresses.coordinators, told));
        tokio::spawn(dialer.clone().accept());
        let (speculation, reads_by_layer) = (engine.speculation(), engine.reads_by_layer());
        let device = engine.device_report();
        let windows = engine.windows();
        let compute = Compute::start(engine, events_tx, join.role, self.by_layer).context("starting the engine's thread")?;
        let (name, slab) = (join.name.clone(), &streams.slab);
        let slots = if slab.whole_slots() < slab.slots() { slab.slots() as u32 } else { self.batch.slots };
        let mut node = match windows.clone() {
            Some(windows) => node::Node::with_windows(join, self.batch, windows, slots),
            None => node::Node::new(join, self.batch),
        };
        node.enable_tiers(storage.config);
        node.enable_speculation(speculation);
        device.into_iter().for_each(|report| node.device_reported(report));
        if reads_by_layer {
            node.overlap_loads();
        }
        let drive = drive::Drive {
            name,
            began: Instant::now(),
            node,
            storage: storage.start(&streams)?,
            events,
            links: HashMap::new(),
            dialer,
            compute,
            spans: sending::Spans::new(streams.clone()),
            streams,
            windows,
            replicas,
            status,
            over: false,
            observer: observe::Observer::new(&self.model),
        };
        let result = drive.run(shutdown).await;
        endpoint.close("the node has stopped").await;
        result
    }

    /// What the node says of itself: to everybody, and to the cluster.
    fn introduction(&self, endpoint: &Endpoint, addresses: &Addresses) -> Result<(Hello, Join)> {
        let PeerIdentity { cluster, role, name } = endpoint.me().clone();
        let local = endpoint.local_addr().context("the node's own address")?;
        let address = addresses.advertise.clone().unwrap_or(local.into()).to_string();
        let (instance, model, slots) = (rand::random(), self.model.clone(), self.batch.slots);
        let (node, epoch) = (NodeId::default(), Epoch::default());
        let hello = Hello { cluster, name: name.clone(), instance, node, epoch, model: Some(model.clone()) };
        Ok((hello, Join { name, role, address, instance, pid: std::process::id(), model, slots }))
    }
}
