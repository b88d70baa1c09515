//! Coding agents. Lengths and pauses are fitted to 350 of the Claude Code sessions that kv-cache-tester publishes. The requests for
//! titles and summaries follow `tests/agents/recorded`. How often side requests and sub-agents occur is assumed.

use anyhow::Result;
use clap::{Args, value_parser};

use super::session::Prompt;
use super::{Session, Size, factor};
use crate::kind::Kind;
use crate::lengths::Lengths;
use crate::plan::Plan;

const KINDS: [Kind; 5] = [Kind::Main, Kind::Title, Kind::Side, Kind::Subagent, Kind::Compaction];

const SYSTEM_TOKENS: u32 = 15_000;
const TASK: Lengths = Lengths::LogNormal { median: 5000.0, sigma: 1.0 };
const RESULT: Quantiles = Quantiles(&[(0, 8), (25, 55), (50, 290), (75, 950), (90, 3200), (99, 16_000), (100, 40_000)]);
const OUTPUT: Quantiles = Quantiles(&[(0, 30), (10, 103), (25, 136), (50, 217), (75, 430), (90, 912), (99, 3800), (100, 8000)]);
const PAUSE_S: Quantiles =
    Quantiles(&[(0, 1), (10, 4), (25, 5), (50, 10), (75, 34), (90, 162), (97, 768), (99, 2995), (100, 20_000)]);

const TITLE: Single = Single { kind: Kind::Title, system_tokens: 750, own_tokens: 100, output_tokens: 12 };
const SIDE: Single = Single { kind: Kind::Side, system_tokens: 32_000, own_tokens: 1100, output_tokens: 16 };

const SUBAGENT_SYSTEM_TOKENS: u32 = 8400;
const SUBAGENT_TASK: Lengths = Lengths::Range(600, 3400);
const SUBAGENT_TURNS: Lengths = Lengths::Range(4, 15);
const SUBAGENT_RESULT: Lengths = Lengths::LogNormal { median: 2900.0, sigma: 1.3 };
const SUBAGENT_PAUSE_S: Quantiles = Quantiles(&[(0, 1), (10, 3), (50, 4), (75, 8), (90, 29), (100, 90)]);

const COMPACTION_INSTRUCTION_TOKENS: u32 = 1200;
const SUMMARY: Lengths = Lengths::Range(1000, 4000);
/// The summary and the files that an agent reads again after a compaction.
const RESTORED: Lengths = Lengths::LogNormal { median: 22_000.0, sigma: 0.7 };

#[derive(Args, Debug)]
pub(crate) struct CodingAgents {
    /// Turns of a session's main history: N, N..M or ~MEDIAN:SIGMA
    #[arg(long, default_value = "~47:0.9")]
    turns: Lengths,
    /// Compact a history before its prompt exceeds this. The model's context must be 14,000 tokens longer
    #[arg(long, default_value_t = 200_000, value_name = "TOKENS", value_parser = value_parser!(u32).range(35_000..))]
    compact_at: u32,
    /// Share of the sessions that resume a long history
    #[arg(long, default_value_t = 0.4, value_name = "SHARE", value_parser = share)]
    resumed: f64,
    /// Share of the turns that a side request of 33,100 tokens follows
    #[arg(long, default_value_t = 0.05, value_name = "SHARE", value_parser = share)]
    side_requests: f64,
    /// Share of the turns that start a sub-agent
    #[arg(long, default_value_t = 0.005, value_name = "SHARE", value_parser = share)]
    subagents: f64,
    /// The longest pause, before --pause-scale. The median is 10 s, and the p90 162 s
    #[arg(long, default_value_t = 3600, value_name = "SECONDS")]
    pause_max: u32,
    /// Factor for all pauses
    #[arg(long, default_value_t = 1.0, value_parser = factor)]
    pause_scale: f64,
    #[command(flatten)]
    size: Size,
}

impl CodingAgents {
    pub(super) fn plan(&self) -> Result<Plan> {
        self.size.plan("coding agents", &KINDS, |session| self.write(session))
    }

