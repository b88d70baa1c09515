//! Finds this gateway's records, in memory and on disk. A record that is in both counts once, as memory has it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Instant;

use millrace_admin::requests::{Gap, Neighbor, RequestRecord, RequestsQuery};
use millrace_api::request_id;
use millrace_telemetry::trace::unix_ms;
use millrace_types::identity::Owner;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::charts::Charts;
use super::{Journal, Record};
use crate::tenant::TenantId;

/// The part of a client's `X-Request-Id` that is kept.
const CLIENT_ID_BYTES_MAX: usize = 128;
const SHORT_ID_DIGITS: usize = 8;
/// A request that arrived earlier than this before another is not found as its neighbor.
const NEIGHBOR_AGE_MAX_US: u64 = 3_600_000_000;

/// Which records are wanted.
#[derive(Clone, Debug)]
pub(crate) struct Filter {
    pub id: Option<Id>,
    pub tenant: Option<TenantId>,
    pub model: Option<String>,
    pub is_troubled: bool,
    pub slower_than_us: u64,
    /// Of their arrival.
    pub period_us: Range<u64>,
    pub reads_disk: bool,
}

/// Each thing that a text may name.
#[derive(Clone, Debug)]
pub(crate) struct Id {
    /// A request or a trace.
    pub number: Option<u128>,
    /// The last digits of a request's id, which `millctl requests list` shows.
    pub short: Option<u32>,
    pub client: Option<String>,
}

/// The nodes of one request, and the time in which it was open.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Overlap {
    id: String,
    nodes: BTreeSet<String>,
    pub times_us: Range<u64>,
}

/// What the last attempt of a request has asked of its nodes.
pub(super) struct Work {
    pub at_us: u64,
    pub id: u128,
    pub tenant: String,
    pub prefill: String,
    pub decode: String,
    pub uncached_tokens: u32,
    pub output_tokens: u32,
}

/// Sums by node and tenant.
#[derive(Default)]
pub(crate) struct Neighbors(BTreeMap<(String, String), Neighbor>);

/// An `X-Request-Id` as it is kept. A client may have put the id of a stored response into it.
pub(super) fn client_id(text: &str) -> Option<String> {
    let text = request_id::redact(text.trim());
    Some(text[..text.floor_char_boundary(CLIENT_ID_BYTES_MAX)].to_owned()).filter(|id| !id.is_empty())
}

impl Filter {
    pub(crate) fn of(query: &RequestsQuery) -> Self {
        let id = |text: &str| Id {
            number: request_id::parse(text),
            short: u32::from_str_radix(text, 16).ok().filter(|_| text.len() == SHORT_ID_DIGITS),
            client: client_id(text),
        };
        let micros = |ms: u64| ms.saturating_mul(1000);
        Self {
            id: query.id.as_deref().map(id),
            tenant: query.tenant.clone().map(|name| TenantId { name, owner: query.owner.map(Owner) }),
            model: query.model.clone(),
            is_troubled: query.troubled,
            slower_than_us: query.slower_than_us,
            period_us: query.since_ms.map_or(0, micros)..query.until_ms.map_or(u64::MAX, micros),
            reads_disk: !query.recent,
        }
    }

    fn accepts(&self, record: &Record) -> bool {
        self.id.as_ref().is_none_or(|id| id.names(record))
            && self.tenant.as_ref().is_none_or(|tenant| tenant.matches(&record.tenant))
            && (self.model.is_none() || self.model == record.model)
            && (!self.is_troubled || record.is_troubled())
            && self.period_us.contains(&record.at_us)
            && record.total_us() >= self.slower_than_us
    }

    /// The part of the period before `until_us`, which a search has not covered.
    fn unsearched(&self, until_us: Option<u64>, cause: String) -> Gap {
        let until_ms = (until_us.unwrap_or(self.period_us.end) / 1000).min(unix_ms(Instant::now()));
        Gap { since_ms: self.period_us.start / 1000, until_ms, cause, ..Gap::default() }
    }
}

impl Id {
    fn names(&self, record: &Record) -> bool {
        let is_whole = self.number.is_some_and(|number| record.id.0 == number || record.trace.trace_id() == number.into());
        is_whole || self.short == Some(record.id.0 as u32) || self.client.is_some() && self.client == record.client_id
    }
}

impl Overlap {
    /// A request that never ran has the nodes that it waited for. `None` if it has none.
    pub(crate) fn of(record: &RequestRecord) -> Option<Self> {
        let used = record.prefill.iter().chain(&record.decode).chain(&record.earlier_nodes);
        let nodes = BTreeSet::from_iter(used.chain(record.waits.iter().filter_map(|wait| wait.node.as_ref())).cloned());
        let at_us = record.at_ms * 1000;
        (!nodes.is_empty()).then(|| Self { id: record.id.clone(), nodes, times_us: at_us..at_us + record.total_us })
    }

    /// When a request that overlaps this one can have arrived.
    pub(super) const fn arrivals_us(&self) -> Range<u64> {
        self.times_us.start.saturating_sub(NEIGHBOR_AGE_MAX_US)..self.times_us.end
    }
}

impl Neighbors {
    pub(crate) fn add(&mut self, other: Neighbor) {
        let empty = Neighbor { node: other.node.clone(), tenant: other.tenant.clone(), ..Neighbor::default() };
        let sum = self.0.entry((other.node, other.tenant)).or_insert(empty);
        sum.requests += other.requests;
        sum.uncached_tokens += other.uncached_tokens;
        sum.output_tokens += other.output_tokens;
    }

