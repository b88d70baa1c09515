//! What ranks tell each other. All ranks of a node run one version, so this format has no compatibility rules.

use std::borrow::Cow;

use millrace_kernels::KvSlab;
use millrace_types::device::Prefetch;
use millrace_types::engine::RowImages;
use millrace_types::ids::{Slot, TokenId};
use millrace_types::layout::KvLayout;
use millrace_types::message::{Adapter, AdapterDigest};
use rkyv::{Archive, Deserialize, Serialize};

use super::pages::{self, Span};
use super::signals::Signal;
use super::tables::Table;
use crate::backend::exchange::Round;
use crate::backend::{GraphMode, Row, Sample};
use crate::device::probe::{ProbeStep, Probed};
use crate::fast_paths::FastPaths;

/// In the order of a node's life. "Up" is towards rank 0.
#[derive(Archive, Serialize, Deserialize, Debug, PartialEq)]
pub(super) enum Message {
    /// Up, from another host: its index, and each setting that must equal the leader's, by name.
    Hello { host: u32, terms: Vec<(String, String)> },
    /// Down: the host is admitted.
    Welcome,
    /// Down: try the device with the model in these files, and its largest step.
    Probe { model: Vec<u8>, step: Option<ProbeStep> },
    /// Up: what the sender's ranks have found. Empty on CPUs.
    Offer(Vec<Probed>),
    /// Down: load the model.
    Setup(Setup),
    /// Up: the sender's ranks have loaded.
    Loaded,
    /// Down, to the ranks that have a part of the draft head. They answer with [`Self::Loaded`] again.
    LoadHead(HeadLoad),
    /// Down, to the same ranks.
    HeadPass(Pass),
    /// Down: all ranks have loaded and warmed up.
    Serving,
    /// Down, to another host: its bytes of the mapped pages of a block that the next pass needs.
    Block { mapping: Mapping, bytes: Vec<u8> },
    /// Down, with only the entries of its tables that are new (`tables`).
    Pass(Pass),
    /// Down: the pages of the newest launched pass are locked, so its KV may go to the host.
    StartMirror,
    /// Down: wait for that copy, and report this pass as done.
    LandMirror(u64),
    /// Up: the sender's ranks have written their pages below `pages`. Another host adds the bytes that are new since its last report.
    Progress { pass: u64, pages: u16, bytes: Vec<u8> },
    /// Down: load it beside the passes.
    LoadAdapter(Adapter),
    /// Up: the sender's ranks have loaded it, or why not.
    AdapterLoaded { digest: AdapterDigest, error: Option<String> },
    /// Down: no later pass names it.
    EvictAdapter(AdapterDigest),
    /// Down, between the leaders of data-parallel ranks: all hosts are there.
    Group(GroupSetup),
    /// Either way, between the same.
    Signal(Signal),
    /// Either way, while the node starts: the sender, or a rank behind it, has made progress.
    Starting,
    /// Either way: why the sender ends.
    Failed(String),
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(super) struct Setup {
    pub(super) host_blocks: u32,
    pub(super) device_blocks: u32,
    /// See [`crate::pool_size::slab_shape`].
    pub(super) extra_pages: Option<u32>,
    pub(super) paths: FastPaths,
    /// See [`crate::forward::Forward::tap`].
    pub(super) taps: Vec<u32>,
    /// So many of the first ranks have a part of the draft head.
    pub(super) head_ranks: u32,
    /// The address of c10d's store.
    pub(super) store: String,
    /// That of the data-parallel group's store, if there is a group.
    pub(super) group_store: Option<String>,
    /// The rest is about the receiver's host, and is filled in by that host's first rank. Its IP address.
    pub(super) address: String,
    /// The path of the shared KV memory.
    pub(super) memory: Vec<u8>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub(super) struct GroupSetup {
    pub(super) id: u64,
    /// The address of c10d's store.
    pub(super) store: String,
    /// The rest is about the sender's host: its IP address, and the model's path and digest, which one rank computes for all there.
    pub(super) address: String,
    pub(super) model: Vec<u8>,
    pub(super) weights: [u8; 32],
}

#[derive(Archive, Serialize, Deserialize, Debug, PartialEq)]
pub(super) struct HeadLoad {
    /// The path of the head's shared KV memory.
    pub(super) memory: Vec<u8>,
    pub(super) host_blocks: u32,
    pub(super) device_blocks: u32,
}

/// Which pages of the KV memory a block has. Each process has a page table of its own, and rank 0's is the real one.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(super) struct Mapping {
    pub(super) slot: Slot,
    pub(super) pages: Vec<Option<u32>>,
}

impl Mapping {
    pub(super) fn of(slab: &KvSlab, slot: Slot) -> Self {
        Self { slot, pages: slab.mapping(slot.0 as usize) }
    }

