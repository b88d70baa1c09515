//! What became of a run's sessions, and how fast it served their turns. Attainment alone rewards a server that ends sessions early,
//! and a mean rate includes the end of a closed loop, when most users are idle.

use serde::Serialize;

use crate::cache::reuse_in_order;
use crate::kind::is_first_turn;
use crate::plan::{Plan, Planned};
use crate::record::{Outcome, Record};
use crate::report::text::ms;
use crate::summary::About;

/// The figures under `sessions` in `result.json`. A session counts if its first turn does, so the warm-up is left out.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Sessions {
    /// Sessions whose first turn was sent.
    pub offered: usize,
    /// Offered sessions whose first turn was served.
    pub begun: usize,
    /// Offered sessions whose first turn failed after all its retries.
    pub never_begun: usize,
    /// Begun sessions whose every turn was served.
    pub finished: usize,
    /// Begun sessions that a failed turn ended. Those that neither finished nor failed were running when the run was stopped.
    pub failed: usize,
    /// The TTFT of the begun sessions' first turns, with all retries.
    pub first_turn_ttft_ms: Option<Waits>,
    /// The rates under full load. `None` if that time is empty, as when all sessions arrive at once.
    pub steady: Option<Steady>,
    /// The prompt tokens of served turns that were not cached. `None` if the server does not report cached tokens.
    pub computed_tokens: Option<u64>,
    /// The prompt tokens that one unbounded cache computes for the same turns.
    pub unbounded_computed_tokens: u64,
    /// The output tokens a second, after the first token, that 90 % of the served turns reach: 1 / the p90 of TPOT.
    pub user_tokens_per_s_p90: Option<f64>,
}

/// Percentiles by nearest rank. Unlike those of requests, they are given for any number of values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Waits {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The longest.
    pub max: f64,
}

/// The turns that were served from the warm-up's end until the load fell. The load of a closed loop falls when a user finds no
/// further session, and that of an open one when its last session has arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Steady {
    /// The length of that time.
    pub seconds: f64,
    /// Served turns that ended in it.
    pub turns: usize,
    /// Their rate.
    pub turns_per_s: f64,
    /// The rate of their prompt tokens, cached or not.
    pub prompt_tokens_per_s: f64,
    /// The rate of their output tokens.
    pub output_tokens_per_s: f64,
}

/// A session, or a request outside any, that the run has started.
struct Unit<'a> {
    is_session: bool,
    first: &'a Record,
    /// The record of its last planned turn, unless the run was stopped before that ended. A turn after a failed one has a record too.
    last: Option<&'a Record>,
}

impl Sessions {
    /// `None` for a plan without sessions. `plan` must be the one that was run.
    #[must_use]
    pub fn new(about: &About, plan: &Plan, records: &[Record]) -> Option<Self> {
        Self::until(about, plan, records, None)
    }

    /// The same for a run that is known to have had its full load until `end_ns`.
    #[must_use]
    pub fn until(about: &About, plan: &Plan, records: &[Record], end_ns: Option<u64>) -> Option<Self> {
        if plan.requests.iter().all(|request| request.session.is_none()) {
            return None;
        }
        let units = started_units(plan, records);
        let offered: Vec<&Unit<'_>> = units.iter().filter(|unit| unit.is_session && about.counts(unit.first)).collect();
        let begun: Vec<&Unit<'_>> = offered.iter().copied().filter(|unit| unit.first.ok()).collect();
        let is_turn = |record: &Record| plan.requests.get(record.i as usize).is_some_and(|request| request.session.is_some());
        let served: Vec<&Record> = records.iter().filter(|record| record.ok() && is_turn(record)).collect();
        let counted: Vec<&Record> = served.iter().copied().filter(|record| about.counts(record)).collect();
        let computed = |record: &&Record| Some(u64::from(record.prompt_tokens.saturating_sub(record.cached_tokens?)));
        let tpots = Waits::of(counted.iter().filter_map(|record| record.tpot_ms()).collect());
        let end_ns = end_ns.or_else(|| full_load_end_ns(about, plan, &units));
        Some(Self {
            offered: offered.len(),
            begun: begun.len(),
            never_begun: offered.len() - begun.len(),
            finished: begun.iter().filter(|unit| unit.last.is_some_and(Record::ok)).count(),
            failed: begun.iter().filter(|unit| unit.last.is_some_and(|last| !last.ok())).count(),
            first_turn_ttft_ms: Waits::of(begun.iter().filter_map(|unit| unit.first.ttft_ms()).collect()),
            steady: end_ns.and_then(|end_ns| Steady::of(&served, about.warm_up_s, end_ns)),
            computed_tokens: counted.iter().map(computed).sum(),
            unbounded_computed_tokens: unbounded_computed_tokens(plan, records, &counted),
            user_tokens_per_s_p90: tpots.map(|tpots| 1e3 / tpots.p90).filter(|rate| rate.is_finite()),
        })
    }

