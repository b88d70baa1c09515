//! `millctl context`: lists, adds, selects and deletes named clusters.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use millrace_net::pki::Identity;
use serde_json::{Value, json};

use super::context::{Contexts, Door, LOCAL, must_config_file};
use super::output::Shape;
use super::table::{Column, Page, cell, column};

#[derive(Subcommand, Debug)]
pub enum ContextCommand {
    /// List contexts; `*` marks the current one
    #[command(after_help = "Example:\n  millctl context list -o wide")]
    List(Shape),
    /// Set the current context; `local` means the newest running local cluster
    #[command(after_help = "Example:\n  millctl context use prod")]
    Use {
        /// The context's name
        name: String,
    },
    /// Add or replace a context
    #[command(after_help = "Example:\n  millctl context add prod --certs certs/admin --coordinators 10.0.0.1:7000,10.0.0.2:7000")]
    Add {
        /// The context's name
        name: String,
        /// The coordinators' QUIC addresses: HOST:PORT, ID=HOST:PORT as nodes take them, or NAME=HOST:PORT to check the name
        #[arg(long, required = true, value_delimiter = ',', value_parser = Door::from_str)]
        coordinators: Vec<Door>,
        /// Directory of the operator's certificate
        #[arg(long)]
        certs: PathBuf,
        /// Make it the current context
        #[arg(long = "use")]
        use_it: bool,
    },
    /// Show a context
    #[command(after_help = "Example:\n  millctl context show prod -o yaml")]
    Show {
        /// The context's name [default: the current one]
        name: Option<String>,
        #[command(flatten)]
        shape: Shape,
    },
    /// Delete a context; the cluster and its certificates stay
    #[command(after_help = "Example:\n  millctl context delete prod")]
    Delete {
        /// The context's name
        name: String,
    },
}

const COLUMNS: &[Column] = &[
    column("", "current").by(|current| cell(if *current == true { "*" } else { "" })),
    column("NAME", "name"),
    column("COORDINATORS", "coordinators"),
    column("CERTS", "certs"),
];

fn print(shape: Shape, rows: &[Value]) -> Result<()> {
    let answer = json!({"contexts": rows});
    shape.print(&answer, &Page::new().objects("context", "name", COLUMNS, &answer["contexts"]))
}

pub fn run(command: ContextCommand) -> Result<()> {
    let path = must_config_file()?;
    let mut contexts = Contexts::load(&path)?;
    let said = match command {
        ContextCommand::List(shape) => return print(shape, &contexts.rows()),
        ContextCommand::Show { name, shape } => {
            let name = name.or_else(|| contexts.current.clone()).unwrap_or_else(|| LOCAL.into());
            if name != LOCAL {
                contexts.get(&name)?;
            }
            let mut rows = contexts.rows();
            rows.retain(|row| row["name"] == name);
            return print(shape, &rows);
        }
        ContextCommand::Use { name } => {
            contexts.current = if name == LOCAL { None } else { contexts.get(&name).map(|_| Some(name.clone()))? };
            format!("using {name}")
        }
        ContextCommand::Add { name, coordinators, certs, use_it } => {
            let certs = certs.canonicalize().with_context(|| format!("--certs {}", certs.display()))?;
            let me = Identity::load(&certs).context("--certs")?.me;
            contexts.put(&name, &coordinators, &certs)?;
            if use_it {
                contexts.current = Some(name.clone());
            }
            format!("{name} is cluster {}, as {me}", me.cluster)
        }
        ContextCommand::Delete { name } => {
            contexts.delete(&name)?;
            format!("{name} is forgotten")
        }
    };
    contexts.save(&path)?;
    println!("{said}");
    Ok(())
}
