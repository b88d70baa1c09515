//! Questions about documents. A prompt is a document and one question, so a long prefix returns although no conversation does.

use anyhow::{Result, ensure};
use clap::{Args, value_parser};

use super::{Session, Size};
use crate::kind::Kind;
use crate::lengths::Lengths;
use crate::plan::Plan;
use crate::rng::Zipf;

#[derive(Args, Debug)]
pub(crate) struct Documents {
    /// Number of documents
    #[arg(long, default_value_t = 40, value_parser = value_parser!(u32).range(1..=1_000_000))]
    documents: u32,
    /// Tokens of a document: N, N..M or ~MEDIAN:SIGMA
    #[arg(long, default_value = "30720")]
    document: Lengths,
    /// Choose document n with a chance proportional to n^-ZIPF [default: all documents in turn]
    #[arg(long)]
    zipf: Option<f64>,
    /// Questions of a reader's session
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..))]
    questions: u32,
    /// Tokens of a question
    #[arg(long, default_value = "~40:0.5")]
    prompt: Lengths,
    /// Output tokens
    #[arg(long, default_value = "~100:0.6")]
    output: Lengths,
    /// Milliseconds between a response and the reader's next question
    #[arg(long, default_value = "1")]
    think_ms: Lengths,
    #[command(flatten)]
    size: Size,
}

impl Documents {
    pub(super) fn plan(&self) -> Result<Plan> {
        ensure!(self.zipf.is_none_or(|exponent| exponent.is_finite() && exponent >= 0.0), "--zipf must be a number, 0 or more");
        let zipf = self.zipf.map(|exponent| Zipf::new(self.documents, exponent));
        let name = format!("questions about {} documents", self.documents);
        self.size.plan(&name, &[Kind::Document], |session| self.write(session, zipf.as_ref()))
    }

    fn write(&self, session: &mut Session<'_, '_>, zipf: Option<&Zipf>) {
        let first = u64::from(session.number) * u64::from(self.questions);
        for number in first..first + u64::from(self.questions) {
            let document = match zipf {
                Some(zipf) => zipf.draw(&mut session.draws),
                None => (number % u64::from(self.documents)) as u32,
            };
            let mut prompt = session.system(document, &self.document);
            let question = session.draw(&self.prompt);
            session.add(&mut prompt, question);
            let output = session.draw(&self.output);
            session.ask(Kind::Document, &mut prompt, output);
            let think_ms = session.draw(&self.think_ms);
            session.pause(think_ms);
            if !session.is_open() {
                break;
            }
        }
    }
}