    /// The computed tokens as a multiple of an unbounded cache's.
    #[must_use]
    pub fn computed_ratio(&self) -> Option<f64> {
        Some(self.computed_tokens? as f64 / self.unbounded_computed_tokens as f64).filter(|ratio| ratio.is_finite())
    }

    /// The name and the value of each figure that the run has.
    fn rows(&self) -> Vec<(&'static str, String)> {
        let Self { offered, begun, never_begun, finished, failed, .. } = self;
        let counts = format!("{offered} offered, {never_begun} never begun; {begun} begun, {finished} finished, {failed} failed");
        let mut rows = vec![("sessions", counts)];
        if let Some(Waits { p50, p90, max }) = self.first_turn_ttft_ms {
            rows.push(("first turn TTFT", format!("p50 {} ms, p90 {} ms, max {} ms", ms(p50), ms(p90), ms(max))));
        }
        if let Some(Steady { seconds, turns_per_s, output_tokens_per_s, .. }) = self.steady {
            rows.push((
                "steady state",
                format!("{turns_per_s:.2} turns/s, {output_tokens_per_s:.1} tokens/s out, over {seconds:.1} s"),
            ));
        }
        if let (Some(tokens), Some(ratio)) = (self.computed_tokens, self.computed_ratio()) {
            let unbounded = self.unbounded_computed_tokens;
            rows.push(("prompt tokens computed", format!("{tokens}, {ratio:.2} times the {unbounded} of an unbounded cache")));
        }
        if let Some(rate) = self.user_tokens_per_s_p90 {
            rows.push(("tokens/s per user", format!("{rate:.1} or more in 90 % of the turns")));
        }
        rows
    }

    /// The figures for the terminal.
    #[must_use]
    pub fn text(&self) -> String {
        self.rows().into_iter().map(|(name, value)| format!("{name:<22} {value}\n")).collect()
    }

    /// The figures as a card of a page.
    #[must_use]
    pub fn html(&self) -> String {
        let rows: Vec<Vec<String>> = self.rows().into_iter().map(|(name, value)| vec![name.to_owned(), value]).collect();
        let mut out = String::new();
        crate::report::html::table(&mut out, "Sessions", &["figure", "value"], &rows);
        out
    }
}

impl Waits {
    fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let max = *values.last()?;
        let at = |percent: usize| values[(values.len() * percent).div_ceil(100) - 1];
        Some(Self { p50: at(50), p90: at(90), max })
    }
}

impl Steady {
    fn of(served: &[&Record], begin_s: f64, end_ns: u64) -> Option<Self> {
        let seconds = end_ns as f64 / 1e9 - begin_s;
        let is_within = |record: &&Record| record.end_ns as f64 / 1e9 >= begin_s && record.end_ns <= end_ns;
        let turns: Vec<&Record> = served.iter().copied().filter(is_within).collect();
        let rate = |count: fn(&Record) -> u32| turns.iter().map(|record| f64::from(count(record))).sum::<f64>() / seconds;
        (seconds > 0.0).then(|| Self {
            seconds,
            turns: turns.len(),
            turns_per_s: rate(|_| 1),
            prompt_tokens_per_s: rate(|record| record.prompt_tokens),
            output_tokens_per_s: rate(|record| record.output_tokens),
        })
    }
}

