//! `millctl lora`: lists, adds and removes a cluster's adapters.

use std::path::Path;

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::adapters::{Adapter, AdapterList, AdapterRemoved, AdapterRequest, NewAdapter};

use super::output::{Ask, Change};
use super::table::{Field, Page, cell, joined, optional, variant};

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
        Lora::List { tenant, ask } => ask.show(Request::Lora(AdapterRequest::List { tenant }), listed).await,
        Lora::Add { name, path, tenant, model, replace, change } => {
            let plan = format!("add the adapter {name}");
            let new = NewAdapter { name, path: absolute(&path), tenant, model, replace };
            change.apply(&plan, Request::Lora(AdapterRequest::Add(new)), added).await
        }
        Lora::Remove { name, tenant, change } => {
            let plan = format!("remove the adapter {name}");
            change.apply(&plan, Request::Lora(AdapterRequest::Remove { name, tenant }), removed).await
        }
    }
}

/// A path that exists here, for a process with another working directory. Anything else stays as it is.
pub fn absolute(path: &str) -> String {
    let found = std::path::absolute(path).ok().filter(|_| Path::new(path).exists());
    found.map_or_else(|| path.into(), |path| path.display().to_string())
}

const FIELDS: &[Field<Adapter>] = &[
    Field::new("NAME", |adapter| cell(&adapter.name)),
    Field::new("MODEL", |adapter| cell(&adapter.model)),
    Field::new("TENANT", |adapter| cell(adapter.tenant.as_deref().unwrap_or("(all)"))),
    Field::new("FROM", |adapter| cell(variant(&adapter.origin))),
    Field::new("DIGEST", |adapter| cell(format_args!("{:.12}", adapter.digest))),
    Field::new("LOADED ON", |adapter| optional(adapter.loaded_on.as_deref().map(joined))),
    Field::new("MISSING ON", |adapter| optional(adapter.missing_on.as_deref().map(joined))),
    Field::new("SOURCE", |adapter| cell(&adapter.source)),
];

fn listed(AdapterList { adapters }: &AdapterList) -> Page {
    let page = Page::new().rows(FIELDS, adapters).with_names("adapter", adapters.iter().map(|adapter| &adapter.name));
    adapters.iter().fold(page, with_warning)
}

fn with_warning(page: Page, adapter: &Adapter) -> Page {
    match &adapter.warning {
        Some(warning) => page.line(format_args!("warning: {warning}")),
        None => page,
    }
}

fn added(adapter: &Adapter) -> Page {
    with_warning(changed(&adapter.name, adapter.tenant.as_deref(), "added"), adapter)
}

fn removed(adapter: &AdapterRemoved) -> Page {
    changed(&adapter.name, adapter.tenant.as_deref(), "removed")
}

fn changed(name: &str, tenant: Option<&str>, how: &str) -> Page {
    let whom = tenant.map_or("all tenants".into(), |tenant| format!("tenant {tenant}"));
    Page::new().line(format_args!("adapter {name} is {how} for {whom}")).with_names("adapter", [name])
}
