//! `millctl model pull`: downloads the files that Millrace reads from one commit of a Hugging Face repository, into the cache or a directory.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use millrace_checkpoint::HfOverrides;
use millrace_checkpoint::hub::{ENDPOINT, Files, Hub, HubError, HubErrorKind, ModelId, PULL_MARKER, Requirements};
use millrace_options::FromNode;
use serde_json::json;

use crate::download::{self, tell};
use crate::exit::Exit;
use crate::output::Shape;
use crate::table::Page;

/// Holds `NAME@REVISION COMMIT`, so that a directory never mixes two commits. Locked during a pull.
const MARKER: &str = PULL_MARKER;

#[derive(Args, Debug)]
pub struct PullArgs {
    /// The repository, the quantization of a GGUF model, and a branch, tag or commit (default: main)
    #[arg(value_name = "ORG/NAME[:QUANTIZATION][@REVISION]")]
    source: ModelId,
    /// The directory to fill, created if absent (default: the Hugging Face cache)
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Download only the config and tokenizer, which is all that a coordinator needs; a GGUF file is downloaded whole
    #[arg(long)]
    no_weights: bool,
    /// Download the weights even if the config, the tensor index or a GGUF header shows that Millrace cannot serve the model
    #[arg(long)]
    no_check: bool,
    #[arg(
        from_node = "hf-overrides",
        help = "JSON of fields that replace those of config.json for that check; the file stays as it is"
    )]
    hf_overrides: Option<HfOverrides>,
    /// The Hub or a mirror of it
    #[arg(long, env = "HF_ENDPOINT", default_value = ENDPOINT)]
    endpoint: String,
    /// Access token for gated and private repositories
    #[arg(long, env = "HF_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    shape: Shape,
}

pub fn run(args: &PullArgs) -> Result<()> {
    let mut hub = download::hub();
    hub.endpoint.clone_from(&args.endpoint);
    hub.token = args.token.clone().or(hub.token);
    let requirements = Requirements { overrides: args.hf_overrides.clone().unwrap_or_default(), ..Default::default() };
    hub.requirements = (!args.no_check).then_some(requirements);
    let (name, files) = (args.source.name(), if args.no_weights { Files::NoWeights } else { Files::All });
    let (dir, commit) = match &args.dir {
        Some(dir) => {
            let commit = pull_into(dir, &hub, &args.source, files);
            (dir.clone(), commit.with_context(|| format!("pulling {name} into {}", dir.display()))?)
        }
        None => {
            let dir = hub.snapshot(&args.source, files, &tell).map_err(with_exit).with_context(|| format!("pulling {name}"))?;
            let commit = dir.file_name().unwrap_or_default().display().to_string();
            (dir, commit)
        }
    };
    let path = args.source.path_in(&dir)?;
    let weights = !args.no_weights || path.is_file();
    let (path, dir) = (path.display().to_string(), dir.display().to_string());
    let answer = json!({"name": name, "commit": commit, "dir": dir, "path": path, "weights": weights});
    args.shape.print(&answer, &Page::new().line(format_args!("{path}: {name}@{commit}")).named("model", "name", [&answer]))
}

pub(super) fn with_exit(error: HubError) -> anyhow::Error {
    match error.kind() {
        HubErrorKind::Settings => Exit::Usage.error(error),
        HubErrorKind::Denied => Exit::Denied.error(error),
        HubErrorKind::NotFound => Exit::NotFound.error(error),
        HubErrorKind::Busy => Exit::Conflict.error(error),
        HubErrorKind::Unsupported => Exit::Failed.hinted(error, "--no-check downloads the weights all the same"),
        _ => Exit::Failed.error(error),
    }
}

/// Returns the commit that the directory now holds.
fn pull_into(dir: &Path, hub: &Hub, source: &ModelId, files: Files) -> Result<String> {
    let mut marker = lock(dir)?;
    let recorded = recorded_commit(&marker, source)?;
    let commit = hub.commit(&source.at(recorded.as_ref().unwrap_or(&source.revision))).map_err(with_exit)?;
    if recorded.is_none() {
        marker.write_all(format!("{}@{} {}\n", source.name(), source.revision, commit.hash()).as_bytes())?;
        marker.sync_all()?;
        // Without a working lock, another pull may have written the first line.
        if recorded_commit(&File::open(dir.join(MARKER))?, source)?.is_some_and(|first| first != commit.hash()) {
            return Err(Exit::Conflict.hinted("another pull is filling the directory with another commit", "run the command again"));
        }
    }
    commit.download_into(dir, files, &tell).map_err(with_exit)?;
    Ok(commit.hash().into())
}

/// Waits for other pulls into `dir`. Refuses a directory that holds someone else's files.
fn lock(dir: &Path) -> Result<File> {
    fs::create_dir_all(dir)?;
    let foreign = fs::read_dir(dir)?.flatten().any(|entry| entry.file_name() != "lost+found");
    if foreign && !dir.join(MARKER).exists() {
        return Err(Exit::Conflict.hinted("the directory is not empty", "choose a new --dir"));
    }
    let marker = File::options().read(true).append(true).create(true).open(dir.join(MARKER))?;
    // The lock only saves a second download, and some file systems have none.
    let _ = marker.lock();
    Ok(marker)
}

fn recorded_commit(marker: &File, source: &ModelId) -> Result<Option<String>> {
    let text = io::read_to_string(marker)?;
    let Some((held, commit)) = text.lines().next().and_then(|line| line.trim().split_once(' ')) else { return Ok(None) };
    match held.split_once('@') {
        Some((name, asked)) if name == source.name() && [asked, commit].contains(&source.revision.as_str()) => {
            Ok(Some(commit.into()))
        }
        _ => Err(Exit::Conflict.hinted(format!("the directory holds {held}"), "choose a new --dir")),
    }
}
