//! `millctl model switch`: chooses which of the loaded weights serve a model.

use anyhow::Result;
use clap::Args;
use millrace_admin::Request;
use millrace_admin::models::Switched;

use crate::output::Change;
use crate::table::{Page, joined};

#[derive(Args, Debug)]
pub struct SwitchArgs {
    /// A node that has the weights, or the first digits of their fingerprint
    #[arg(value_name = "NODE|FINGERPRINT")]
    to: String,
    /// The model, if several have these weights
    #[arg(long)]
    model: Option<String>,
    #[command(flatten)]
    change: Change,
}

pub async fn run(args: SwitchArgs) -> Result<()> {
    let plan = format!("switch to the weights of {}", args.to);
    args.change.apply(&plan, Request::SwitchWeights { model: args.model, to: args.to }, page).await
}

fn page(Switched { model, fingerprint, previous, nodes }: &Switched) -> Page {
    let page = Page::new()
        .line(format_args!("{model} serves the weights {fingerprint}, on {}", joined(nodes)))
        .with_names("model", [model]);
    match previous.as_ref().filter(|previous| *previous != fingerprint) {
        Some(previous) => page.line(format_args!("to go back: millctl model switch {previous}")),
        None => page,
    }
}
