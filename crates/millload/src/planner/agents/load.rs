//! The sessions of a trace, and plans that serve as many of them as a run needs.

use anyhow::{Result, ensure};
use millload::plan::{Header, Plan, Planned};
use millload::rng::mix;

/// The most requests of one run, and the most pieces of their prompts. They bound the memory of its plan to a few GiB.
const RUN_REQUESTS_MAX: usize = 1_000_000;
const RUN_PIECES_MAX: usize = 1 << 28;
/// The multiples of the golden ratio spread evenly over the unit interval, however many are taken.
const GOLDEN_RATIO: f64 = 0.618_033_988_749_895;

pub struct Load<'a> {
    pub trace: &'a Plan,
    /// The turns of each. Any stretch of them has about the trace's mix of small and large sessions.
    pub sessions: Vec<Vec<&'a Planned>>,
    /// What was left out of the trace.
    pub warnings: Vec<String>,
}

/// Tokens of a turn's prompt and answer.
pub fn tokens(turn: &Planned) -> u64 {
    turn.prompt_tokens() + u64::from(turn.out)
}

impl<'a> Load<'a> {
    /// A session ends before its first turn of over `context_tokens`, which no cluster could serve.
    pub fn new(trace: &'a Plan, context_tokens: u64) -> Result<Self> {
        ensure!(
            trace.requests.iter().any(|request| request.session.is_some() && request.turn > 0),
            "sizing by sessions needs sessions of several turns, and this workload has none. Give rows a `session` field, make a plan \
            with `millload plan coding-agents`, or size for a request rate"
        );
        let mut sessions = Vec::new();
        let mut lone_requests = 0;
        let mut cut_sessions = 0;
        for unit in trace.units() {
            let turns = unit.iter().map(|i| &trace.requests[*i as usize]);
            if trace.requests[unit[0] as usize].session.is_none() {
                lone_requests += 1;
                continue;
            }
            let fitting: Vec<&Planned> = turns.take_while(|turn| tokens(turn) <= context_tokens).collect();
            cut_sessions += usize::from(fitting.len() < unit.len());
            if !fitting.is_empty() {
                sessions.push(fitting);
            }
        }
        ensure!(!sessions.is_empty(), "every session begins with more than the model's context of {context_tokens} tokens");
        let mut warnings = Vec::new();
        if lone_requests > 0 {
            warnings.push(format!("requests outside any session are left out: {lone_requests}"));
        }
        if cut_sessions > 0 {
            warnings.push(format!("sessions that are cut at the model's context of {context_tokens} tokens: {cut_sessions}"));
        }
        Ok(Self { trace, sessions: interleaved(sessions), warnings })
    }

    pub fn turns(&self) -> usize {
        self.sessions.iter().map(Vec::len).sum()
    }

    pub fn longest_tokens(&self) -> u64 {
        self.sessions.iter().flatten().map(|turn| tokens(turn)).max().unwrap_or(0)
    }

    /// The most requests that a run can have.
    pub fn run_requests_max(&self) -> usize {
        let pieces: usize = self.sessions.iter().flatten().map(|turn| turn.prompt.len()).sum();
        RUN_REQUESTS_MAX.min(RUN_PIECES_MAX / pieces.div_ceil(self.turns()))
    }

    /// The turns of the first `sessions` sessions of a run.
    pub fn turns_of(&self, sessions: usize) -> usize {
        let rest = &self.sessions[..sessions % self.sessions.len()];
        sessions / self.sessions.len() * self.turns() + rest.iter().map(Vec::len).sum::<usize>()
    }

    /// A closed loop of `users` over so many sessions. The trace repeats, and each lap has its own tokens.
    pub fn plan(&self, users: u32, sessions: usize) -> Result<Plan> {
        let count = self.turns_of(sessions);
        let most = self.run_requests_max();
        ensure!(
            count <= most,
            "a run of {users} agents needs {count} requests, over the limit of {most}; size a part of the cluster"
        );
        let mut requests = Vec::with_capacity(count);
        for (session, turns) in self.sessions.iter().cycle().take(sessions).enumerate() {
            let lap = session / self.sessions.len();
            for &turn in turns {
                let mut request = Planned { i: requests.len() as u32, due_ns: 0, session: Some(session as u32), ..turn.clone() };
                for piece in &mut request.prompt {
                    piece.key ^= mix(lap as u64);
                }
                requests.push(request);
            }
        }
        let header = Header { users: Some(users), requests: requests.len(), ..self.trace.header.clone() };
        Ok(Plan { header, requests, digest: self.trace.digest.clone() })
    }
}

fn interleaved(mut sessions: Vec<Vec<&Planned>>) -> Vec<Vec<&Planned>> {
    sessions.sort_by_cached_key(|turns| turns.iter().map(|turn| tokens(turn)).sum::<u64>());
    let quantile = |place: usize| (0.5 + place as f64 * GOLDEN_RATIO).fract();
    let mut places: Vec<usize> = (0..sessions.len()).collect();
    places.sort_by(|a, b| quantile(*a).total_cmp(&quantile(*b)));
    let mut ordered = vec![Vec::new(); sessions.len()];
    for (place, turns) in places.into_iter().zip(sessions) {
        ordered[place] = turns;
    }
    ordered
}
