//! `millctl model add` and `model remove`: the models that a running cluster serves.

use std::path::Path;

use anyhow::Result;
use bytesize::ByteSize;
use clap::Args;
use data_encoding::BASE64;
use millrace_admin::Request;
use millrace_admin::models::{AddedModel, ModelRemoved, ModelsRequest};
use millrace_checkpoint::hub::{Files, ModelId};
use millrace_checkpoint::{Checkpoint, HfOverrides, WeightFiles};
use millrace_cluster::cluster::models::{FILES_BYTES_MAX, PIECE_BYTES};

use crate::ask::Asker;
use crate::context::Resolve;
use crate::download;
use crate::exit::Exit;
use crate::local::{ModelArg, model_source};
use crate::output::{Change, Line};
use crate::table::{Page, joined};

#[derive(Args, Debug)]
pub struct AddArgs {
    /// The name, and a directory, GGUF file or Hugging Face id; no safetensors are downloaded. The options are dtype, kv-dtype,
    /// block-tokens, max-model-len and chat-template, and the first three default to the coordinators' flags
    #[arg(value_name = "[NAME=]MODEL[,OPTION=VALUE...]")]
    model: ModelArg,
    /// Let `millctl serve` start no node for it, because other machines will join
    #[arg(long)]
    no_node: bool,
    #[command(flatten)]
    change: Change,
}

/// A model with its packed files.
pub(crate) struct Upload {
    pub model: AddedModel,
    pub files: Vec<u8>,
}

impl Upload {
    /// Reads the model that was `named`, and is at `path`. `model` has its name and options.
    pub(crate) fn of(model: AddedModel, named: &Path, path: &Path) -> Result<Self> {
        // A snapshot in the cache may have only some of its shards.
        let is_snapshot = path.is_dir() && ModelId::of_missing_path(named).is_some();
        let weights = if is_snapshot { WeightFiles::Skipped } else { WeightFiles::Optional };
        let files = Checkpoint::open_with(path, weights, &HfOverrides::default())?.pack()?;
        if files.len() > FILES_BYTES_MAX {
            let [size, limit] = [files.len(), FILES_BYTES_MAX].map(|bytes| ByteSize(bytes as u64));
            return Err(
                Exit::Usage.error(format!("the model's config and tokenizer have {size} when packed, and may have {limit}"))
            );
        }

        let source = model_source(named, &std::path::absolute(path)?).display().to_string();
        Ok(Self { model: AddedModel { source, ..model }, files })
    }

    /// Returns the model with the options that it has got.
    pub(crate) async fn send(self, asker: &mut Asker) -> Result<AddedModel> {
        let digest = blake3::hash(&self.files).to_hex().to_string();
        for (index, piece) in self.files.chunks(PIECE_BYTES).enumerate() {
            let upload =
                ModelsRequest::Upload { files: digest.clone(), offset: (index * PIECE_BYTES) as u64, bytes: BASE64.encode(piece) };
            asker.ask::<()>(&Request::Models(upload)).await?;
        }
        Ok(asker.ask(&Request::Models(ModelsRequest::Add(AddedModel { files: digest, ..self.model }))).await?)
    }
}

pub async fn add(args: AddArgs) -> Result<()> {
    let reach = args.change.which.resolve()?;
    let model = AddedModel { has_local_node: !args.no_node, ..args.model.as_added()? };
    let path = download::resolve(args.model.path(), Files::NoWeights)?;
    let upload = Upload::of(model, args.model.path(), &path)?;
    if args.change.dry_run {
        return args.change.plan(&format!("add the model {} from {}", upload.model.name, upload.model.source));
    }

    let mut asker = Asker::to(&reach)?;
    let added = upload.send(&mut asker).await;
    asker.close().await;
    let added = added?;

    let name = &added.name;
    let dtypes = [&added.dtype, &added.kv_dtype].map(|dtype| dtype.as_deref().unwrap_or_default());
    let flags = format!(
        "--model-name {name} --dtype {} --kv-dtype {} --block-tokens {}",
        dtypes[0],
        dtypes[1],
        added.block_tokens.unwrap_or(0)
    );
    let page = Page::new()
        .line(format_args!("{name} is added, and serves once it has a node; `millctl cluster status` shows when"))
        .line(format_args!("another machine joins with: millctl join --served-model-name {name}"))
        .line(format_args!("a node that you start needs: {flags}"))
        .with_names("model", [name]);
    args.change.shape.print(&added, &page)
}

pub async fn remove(name: String, change: &Change) -> Result<()> {
    let request = Request::Models(ModelsRequest::Remove { name, dry_run: change.dry_run });
    let removed: ModelRemoved = Line::ask_once(&change.which, &request).await?;
    change.shape.print(&removed, &removal(&removed))
}

fn removal(ModelRemoved { model, dry_run, files_bytes, adapters, nodes, on_command_line }: &ModelRemoved) -> Page {
    let (removed, deleted) = if *dry_run { ("would remove", "would delete") } else { ("removed", "deleted") };
    let mut page =
        Page::new().line(format_args!("{removed} the model {model}; requests that have begun finish")).with_names("model", [model]);
    if *files_bytes > 0 {
        page = page.line(format_args!("{deleted}: the coordinators' copy of its config and tokenizer, {}", ByteSize(*files_bytes)));
    }
    if !adapters.is_empty() {
        page = page.line(format_args!("{deleted}: its adapters {}, with their copies", joined(adapters)));
    }
    page = page
        .line(format_args!("{deleted}: its choice of weights, if it has one"))
        .line("kept: its weights, KV on disks, pins, stored responses, usage and request history");

    if !nodes.is_empty() {
        page = page
            .line(format_args!("nodes without a model: {}; `millctl serve` stops its own, and you stop the others", joined(nodes)));
    }
    if *on_command_line {
        page = page.line("take it off the command line too: `millctl serve` would serve it again at its next start");
    }
    page
}
