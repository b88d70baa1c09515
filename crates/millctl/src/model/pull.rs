//! `millctl model pull`: downloads the files that Millrace reads from one commit of a Hugging Face repository.
//!
//! A file gets its name only when it is complete, and `config.json` comes last, so an interrupted first pull does not open
//! as a model.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use data_encoding::HEXLOWER;
use millrace_net::telemetry::tell;
use serde::Deserialize;
use serde_json::json;

use super::client::{Client, read_json};
use crate::exit::Exit;
use crate::output::Shape;
use crate::table::Page;

const CONFIG: &str = "config.json";
const WEIGHTS: &str = "model.safetensors";
const INDEX: &str = "model.safetensors.index.json";
const OPTIONAL: [&str; 4] = ["generation_config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];
/// Holds `REPOSITORY@REVISION COMMIT`, so that a directory never mixes two commits. Locked during a pull.
const MARKER: &str = ".millrace-pull";
/// A download fails after this many consecutive attempts without progress.
const ATTEMPTS_MAX: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Args, Debug)]
pub struct PullArgs {
    /// The repository, and a branch, tag or commit (default: main)
    #[arg(value_name = "ORG/NAME[@REVISION]", value_parser = parse_source)]
    source: Source,
    /// The directory to fill; created if absent
    #[arg(long)]
    dir: PathBuf,
    /// Download only the config and tokenizer, which is all that a coordinator needs
    #[arg(long)]
    no_weights: bool,
    /// The Hub or a mirror of it
    #[arg(long, env = "HF_ENDPOINT", default_value = "https://huggingface.co")]
    endpoint: String,
    /// Access token for gated and private repositories
    #[arg(long, env = "HF_TOKEN", hide_env_values = true)]
    token: Option<String>,
    #[command(flatten)]
    shape: Shape,
}

pub fn run(args: &PullArgs) -> Result<()> {
    let (name, dir) = (&args.source.repository, args.dir.display().to_string());
    let commit = pull(args).with_context(|| format!("pulling {name} into {dir}")).map_err(|error| match Exit::of(&error) {
        Exit::Denied => Exit::Denied.hinted(format!("{error:#}"), "check the name; a gated or private model needs HF_TOKEN"),
        _ => error,
    })?;
    let answer = json!({"name": name, "commit": commit, "dir": dir, "weights": !args.no_weights});
    args.shape.print(&answer, &Page::new().line(format_args!("{dir}: {name}@{commit}")).named("model", "name", [&answer]))
}

#[derive(Clone, Debug)]
struct Source {
    repository: String,
    revision: String,
}

fn parse_source(text: &str) -> Result<Source, String> {
    let (repository, revision) = text.split_once('@').unwrap_or((text, "main"));
    if !repository.splitn(2, '/').chain(revision.split('/')).all(is_plain) {
        return Err("expected ORG/NAME or ORG/NAME@REVISION, such as openai-community/gpt2".into());
    }
    Ok(Source { repository: repository.into(), revision: revision.into() })
}

/// Whether `name` is safe as one segment of a URL and of a path.
fn is_plain(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
}

/// Returns the commit that the directory now holds.
fn pull(args: &PullArgs) -> Result<String> {
    let client = Client::new(&args.endpoint, args.token.as_deref())?;
    let Source { repository, revision } = &args.source;
    let mut marker = lock(&args.dir)?;
    let commit = recorded_commit(&marker, &args.source)?;
    let listing = list(&client, repository, commit.as_ref().unwrap_or(revision))?;
    if commit.is_none() {
        marker.write_all(format!("{repository}@{revision} {}\n", listing.sha).as_bytes())?;
        marker.sync_all()?;
    }
    let download = Download { client, args, listing };
    let weights = if args.no_weights { BTreeSet::new() } else { download.weight_files()? };
    let optional = OPTIONAL.into_iter().filter(|name| download.listing.file(name).is_some());
    for name in optional.chain(weights.iter().map(String::as_str)).chain([CONFIG]) {
        download.fetch(name).with_context(|| name.to_owned())?;
    }
    Ok(download.listing.sha)
}

/// Waits for other pulls into `dir`. Refuses a directory that holds someone else's files.
fn lock(dir: &Path) -> Result<File> {
    fs::create_dir_all(dir)?;
    let foreign = fs::read_dir(dir)?.flatten().any(|entry| entry.file_name() != "lost+found");
    if foreign && !dir.join(MARKER).exists() {
        return Err(Exit::Conflict.hinted("the directory is not empty", "choose a new --dir"));
    }
    let marker = File::options().read(true).append(true).create(true).open(dir.join(MARKER))?;
    marker.lock()?;
    Ok(marker)
}

fn recorded_commit(marker: &File, Source { repository, revision }: &Source) -> Result<Option<String>> {
    let text = io::read_to_string(marker)?;
    let Some((held, commit)) = text.trim().split_once(' ') else { return Ok(None) };
    match held.split_once('@') {
        Some((name, asked)) if name == repository && (asked == revision || commit == revision) => Ok(Some(commit.into())),
        _ => Err(Exit::Conflict.hinted(format!("the directory holds {held}"), "choose a new --dir")),
    }
}