fn started_units<'a>(plan: &Plan, records: &'a [Record]) -> Vec<Unit<'a>> {
    let mut ended = vec![None; plan.requests.len()];
    for record in records.iter().filter(|record| record.outcome != Outcome::Unfinished) {
        if let Some(place) = ended.get_mut(record.i as usize) {
            *place = Some(record);
        }
    }
    let unit = |turns: &Vec<u32>| {
        let first = *turns.iter().find(|i| is_first_turn(plan, &plan.requests[**i as usize])).unwrap_or(&turns[0]) as usize;
        let last = turns[turns.len() - 1] as usize;
        Some(Unit { is_session: plan.requests[first].session.is_some(), first: ended[first]?, last: ended[last] })
    };
    plan.units().iter().filter_map(unit).collect()
}

/// When the load falls; see [`Steady`]. A run that was stopped before then had its full load until the last session arrived.
fn full_load_end_ns(about: &About, plan: &Plan, units: &[Unit<'_>]) -> Option<u64> {
    let last_arrival_ns = units.iter().map(|unit| unit.first.due_ns).max();
    let Some(users) = about.users else { return last_arrival_ns };
    let (index, parts) = about.part;
    let own_users = users.saturating_sub(index).div_ceil(parts.max(1));
    // Each of so many units starts when an earlier one ends. The next to end leaves its user idle.
    let waiting = plan.part(index, parts).len().saturating_sub(own_users as usize);
    let mut ends_ns: Vec<u64> = units.iter().filter_map(|unit| Some(unit.last?.end_ns)).collect();
    ends_ns.sort_unstable();
    ends_ns.get(waiting).copied().or(last_arrival_ns)
}

/// The cache sees every served request, also those of the warm-up, in the order of their first tokens.
fn unbounded_computed_tokens(plan: &Plan, records: &[Record], counted: &[&Record]) -> u64 {
    let mut served: Vec<&Record> = records.iter().filter(|record| record.ok()).collect();
    served.sort_by_key(|record| (record.first_ns, record.i));
    let order: Vec<&Planned> = served.iter().filter_map(|record| plan.requests.get(record.i as usize)).collect();
    let cached = reuse_in_order(plan, &order, None).cached_tokens;
    let computed = |i: usize| plan.requests[i].prompt_tokens() - u64::from(cached[i]);
    counted.iter().map(|record| computed(record.i as usize)).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::{header, planned};
    use crate::plan::{Answers, Header};

    const SECOND_NS: u64 = 1_000_000_000;

    /// Two users and five sessions. A first turn has 33 tokens, of which all sessions share 16, and a second turn has 16 more.
    /// The third session is refused, and the fourth fails in its second turn.
    fn closed_loop() -> (About, Plan, Vec<Record>) {
        let refused = Outcome::Status(429);
        // Due, first token and end in seconds; cached tokens.
        let turns = [
            (0, 1, 2, 0, Outcome::Ok),
            (2, 3, 4, 32, Outcome::Ok),
            (0, 2, 3, 16, Outcome::Ok),
            (3, 4, 8, 0, Outcome::Ok),
            (4, 0, 5, 0, refused.clone()),
            (5, 0, 5, 0, Outcome::NotAsked),
            (5, 8, 9, 16, Outcome::Ok),
            (9, 0, 10, 0, refused),
            (8, 17, 18, 0, Outcome::Ok),
            (18, 19, 20, 32, Outcome::Ok),
        ];
        let mut requests = Vec::new();
        let mut records = Vec::new();
        for (i, (due_s, first_s, end_s, cached, outcome)) in (0..).zip(turns) {
            let prompt = [(1, 16), (u64::from(10 + i / 2), 17 + 16 * (i % 2))];
            requests.push(Planned { session: Some(i / 2), turn: i % 2, ..planned(i, 0, &prompt, 11) });
            records.push(Record {
                i,
                due_ns: due_s * SECOND_NS,
                first_ns: first_s * SECOND_NS,
                last_ns: end_s * SECOND_NS,
                end_ns: end_s * SECOND_NS,
                outcome,
                prompt_tokens: 33 + 16 * (i % 2),
                output_tokens: 11,
                cached_tokens: Some(cached),
                ..Record::default()
            });
        }
        let plan = Plan::new(Header { users: Some(2), answers: Answers::Planned, ..header() }, requests).unwrap();
        (About { users: Some(2), part: (0, 1), ..About::default() }, plan, records)
    }

    #[test]
    fn every_figure_of_a_closed_loop() {
        let (about, plan, records) = closed_loop();
        let sessions = Sessions::new(&about, &plan, &records).unwrap();
        let expected = "\
            sessions               5 offered, 1 never begun; 4 begun, 3 finished, 1 failed\n\
            first turn TTFT        p50 2000 ms, p90 9000 ms, max 9000 ms\n\
            steady state           0.50 turns/s, 5.5 tokens/s out, over 10.0 s\n\
            prompt tokens computed 183, 1.36 times the 135 of an unbounded cache\n\
            tokens/s per user      2.5 or more in 90 % of the turns\n";
        assert_eq!(sessions.text(), expected);
    }

    #[test]
    fn the_warm_up_fills_the_cache_and_does_not_count() {
        let (about, plan, records) = closed_loop();
        let sessions = Sessions::new(&About { warm_up_s: 2.5, ..about }, &plan, &records).unwrap();
        assert_eq!((sessions.offered, sessions.begun, sessions.finished), (3, 2, 1));
        assert_eq!((sessions.computed_tokens, sessions.unbounded_computed_tokens), (Some(116), 4 * 17));
        assert_eq!(sessions.steady.map(|steady| (steady.turns, steady.seconds)), Some((4, 7.5)));
    }

    #[test]
    fn a_refused_turn_leaves_nothing_in_the_unbounded_cache() {
        let (about, plan, mut records) = closed_loop();
        for record in &mut records[..8] {
            record.outcome = Outcome::Status(429);
        }
        assert_eq!(Sessions::new(&about, &plan, &records).unwrap().unbounded_computed_tokens, 33 + 17);
    }

    #[test]
    fn an_open_loop_is_steady_until_its_last_session_arrives() {
        let (about, plan, records) = closed_loop();
        let about = About { users: None, ..about };
        let steady = Sessions::new(&about, &plan, &records).unwrap().steady.unwrap();
        assert_eq!((steady.turns, steady.seconds), (4, 8.0));
        assert_eq!(Sessions::new(&about, &plan, &records[..4]).unwrap().steady, None, "both arrive at once");
    }

    #[test]
    fn a_session_of_a_stopped_run_has_neither_finished_nor_failed() {
        let (about, plan, mut records) = closed_loop();
        records[7].outcome = Outcome::Unfinished;
        records[0].cached_tokens = None;
        let sessions = Sessions::new(&about, &plan, &records[..9]).unwrap();
        assert_eq!((sessions.begun, sessions.finished, sessions.failed), (4, 2, 0));
        assert_eq!((sessions.computed_tokens, sessions.computed_ratio()), (None, None));
        assert_eq!(Sessions::new(&about, &plan, &[]).unwrap().text().lines().count(), 1);
    }

    #[test]
    fn a_plan_without_sessions_has_no_such_figures() {
        let (about, plan, records) = crate::summary::tests::known(3);
        assert_eq!(Sessions::new(&about, &plan, &records), None);
    }
}
