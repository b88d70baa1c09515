//! `millctl model switch`: chooses which of the loaded weights serve a model.

use anyhow::Result;
use clap::Args;
use serde_json::{Value, json};

use crate::output::Change;
use crate::table::{Page, text};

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
    let query = json!({"q": "switch_weights", "to": args.to, "model": args.model});
    args.change.apply(&format!("switch to the weights of {}", args.to), query, page).await
}

fn page(answer: &Value) -> Page {
    let [model, fingerprint, nodes] = ["model", "fingerprint", "nodes"].map(|field| text(&answer[field]));
    let page =
        Page::new().named("model", "model", [answer]).line(format_args!("{model} serves the weights {fingerprint}, on {nodes}"));
    match answer["previous"].as_str().filter(|previous| *previous != fingerprint) {
        Some(previous) => page.line(format_args!("to go back: millctl model switch {previous}")),
        None => page,
    }
}
