//! Workloads at the size of real traffic: rollouts, coding agents and questions about documents. Their plans have [kinds](crate::kind).
//!
//! Each session draws from its own address, so a plan with more sessions or other users begins with the same sessions.

mod coding;
mod documents;
mod rollouts;
mod session;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand, value_parser};

use self::session::Session;
use crate::arrivals::Arrivals;
use crate::kind::{self, Kind};
use crate::plan::{Class, Plan, REQUESTS_MAX};
use crate::workload::{Common, Maker};

/// The most pieces of all prompts of a plan, which take 2 GiB.
const PIECES_MAX: usize = 1 << 27;

#[derive(Subcommand, Debug)]
pub(crate) enum Generated {
    /// Agents of reinforcement learning at real size: they start together, never pause, and grow until their context is full
    Rollouts(rollouts::Rollouts),
    /// Coding agents at real size, with pauses, titles, side requests, cache marks, sub-agents and compaction
    #[command(mut_arg("users", |users| users.default_value("16")))]
    CodingAgents(coding::CodingAgents),
    /// Readers who ask single questions about long documents, without a history or a session id
    #[command(mut_arg("users", |users| users.default_value("1")))]
    Documents(documents::Documents),
}

impl Generated {
    pub fn plan(&self) -> Result<Plan> {
        match self {
            Self::Rollouts(rollouts) => rollouts.plan(),
            Self::CodingAgents(agents) => agents.plan(),
            Self::Documents(documents) => documents.plan(),
        }
    }
}

#[derive(Args, Debug)]
#[command(mut_arg("arrivals", |arrivals| arrivals.default_value("closed")))]
#[command(mut_arg("users", |users| users.default_value("0").help("Users of a closed loop; 0 starts all sessions at once")))]
#[command(mut_arg("rate", |rate| rate.requires("arrivals")))]
#[command(mut_arg("requests", |requests| requests.help("Number of requests, in place of --sessions")))]
struct Size {
    /// Number of sessions
    #[arg(long, default_value_t = 64, conflicts_with = "requests", value_parser = value_parser!(u32).range(1..))]
    sessions: u32,
    /// Factor for all lengths but --prompt-max and --output-max, such as 0.1 for a small server
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    scale: f64,
    /// Factor for the lengths of outputs [default: --scale]
    #[arg(long, value_parser = factor)]
    output_scale: Option<f64>,
    #[command(flatten)]
    common: Common,
}

fn factor(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|factor| (0.001..=100.0).contains(factor)).ok_or("expected a number from 0.001 to 100")
}

impl Size {
    /// A plan of sessions that `script` writes, with requests of these kinds.
    fn plan(&self, name: &str, kinds: &[Kind], script: impl Fn(&mut Session<'_, '_>)) -> Result<Plan> {
        let common = &self.common;
        let mut maker = Maker::new(common, self.describe(name))?;
        maker.header.millload_plan = kind::VERSION;
        maker.header.classes = with_kinds(&maker.header.classes, kinds);
        ensure!(u16::try_from(maker.header.classes.len()).is_ok(), "--class: too many classes");
        let mut requests = Vec::new();
        let mut sessions = 0;
        let mut pieces = 0;
        while common.requests.map_or(sessions < self.sessions, |count| requests.len() < count) {
            let mut session = Session::new(&mut maker, self, kinds, sessions);
            script(&mut session);
            for request in session.finish()? {
                pieces += request.prompt.len();
                requests.push((sessions as usize, request));
            }
            requests.truncate(common.requests.unwrap_or(usize::MAX));
            ensure!(pieces <= PIECES_MAX && requests.len() <= REQUESTS_MAX, "a plan holds only {sessions} such sessions");
            sessions += 1;
        }
        let arrivals = match maker.arrivals(None)? {
            Arrivals::Closed { .. } if common.users == 0 => Arrivals::Closed { users: sessions },
            arrivals => arrivals,
        };
        maker.finish(&arrivals, sessions as usize, requests)
    }

    fn describe(&self, name: &str) -> String {
        let mut text = name.to_owned();
        if self.scale != 1.0 {
            text += &format!(", lengths scaled by {}", crate::describe::factor(self.scale));
        }
        if let Some(scale) = self.output_scale {
            text += &format!(", outputs scaled by {}", crate::describe::factor(scale));
        }
        text
    }
}

fn with_kinds(classes: &[Class], kinds: &[Kind]) -> Vec<Class> {
    let mut all = Vec::new();
    for class in classes {
        all.extend(kinds.iter().map(|kind| Class { name: format!("{}/{}", class.name, kind.name()), slo: class.slo }));
    }
    all
}
