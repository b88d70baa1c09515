//! `millctl lora`: lists, adds and removes a cluster's adapters.

use std::path::Path;

use anyhow::Result;
use clap::Subcommand;
use serde_json::{Value, json};

use super::output::{Ask, Change};
use super::table::{Column, Page, cell, column, list, text};

#[derive(Subcommand, Debug)]
pub enum Lora {
    /// List the adapters, and the nodes that have each in memory
    #[command(after_help = "Example:\n  millctl lora list --tenant acme")]
    List {
        /// Only those that this tenant can use
        #[arg(long)]
        tenant: Option<String>,
        #[command(flatten)]
        ask: Ask,
    },
    /// Add an adapter; nodes load it when a request needs it
    #[command(after_help = "Example:\n  millctl lora add sql /models/sql-lora --tenant acme")]
    Add {
        /// The name that requests give as `model`
        name: String,
        /// A PEFT directory that coordinators and nodes can read, or a Hugging Face id
        path: String,
        /// Only this tenant may use it
        #[arg(long)]
        tenant: Option<String>,
        /// Its base model, if the cluster serves several
        #[arg(long)]
        model: Option<String>,
        /// Replace another adapter of this name; running requests keep the old one
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Remove an adapter; running requests finish with it
    #[command(after_help = "Example:\n  millctl lora remove sql --tenant acme")]
    Remove {
        /// The adapter's name
        name: String,
        /// The tenant that it was added for
        #[arg(long)]
        tenant: Option<String>,
        #[command(flatten)]
        change: Change,
    },
}

pub async fn run(command: Lora) -> Result<()> {
    match command {
        Lora::List { tenant, ask } => ask.show(json!({"q": "lora", "op": "list", "tenant": tenant}), listed).await,
        Lora::Add { name, path, tenant, model, replace, change } => {
            let query = json!({"q": "lora", "op": "add", "name": name, "path": absolute(&path), "tenant": tenant, "model": model,
                "replace": replace});
            change.apply(&format!("add the adapter {name}"), query, |answer| changed(answer, "added")).await
        }
        Lora::Remove { name, tenant, change } => {
            let query = json!({"q": "lora", "op": "remove", "name": name, "tenant": tenant});
            change.apply(&format!("remove the adapter {name}"), query, |answer| changed(answer, "removed")).await
        }
    }
}

/// A path that exists here, for a process with another working directory. Anything else stays as it is.
pub fn absolute(path: &str) -> String {
    let found = std::path::absolute(path).ok().filter(|_| Path::new(path).exists());
    found.map_or_else(|| path.into(), |path| path.display().to_string())
}

const COLUMNS: &[Column] = &[
    column("NAME", "name"),
    column("MODEL", "model"),
    column("TENANT", "tenant").by(|tenant| cell(tenant.as_str().unwrap_or("(all)"))),
    column("FROM", "origin"),
    column("DIGEST", "digest").by(|digest| cell(format!("{:.12}", text(digest)))),
    column("LOADED ON", "loaded_on"),
    column("MISSING ON", "missing_on"),
    column("SOURCE", "source"),
];

fn listed(answer: &Value) -> Page {
    let page = Page::new().objects("adapter", "name", COLUMNS, &answer["adapters"]);
    list(&answer["adapters"]).iter().fold(page, with_warning)
}

fn with_warning(page: Page, adapter: &Value) -> Page {
    match adapter["warning"].as_str() {
        Some(warning) => page.line(format_args!("warning: {warning}")),
        None => page,
    }
}

fn changed(answer: &Value, how: &str) -> Page {
    let whom = answer["tenant"].as_str().map_or("all tenants".into(), |tenant| format!("tenant {tenant}"));
    let page = Page::new().named("adapter", "name", [answer]);
    with_warning(page.line(format_args!("adapter {} is {how} for {whom}", text(&answer["name"]))), answer)
}
