//! How long the runs of `millload size` are. A short run ends before its queues have grown, so it flatters a layout. The trace is
//! therefore repeated until doubling it no longer changes the result.

use std::collections::HashSet;

use anyhow::Result;
use millload::mix::{QUEUED_NS, open_requests};
use millload::plan::Plan;
use millload::rng::mix;

use super::layouts::{Family, Search, Trial};
use super::pruning::Absent;

/// Doubling a run must change the load for each GPU by less.
pub const CHANGE_MAX: f64 = 0.03;

/// Each family of layouts, with its best layout if it has one.
pub type Found = Vec<(Family, Result<Trial, Absent>)>;

/// A search whose runs were long enough, or as long as allowed.
pub struct Settled {
    pub plan: Plan,
    /// Best first.
    pub found: Found,
    /// The winner over twice the requests. `None` without a winner, or if those would be too many.
    pub doubled: Option<Trial>,
}

/// The lengths that runs may have, in requests.
pub struct Lengths {
    pub min: usize,
    pub max: usize,
}

/// Runs `search_all` on a length at which its winner holds. `again` repeats the search for one layout.
pub fn settle(
    search: &Search<'_>,
    lengths: &Lengths,
    search_all: impl Fn(&Search<'_>) -> Result<Found>,
    again: impl Fn(&Search<'_>, &Trial) -> Result<Option<Trial>>,
) -> Result<Settled> {
    let mut laps = lengths.min.div_ceil(search.plan.requests.len()).max(1);
    loop {
        let (plan, searched) = (repeated(search.plan, laps), laps);
        let mut found = search_all(&Search { plan: &plan, ..*search })?;
        let merit =
            |trial: &Result<Trial, Absent>| trial.as_ref().map_or((0.0, 0.0), |trial| (search.merit(trial), trial.attained()));
        found.sort_by(|(_, a), (_, b)| merit(b).partial_cmp(&merit(a)).unwrap_or(std::cmp::Ordering::Equal));
        let (mut winner, mut doubled) = (found.first().and_then(|(_, trial)| trial.clone().ok()), None);
        // Only the winner is followed to the final length, since a whole search costs many times more.
        while let Some(shorter) = winner.take().filter(|_| 2 * laps * search.plan.requests.len() <= lengths.max) {
            match again(&Search { plan: &repeated(search.plan, 2 * laps), ..*search }, &shorter)? {
                Some(longer) if (longer.load() / shorter.load() - 1.0).abs() < CHANGE_MAX => doubled = Some(longer),
                longer => (winner, laps) = (longer, 2 * laps),
            }
        }
        if laps == searched {
            return Ok(Settled { plan, found, doubled });
        }
    }
}

/// The plan so many times in a row. Each lap has its own tokens and sessions, so it hits nothing that an earlier one cached.
/// A tenant that is a closed loop keeps its users, and only gets more sessions.
fn repeated(plan: &Plan, laps: usize) -> Plan {
    let (units, count) = (plan.units(), plan.requests.len());
    let open = HashSet::<u32>::from_iter(open_requests(plan).iter().map(|request| request.i));
    let open_units = units.iter().filter(|unit| open.contains(&unit[0]));
    let starts_ns = Vec::from_iter(open_units.map(|unit| plan.requests[unit[0] as usize].due_ns));
    let span_ns = starts_ns.last().unwrap_or(&0) - starts_ns.first().unwrap_or(&0);
    let lap_ns = span_ns + span_ns / (starts_ns.len() as u64).saturating_sub(1).max(1);
    let taken: HashSet<u32> = plan.requests.iter().filter_map(|request| request.session).collect();
    let (mut sessions, mut longer) = ((0..).filter(|session| !taken.contains(session)), plan.clone());
    for lap in 1..laps {
        let mut requests = plan.requests.clone();
        for (unit, session) in units.iter().zip(&mut sessions) {
            for &at in unit {
                let request = &mut requests[at as usize];
                request.i += (lap * count) as u32;
                let later_ns = request.due_ns.saturating_add(lap_ns.saturating_mul(lap as u64));
                request.due_ns = if open.contains(&at) { later_ns } else { QUEUED_NS };
                request.session = request.session.map(|_| session);
                request.prompt.iter_mut().for_each(|piece| piece.key ^= mix(lap as u64));
            }
        }
        longer.requests.append(&mut requests);
    }
    longer.header.requests = longer.requests.len();
    longer
}
