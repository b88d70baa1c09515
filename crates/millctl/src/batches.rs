//! `millctl batches`: the jobs of the Batch APIs, and their progress.

use anyhow::Result;
use clap::Subcommand;
use millrace_admin::Request;
use millrace_admin::batches::{Batch, BatchList, BatchesQuery};

use super::dates::rfc3339_ms;
use super::output::{Ask, Line};
use super::table::{Field, Page, cell};

const FIELDS: &[Field<Batch>] = &[
    Field::new("ID", |batch| cell(&batch.id)),
    Field::new("TENANT", |batch| cell(&batch.tenant)),
    Field::new("STATUS", |batch| cell(&batch.status)),
    Field::new("DONE", |batch| cell(format_args!("{}/{}", batch.completed + batch.failed, batch.total))),
    Field::new("FAILED", |batch| cell(batch.failed)),
    Field::wide("ENDPOINT", |batch| cell(&batch.endpoint)),
    Field::wide("CREATED", |batch| cell(rfc3339_ms(1000 * batch.created_at))),
];

#[derive(Subcommand, Debug)]
pub enum Batches {
    /// The newest jobs, with their progress
    #[command(after_help = "Example:\n  millctl batches list --tenant acme")]
    List {
        /// Only those of this tenant
        #[arg(long)]
        tenant: Option<String>,
        /// Most jobs to show
        #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=1000))]
        limit: u16,
        #[command(flatten)]
        ask: Ask,
    },
}

pub async fn run(Batches::List { tenant, limit, ask }: Batches) -> Result<()> {
    let request = Request::Batches(BatchesQuery { tenant, limit: limit.into() });
    let page =
        |list: &BatchList| Page::new().rows(FIELDS, &list.batches).with_names("batch", list.batches.iter().map(|own| &own.id));
    ask.show_of(async |line: &mut Line| line.ask(&request).await, page).await.map(drop)
}