    pub(super) fn apply(&self, view: &KvSlab) {
        view.follow_mapping(self.slot.0 as usize, &self.pages);
    }
}

/// One forward pass. Without rows it is a copy of recurrent states to the host, or a round of other data-parallel ranks.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub(super) struct Pass {
    pub(super) number: u64,
    rows: Vec<PassRow>,
    pub(super) graph: GraphMode,
    pub(super) round: Option<Round>,
    prefetches: Vec<Table>,
    /// Blocks that something other than the ranks has written since they last used them.
    pub(super) changed: Vec<Slot>,
    /// Blocks that have other pages since then.
    pub(super) remapped: Vec<Mapping>,
    /// The blocks of those states.
    pub(super) write_backs: Vec<Slot>,
    /// Its rows are accepted draft tokens, which only advance the recurrent states.
    pub(super) confirms: bool,
    /// The host gets the later layers of its blocks while it runs.
    pub(super) is_beside_load: bool,
    /// The ranks do not wait for it, and report it only after [`Message::LandMirror`].
    pub(super) is_launched: bool,
    /// The blocks of the pass before, if that was beside a load and was cancelled.
    pub(super) discarded: Vec<Slot>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
struct PassRow {
    tokens: Vec<TokenId>,
    start: u32,
    table: Table,
    samples: bool,
    keeps_each_token: bool,
    images: Option<RowImages>,
    adapter: Option<AdapterDigest>,
    pooled: bool,
    defers_state: bool,
    is_draft: bool,
}

impl Pass {
    pub(super) fn new(number: u64, rows: &[Row], prefetches: &[Prefetch], layout: &KvLayout) -> Self {
        let row = |row: &Row| PassRow {
            tokens: row.tokens.to_vec(),
            start: row.start,
            table: Table::whole(row.attempt, row.table[..layout.blocks(row.end() as usize)].to_vec()),
            samples: row.sample.is_some(),
            keeps_each_token: row.keeps_each_token(),
            images: row.images.map(|images| images.cut_to(&(row.start..row.end()))),
            adapter: row.adapter,
            pooled: row.pooled,
            defers_state: row.defers_state,
            is_draft: row.is_draft,
        };
        let prefetches = prefetches.iter().map(|prefetch| Table::whole(prefetch.attempt, prefetch.table.clone())).collect();
        Self {
            number,
            rows: rows.iter().map(row).collect(),
            graph: GraphMode::Eager,
            round: None,
            prefetches,
            changed: Vec::new(),
            remapped: Vec::new(),
            write_backs: Vec::new(),
            confirms: false,
            is_beside_load: false,
            is_launched: false,
            discarded: Vec::new(),
        }
    }

    pub(super) fn write_back(number: u64, blocks: Vec<Slot>) -> Self {
        Self {
            number,
            rows: Vec::new(),
            graph: GraphMode::Eager,
            round: None,
            prefetches: Vec::new(),
            changed: Vec::new(),
            remapped: Vec::new(),
            write_backs: blocks,
            confirms: false,
            is_beside_load: false,
            is_launched: false,
            discarded: Vec::new(),
        }
    }

    /// What it brings to the host.
    pub(super) fn spans(&self, layout: &KvLayout) -> Vec<Span> {
        let states = self.write_backs.iter().map(|slot| Span { slot: slot.0 as usize, tokens: 0..0, has_states: true });
        let own = |span: Span| if self.confirms { Span { tokens: 0..0, ..span } } else { span };
        pages::spans(&self.rows(), layout.block_tokens.into()).into_iter().map(own).chain(states).collect()
    }

    /// Only rank 0 samples, so these rows do not say how.
    pub(super) fn rows(&self) -> Vec<Row<'_>> {
        let rows = self.rows.iter().map(|row| Row {
            attempt: row.table.attempt,
            tokens: &row.tokens,
            start: row.start,
            table: Cow::Borrowed(&row.table.slots),
            sample: row.samples.then_some(if row.keeps_each_token { Sample::EachToken } else { Sample::Logits }),
            long_rope: false,
            images: row.images.as_ref(),
            adapter: row.adapter,
            pooled: row.pooled,
            defers_state: row.defers_state,
            is_draft: row.is_draft,
        });
        rows.collect()
    }

    pub(super) fn prefetches(&self) -> Vec<Prefetch> {
        self.prefetches.iter().map(|table| Prefetch::new(table.attempt, table.slots.clone())).collect()
    }

    /// Every block that it reads, writes or prefetches.
    pub(super) fn tables(&self) -> impl Iterator<Item = &[Slot]> {
        self.rows.iter().map(|row| &row.table).chain(&self.prefetches).map(|table| &table.slots[..])
    }

    /// The tables of its rows and prefetches. All else needs them whole.
    pub(super) fn tables_mut(&mut self) -> impl Iterator<Item = &mut Table> {
        self.rows.iter_mut().map(|row| &mut row.table).chain(&mut self.prefetches)
    }

    /// Whether layers are reported one by one. Only a load, or the KV transfer of a prompt, needs that.
    pub(super) fn reports_layers(&self) -> bool {
        self.is_beside_load || self.rows.iter().any(|row| row.tokens.len() > 1)
    }
}