    fn add_work(&mut self, overlap: &Overlap, work: &Work) {
        if request_id::parse(&overlap.id) == Some(work.id) {
            return;
        }
        for node in overlap.nodes.iter().filter(|node| **node == work.prefill || **node == work.decode) {
            self.add(Neighbor {
                node: node.clone(),
                tenant: work.tenant.clone(),
                requests: 1,
                uncached_tokens: if *node == work.prefill { work.uncached_tokens.into() } else { 0 },
                output_tokens: if *node == work.decode { work.output_tokens.into() } else { 0 },
            });
        }
    }

    /// Those with the most tokens first.
    pub(crate) fn largest(self) -> Vec<Neighbor> {
        const NEIGHBORS_MAX: usize = 32;
        let mut all = Vec::from_iter(self.0.into_values());
        all.sort_by_key(|own| std::cmp::Reverse(own.uncached_tokens + own.output_tokens));
        all.truncate(NEIGHBORS_MAX);
        all
    }
}

impl Journal {
    /// The newest records that pass a filter, oldest first, and the gaps among them. `view` shows a record that is in memory.
    pub(crate) async fn search(
        &self,
        filter: &Filter,
        limit: usize,
        view: impl Fn(&Record) -> RequestRecord,
    ) -> (Vec<RequestRecord>, Vec<Gap>) {
        let mut found =
            BTreeMap::from_iter(self.newest(limit, |record| filter.accepts(record), |record| (record.at_us, view(record))));
        let mut gaps = Vec::new();

        if let Some(archive) = self.archive.get().filter(|_| filter.reads_disk) {
            let own = filter.clone();
            let search = archive.search(move |reader, (records, gaps): &mut (Vec<_>, Vec<_>)| {
                *gaps = reader.gaps(&own.period_us)?;
                reader.records(&own, limit, records)
            });
            let ((stored, stored_gaps), searched) = search.await;
            gaps = stored_gaps;
            gaps.extend(archive.unwritten_gap());
            gaps.extend(searched.err().map(|cause| filter.unsearched(stored.last().map(|(at_us, _)| *at_us), cause)));
            for (at_us, record) in stored {
                found.entry(at_us).or_insert(record);
            }
        }

        let records = Vec::from_iter(found.into_values().rev().take(limit).rev());
        gaps.retain(|gap| gap.until_ms > filter.period_us.start / 1000 && gap.since_ms < filter.period_us.end / 1000);
        (records, gaps)
    }

    /// The buckets of all requests in the filter's period, and the part of it that could not be read.
    pub(crate) async fn charts(&self, filter: &Filter) -> (Vec<Value>, Option<Gap>) {
        let period_ms = filter.period_us.end.saturating_sub(filter.period_us.start) / 1000;
        let recent = self.newest(usize::MAX, |record| filter.accepts(record), Record::point);
        let (mut charts, mut gap) = (Charts::for_period(period_ms), None);

        if let Some(archive) = self.archive.get() {
            let (own, in_memory) = (filter.clone(), BTreeSet::from_iter(recent.iter().map(|point| point.at_us)));
            let search = archive.search(move |reader, (charts, reached_us): &mut (Charts, Option<u64>)| {
                *charts = Charts::for_period(period_ms);
                reader.points(&own, |point| {
                    *reached_us = Some(point.at_us);
                    if !in_memory.contains(&point.at_us) {
                        charts.add(&TenantId::default(), &point);
                    }
                })
            });
            let ((stored, reached_us), searched) = search.await;
            gap = searched.err().map(|cause| filter.unsearched(reached_us, cause));
            if reached_us.is_some() {
                charts = stored;
            }
        }

        for point in &recent {
            charts.add(&TenantId::default(), point);
        }
        let mut sums = BTreeMap::new();
        charts.sum_into(None, &mut sums);
        (sums.values().map(|bucket| json!(bucket)).collect(), gap)
    }

    /// This gateway's other requests on the nodes of one request.
    pub(crate) async fn neighbors(&self, overlap: &Overlap) -> Vec<Neighbor> {
        let overlaps =
            |record: &Record| record.at_us < overlap.times_us.end && record.at_us + record.total_us() >= overlap.times_us.start;
        let recent = Vec::from_iter(self.newest(usize::MAX, overlaps, Record::work).into_iter().flatten());

        let mut neighbors = Neighbors::default();
        if let Some(archive) = self.archive.get() {
            let (own, in_memory) = (overlap.clone(), BTreeSet::from_iter(recent.iter().map(|work| work.at_us)));
            let search = archive.search(move |reader, neighbors: &mut Neighbors| {
                reader.overlapping(&own, |work| {
                    if !in_memory.contains(&work.at_us) {
                        neighbors.add_work(&own, &work);
                    }
                })
            });
            (neighbors, _) = search.await;
        }
        for work in &recent {
            neighbors.add_work(overlap, work);
        }
        neighbors.largest()
    }
}

impl Record {
    /// `None` unless it has been placed.
    fn work(&self) -> Option<Work> {
        let attempt = self.attempts.last()?;
        Some(Work {
            at_us: self.at_us,
            id: self.id.0,
            tenant: self.tenant.name.clone(),
            prefill: attempt.prefill.clone(),
            decode: attempt.decoder().to_owned(),
            uncached_tokens: self.totals.prompt_tokens.saturating_sub(self.totals.cached_tokens),
            output_tokens: self.totals.output_tokens,
        })
    }
}
