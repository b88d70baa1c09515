//! `millctl model list` and `model remove`: the models in this machine's Hugging Face cache.

use std::path::PathBuf;

use anyhow::{Context, Result};
use bytesize::ByteSize;
use clap::Args;
use millrace_checkpoint::hub::{CachedModel, Hub, ModelId};
use serde_json::{Value, json};

use super::RemoveArgs;
use super::pull::with_exit;
use crate::exit::Exit;
use crate::output::Shape;
use crate::table::{Column, Page, cell, column, text, wide, yes_no};

const COLUMNS: &[Column] = &[
    column("NAME", "name"),
    column("COMMIT", "commit").by(|commit| cell(format_args!("{:.12}", text(commit)))),
    column("REFS", "refs"),
    column("SIZE", "bytes").by(|bytes| cell(ByteSize(bytes.as_u64().unwrap_or(0)))),
    column("WEIGHTS", "weights").by(yes_no),
    wide("PATH", "path"),
];

#[derive(Args, Debug)]
pub struct CacheArgs {
    /// The directory that models were downloaded into [default: the Hugging Face cache]
    #[arg(long, value_name = "DIR")]
    download_dir: Option<PathBuf>,
    #[command(flatten)]
    shape: Shape,
}

fn hub(download_dir: Option<&PathBuf>) -> Hub {
    let mut hub = Hub::from_env();
    hub.cache = download_dir.cloned().or(hub.cache);
    hub
}

/// Whether `model remove` means a download. Few ids lack an organisation, so such a name is one only if the cache has it.
pub fn is_download(args: &RemoveArgs) -> bool {
    let is_cached = || hub(None).cached_models().is_ok_and(|all| all.iter().any(|model| model.id.repository == args.model));
    args.download_dir.is_some() || args.model.contains(['/', '@', ':']) || is_cached()
}

pub fn list(args: &CacheArgs) -> Result<()> {
    let answer = json!({"models": rows(&hub(args.download_dir.as_ref()).cached_models().map_err(with_exit)?)});
    args.shape.print(&answer, &Page::new().objects("model", "name", COLUMNS, &answer["models"]))
}

pub fn remove(args: &RemoveArgs) -> Result<()> {
    let id: ModelId = args.model.parse().map_err(|reason| Exit::Usage.error(format!("{}: {reason}", args.model)))?;
    let removal = hub(args.download_dir.as_ref()).removal(&id, args.model.contains('@'));
    let removal = removal.and_then(|removal| if args.change.dry_run { Ok(removal) } else { removal.apply().map(|()| removal) });
    let removal = removal.map_err(with_exit).with_context(|| format!("removing {}", args.model))?;
    let answer = json!({"models": rows(&removal.models), "freed_bytes": removal.bytes, "dry_run": args.change.dry_run});
    let (verb, size) = (if args.change.dry_run { "would remove" } else { "removed" }, ByteSize(removal.bytes));
    let page = Page::new().line(format_args!("{verb} {}: {size}", args.model));
    args.change.shape.print(&answer, &page.objects("model", "name", COLUMNS, &answer["models"]))
}

fn rows(models: &[CachedModel]) -> Vec<Value> {
    let row = |model: &CachedModel| {
        json!({
            "name": model.id.name(), "commit": model.id.revision, "refs": model.refs, "bytes": model.bytes,
            "weights": model.has_weights, "path": model.path.display().to_string(),
        })
    };
    models.iter().map(row).collect()
}
