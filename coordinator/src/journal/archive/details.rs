//! The parts of a record that have no column, in postcard's format: fields in their order, and numbers in as few bytes as they need.
//!
//! These types are stored. To change one, raise the history's format, and convert. The plans that the router passed over are left
//! out, since they would double the size of a record.

use anyhow::Result;
use millrace_admin::misses::CacheMiss;
use millrace_admin::requests::{self, AttemptTransfer, CacheHit, RequestRecord, Transfer, Waited};
use millrace_admin::routes::{Cost, Placement};
use serde::{Deserialize, Serialize};

use crate::journal::view::earlier_nodes;

/// A row of the table `names`.
type Name = u32;
type ToNumber<'a> = &'a mut dyn FnMut(&str) -> Result<Name>;
type ToText<'a> = &'a mut dyn FnMut(Name) -> Result<String>;

#[derive(Serialize, Deserialize)]
pub(super) struct Details {
    choices: u32,
    resumed: bool,
    route_fallback: Option<Name>,
    admission_wait_us: Option<u64>,
    itl_max_us: Option<u64>,
    slo_ttft_us: Option<u64>,
    slo_tpot_us: Option<u64>,
    /// Absent if all its missed tokens were new.
    miss_explanation: Option<String>,
    waits: Vec<Wait>,
    phases: Vec<Phase>,
    attempts: Vec<Attempt>,
}

#[derive(Serialize, Deserialize)]
struct Wait {
    reason: Name,
    node: Option<Name>,
    duration_us: u64,
}

#[derive(Serialize, Deserialize)]
struct Phase {
    name: Name,
    node: Option<Name>,
    start_us: u64,
    duration_us: u64,
    /// The choice, and its attempt.
    of: Option<(usize, u16)>,
}

#[derive(Serialize, Deserialize)]
struct Attempt {
    choice: usize,
    attempt: u16,
    prefill: Name,
    decode: Name,
    input_tokens: u32,
    output_tokens: u32,
    /// A node, a tier and its tokens.
    cached: Vec<(Name, Name, u64)>,
    transfer: Option<KvTransfer>,
    outcome: Name,
    outcome_node: Option<Name>,
    predicted_ttft_us: u64,
    predicted_tpot_us: u64,
}

#[derive(Serialize, Deserialize)]
struct KvTransfer {
    bytes: u64,
    blocks: u32,
    transfer_us: u64,
    exposed_us: u64,
    transport: Name,
}

impl Details {
    pub fn of(record: &RequestRecord, number: ToNumber) -> Result<Self> {
        let mut waits = Vec::new();
        for Waited { reason, node, duration_us } in &record.waits {
            waits.push(Wait { reason: number(reason)?, node: optional_number(node, number)?, duration_us: *duration_us });
        }

        let mut phases = Vec::new();
        for phase in record.phases.iter().flatten() {
            phases.push(Phase {
                name: number(&phase.name)?,
                node: optional_number(&phase.node, number)?,
                start_us: phase.start_us,
                duration_us: phase.duration_us,
                of: phase.choice.zip(phase.attempt),
            });
        }

        Ok(Self {
            choices: record.choices,
            resumed: record.resumed,
            route_fallback: optional_number(&record.route_fallback, number)?,
            admission_wait_us: record.admission_wait_us,
            itl_max_us: record.itl_max_us,
            slo_ttft_us: record.slo_ttft_us,
            slo_tpot_us: record.slo_tpot_us,
            miss_explanation: record.cache_miss.iter().flatten().next().map(|miss| miss.explanation.clone()),
            waits,
            phases,
            attempts: record.attempts.iter().flatten().map(|attempt| Attempt::of(attempt, number)).collect::<Result<_>>()?,
        })
    }