#[derive(Deserialize)]
struct Listing {
    sha: String,
    siblings: Vec<HubFile>,
}

/// Mirrors may leave out the size and the digest.
#[derive(Deserialize)]
struct HubFile {
    rfilename: String,
    size: Option<u64>,
    lfs: Option<Lfs>,
}

#[derive(Deserialize)]
struct Lfs {
    sha256: String,
}

#[derive(Deserialize)]
struct Index {
    weight_map: BTreeMap<String, String>,
}

impl Listing {
    fn file(&self, name: &str) -> Option<&HubFile> {
        self.siblings.iter().find(|file| file.rfilename == name)
    }
}

fn list(client: &Client, repository: &str, revision: &str) -> Result<Listing> {
    let path = format!("api/models/{repository}/revision/{}?blobs=true", revision.replace('/', "%2F"));
    let listing: Listing = serde_json::from_value(read_json(client.get(&path, 0)?)?).context("reading the file list")?;
    ensure!(is_plain(&listing.sha), "{:?} is not a commit", listing.sha);
    ensure!(listing.file(WEIGHTS).or(listing.file(INDEX)).is_some(), "the repository has neither {WEIGHTS} nor {INDEX}");
    ensure!(listing.file(CONFIG).is_some(), "the repository has no {CONFIG}");
    Ok(listing)
}

struct Download<'a> {
    client: Client,
    args: &'a PullArgs,
    listing: Listing,
}

impl Download<'_> {
    /// Follows the index, because some repositories hold a second copy of the weights under other names.
    fn weight_files(&self) -> Result<BTreeSet<String>> {
        if self.listing.file(WEIGHTS).is_some() {
            return Ok([WEIGHTS.to_owned()].into());
        }
        self.fetch(INDEX).context(INDEX)?;
        let index: Index = serde_json::from_slice(&fs::read(self.args.dir.join(INDEX))?).context(INDEX)?;
        Ok(index.weight_map.into_values().collect())
    }

    fn fetch(&self, name: &str) -> Result<()> {
        ensure!(is_plain(name), "not a plain file name");
        let file = self.listing.file(name).context("not in the repository")?;
        let (complete, partial) = (self.args.dir.join(name), self.args.dir.join(format!(".{name}.part")));
        if fs::metadata(&complete).is_ok_and(|found| file.size.is_none_or(|size| size == found.len())) {
            return Ok(());
        }
        tell(&format!("downloading {name}"));
        self.transfer(name, &mut File::options().append(true).create(true).open(&partial)?)?;
        if let Err(error) = verify(file, &partial) {
            fs::remove_file(&partial)?;
            return Err(error);
        }
        Ok(fs::rename(partial, complete)?)
    }

    fn transfer(&self, name: &str, partial: &mut File) -> Result<()> {
        let (mut failures, mut best_bytes) = (0, 0);
        while let Err(error) = self.resume(name, partial) {
            let bytes = partial.metadata()?.len();
            failures = if bytes > best_bytes { 0 } else { failures + 1 };
            best_bytes = best_bytes.max(bytes);
            if failures == ATTEMPTS_MAX || Exit::of(&error) != Exit::Failed {
                return Err(error);
            }
            tell(&format!("{name}: {error:#}; resuming at {bytes} bytes"));
            std::thread::sleep(RETRY_DELAY * failures);
        }
        Ok(partial.sync_all()?)
    }

    fn resume(&self, name: &str, partial: &mut File) -> Result<()> {
        // One byte back, so that the range is valid even if the file is already complete.
        let offset_bytes = partial.metadata()?.len().saturating_sub(1);
        let path = format!("{}/resolve/{}/{name}", self.args.source.repository, self.listing.sha);
        let response = self.client.get(&path, offset_bytes)?;
        partial.set_len(if response.status() == 206 { offset_bytes } else { 0 })?;
        io::copy(&mut BufReader::with_capacity(1 << 20, response.into_body().into_reader()), partial)?;
        Ok(())
    }
}

fn verify(file: &HubFile, path: &Path) -> Result<()> {
    let bytes = fs::metadata(path)?.len();
    if let Some(size) = file.size.filter(|&size| size != bytes) {
        bail!("received {bytes} bytes, expected {size}");
    }
    let Some(lfs) = &file.lfs else { return Ok(()) };
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    let mut reader = BufReader::with_capacity(1 << 20, File::open(path)?);
    while !reader.fill_buf()?.is_empty() {
        digest.update(reader.buffer());
        reader.consume(reader.buffer().len());
    }
    let found = HEXLOWER.encode(digest.finish().as_ref());
    ensure!(found == lfs.sha256, "SHA-256 is {found}, expected {}", lfs.sha256);
    Ok(())
}