    fn write(&self, session: &mut Session<'_, '_>) {
        let turns = session.draw(&self.turns);
        TITLE.write(session);
        let free = self.compact_at - SYSTEM_TOKENS;
        let first = if session.draws.unit() < self.resumed { Lengths::Range(free / 2, free) } else { TASK };
        let mut added = session.draw(&first).min(free);
        let mut prompt = system(session, Kind::Main, SYSTEM_TOKENS);
        for turn in 1..=turns {
            if prompt.tokens + u64::from(added) > u64::from(self.compact_at) {
                prompt = compact(session, prompt);
                added = session.draw(&RESTORED).min(free / 2);
            }
            session.add(&mut prompt, added);
            let output = OUTPUT.draw(session) as u32;
            session.ask(Kind::Main, &mut prompt, output);
            if turn == turns || !session.is_open() {
                break;
            }
            self.run_tool(session);
            added = RESULT.draw(session) as u32;
        }
    }

    /// Writes what happens between two turns of the main history.
    fn run_tool(&self, session: &mut Session<'_, '_>) {
        if session.draws.unit() < self.side_requests {
            SIDE.write(session);
        }
        if session.draws.unit() < self.subagents {
            self.run_subagent(session);
        } else {
            self.pause(session, &PAUSE_S);
        }
    }

    fn run_subagent(&self, session: &mut Session<'_, '_>) {
        let mut prompt = system(session, Kind::Subagent, SUBAGENT_SYSTEM_TOKENS);
        let mut added = session.draw(&SUBAGENT_TASK);
        for _ in 0..session.draw(&SUBAGENT_TURNS) {
            session.add(&mut prompt, added);
            if prompt.tokens > u64::from(self.compact_at) {
                break;
            }
            let output = OUTPUT.draw(session) as u32;
            session.ask(Kind::Subagent, &mut prompt, output);
            self.pause(session, &SUBAGENT_PAUSE_S);
            added = session.draw(&SUBAGENT_RESULT);
        }
    }

    fn pause(&self, session: &mut Session<'_, '_>, seconds: &Quantiles) {
        let seconds = seconds.draw(session).min(self.pause_max.into());
        session.pause((seconds * self.pause_scale * 1e3) as u32);
    }
}

/// Asks for a summary of `history`, and returns the start of the next history.
fn compact(session: &mut Session<'_, '_>, mut history: Prompt) -> Prompt {
    session.add(&mut history, COMPACTION_INSTRUCTION_TOKENS);
    let summary = session.draw(&SUMMARY);
    session.ask(Kind::Compaction, &mut history, summary);
    system(session, Kind::Main, SYSTEM_TOKENS)
}

/// The system prompt and tools that all requests of a kind share.
fn system(session: &mut Session<'_, '_>, kind: Kind, tokens: u32) -> Prompt {
    session.system(kind as u32, &Lengths::Range(tokens, tokens))
}

fn share(text: &str) -> Result<f64, &'static str> {
    text.parse().ok().filter(|share| (0.0..=1.0).contains(share)).ok_or("expected a number from 0 to 1")
}

/// A request that no later one continues.
struct Single {
    kind: Kind,
    system_tokens: u32,
    own_tokens: u32,
    output_tokens: u32,
}

impl Single {
    fn write(&self, session: &mut Session<'_, '_>) {
        let mut prompt = system(session, self.kind, self.system_tokens);
        session.add(&mut prompt, self.own_tokens);
        session.ask(self.kind, &mut prompt, self.output_tokens);
    }
}

/// A distribution as percentiles from 0 to 100 and their values, with geometric interpolation between them.
struct Quantiles(&'static [(u8, u32)]);

impl Quantiles {
    fn draw(&self, session: &mut Session<'_, '_>) -> f64 {
        let percent = 100.0 * session.draws.unit();
        let above = self.0.partition_point(|(known, _)| f64::from(*known) < percent);
        let (low_percent, low) = self.0[above - 1];
        let (high_percent, high) = self.0[above];
        let fraction = (percent - f64::from(low_percent)) / f64::from(high_percent - low_percent);
        f64::from(low) * (f64::from(high) / f64::from(low)).powf(fraction)
    }
}