    /// Completes a record that has its columns.
    pub fn fill(self, record: &mut RequestRecord, text: ToText) -> Result<()> {
        record.choices = self.choices;
        record.resumed = self.resumed;
        record.route_fallback = self.route_fallback.map(&mut *text).transpose()?;
        record.admission_wait_us = self.admission_wait_us;
        record.itl_max_us = self.itl_max_us;
        record.slo_ttft_us = self.slo_ttft_us;
        record.slo_tpot_us = self.slo_tpot_us;
        let miss = self.miss_explanation.zip(record.miss_cause.clone());
        record.cache_miss = Some(miss.map(|(explanation, cause)| CacheMiss { cause, explanation, ..CacheMiss::default() }));

        for Wait { reason, node, duration_us } in self.waits {
            record.waits.push(Waited { reason: text(reason)?, node: node.map(&mut *text).transpose()?, duration_us });
        }
        let mut phases = Vec::new();
        for Phase { name, node, start_us, duration_us, of } in self.phases {
            let (name, node, (choice, attempt)) = (text(name)?, node.map(&mut *text).transpose()?, of.unzip());
            phases.push(requests::Phase { name, node, start_us, duration_us, choice, attempt });
        }
        let attempts: Vec<_> = self.attempts.into_iter().map(|attempt| attempt.shown(text)).collect::<Result<_>>()?;

        record.transfers = attempts.iter().filter_map(|attempt| transfer_of(attempt, &phases)).collect();
        record.earlier_nodes = earlier_nodes(record, attempts.iter().flat_map(|own| [own.prefill.as_str(), own.decode.as_str()]));
        record.phases = Some(phases);
        record.attempts = Some(attempts);
        Ok(())
    }
}

impl Attempt {
    fn of(attempt: &requests::Attempt, number: ToNumber) -> Result<Self> {
        let mut cached = Vec::new();
        for CacheHit { node, tier, tokens } in &attempt.cached {
            cached.push((number(node)?, number(tier)?, *tokens));
        }
        let transfer = match &attempt.transfer {
            Some(AttemptTransfer { bytes, blocks, transfer_us, exposed_us, transport }) => Some(KvTransfer {
                bytes: *bytes,
                blocks: *blocks,
                transfer_us: *transfer_us,
                exposed_us: *exposed_us,
                transport: number(transport)?,
            }),
            None => None,
        };

        Ok(Self {
            choice: attempt.choice,
            attempt: attempt.attempt,
            prefill: number(&attempt.prefill)?,
            decode: number(&attempt.decode)?,
            input_tokens: attempt.input_tokens,
            output_tokens: attempt.output_tokens,
            cached,
            transfer,
            outcome: number(&attempt.outcome)?,
            outcome_node: optional_number(&attempt.outcome_node, number)?,
            predicted_ttft_us: attempt.routing.cost.ttft_us,
            predicted_tpot_us: attempt.routing.cost.tpot_us,
        })
    }

    fn shown(self, text: ToText) -> Result<requests::Attempt> {
        let mut cached = Vec::new();
        for (node, tier, tokens) in self.cached {
            cached.push(CacheHit { node: text(node)?, tier: text(tier)?, tokens });
        }
        let transfer = match self.transfer {
            Some(KvTransfer { bytes, blocks, transfer_us, exposed_us, transport }) => {
                Some(AttemptTransfer { bytes, blocks, transfer_us, exposed_us, transport: text(transport)? })
            }
            None => None,
        };

        let cost = Cost { ttft_us: self.predicted_ttft_us, tpot_us: self.predicted_tpot_us, ..Cost::default() };
        Ok(requests::Attempt {
            choice: self.choice,
            attempt: self.attempt,
            prefill: text(self.prefill)?,
            decode: text(self.decode)?,
            input_tokens: self.input_tokens,
            output_tokens: self.output_tokens,
            cached,
            transfer,
            outcome: text(self.outcome)?,
            outcome_node: self.outcome_node.map(text).transpose()?,
            routing: Placement { cost, ..Placement::default() },
        })
    }
}

fn optional_number(name: &Option<String>, number: ToNumber) -> Result<Option<Name>> {
    name.as_deref().map(number).transpose()
}

/// The KV transfer of an attempt, which ends with its phase.
fn transfer_of(attempt: &requests::Attempt, phases: &[requests::Phase]) -> Option<Transfer> {
    let is_own = |phase: &&requests::Phase| (phase.choice, phase.attempt) == (Some(attempt.choice), Some(attempt.attempt));
    let phase = phases.iter().filter(is_own).find(|phase| phase.name == "kv.transfer")?;
    let (from, to) = (attempt.prefill.clone(), attempt.decode.clone());
    Some(Transfer { from, to, bytes: attempt.transfer.as_ref()?.bytes, at_us: phase.start_us + phase.duration_us })
}
