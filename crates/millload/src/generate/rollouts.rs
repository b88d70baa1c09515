//! Rollouts with the means of DualPath's traces (arXiv 2602.21548): a prompt grows by 429 tokens a turn, and an answer has 176.
//! The distributions around those means are assumed.

use anyhow::Result;
use clap::{Args, value_parser};

use super::{Session, Size};
use crate::kind::Kind;
use crate::lengths::Lengths;
use crate::plan::Plan;

#[derive(Args, Debug)]
pub(crate) struct Rollouts {
    /// A rollout ends when its history reaches a random length between three quarters of this and all of it
    #[arg(long, default_value_t = 64_000, value_name = "TOKENS", value_parser = value_parser!(u32).range(1..))]
    context: u32,
    /// Tokens of the system prompt that all share: N, N..M or ~MEDIAN:SIGMA
    #[arg(long, default_value = "2048")]
    system: Lengths,
    /// Tokens of a rollout's task
    #[arg(long, default_value = "~3200:0.4")]
    task: Lengths,
    /// Tokens of a tool's result
    #[arg(long, default_value = "~184:0.8")]
    prompt: Lengths,
    /// Output tokens
    #[arg(long, default_value = "~128:0.8")]
    output: Lengths,
    #[command(flatten)]
    size: Size,
}

impl Rollouts {
    pub(super) fn plan(&self) -> Result<Plan> {
        self.size.plan("rollouts", &[Kind::Plain], |session| self.write(session))
    }

    fn write(&self, session: &mut Session<'_, '_>) {
        let end = session.draw(&Lengths::Range(self.context - self.context / 4, self.context));
        let mut prompt = session.system(0, &self.system);
        let task = session.draw(&self.task);
        session.add(&mut prompt, task);
        while session.is_open() {
            let output = session.draw(&self.output);
            session.ask(Kind::Plain, &mut prompt, output);
            let result = session.draw(&self.prompt);
            session.add(&mut prompt, result);
            if prompt.tokens > u64::from(end) {
                break;
            }
        }
    }
}
