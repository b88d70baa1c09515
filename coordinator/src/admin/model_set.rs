//! `millctl model add` and `model remove`. The coordinator that is asked opens a model's files before the model enters the log.

use std::time::Duration;

use data_encoding::{BASE64, HEXLOWER};
use millrace_admin::Error;
use millrace_admin::models::{self, ModelChanges, ModelRemoved, ModelsRequest};
use millrace_cluster::cluster::Entry;
use millrace_cluster::cluster::models::{AddedModel, FilesDigest, ModelChange, PIECE_BYTES};
use millrace_options::parsers::parse_block_tokens;
use millrace_types::layout::{Dtype, KvDtype};
use tracing::info;

use super::peers::PeerRequest;
use super::{Admin, encode};

/// How long a change waits for the gateways. One that is slower follows the log by itself.
const FOLLOW_WAIT_MAX: Duration = Duration::from_secs(4);

impl Admin {
    pub(super) async fn change_models(&self, request: ModelsRequest) -> Result<String, Error> {
        Ok(match request {
            ModelsRequest::List => encode(&self.model_changes()),
            ModelsRequest::Upload { files, offset, bytes } => encode(&self.upload(&files, offset, &bytes).await?),
            ModelsRequest::Add(model) => encode(&self.add_model(model).await?),
            ModelsRequest::Remove { name, dry_run } => encode(&self.remove_model(&name, dry_run).await?),
            ModelsRequest::Restore => encode(&self.restore_models().await?),
        })
    }

    pub(super) async fn follow_models(&self) -> Result<(), Error> {
        self.freshen().await?;
        self.catalog.clone().follow().await;
        Ok(())
    }

    fn model_changes(&self) -> ModelChanges {
        let cluster = self.proposer.cluster.read();
        ModelChanges {
            added: cluster.model_set().added.iter().map(|model| self.added_view(model)).collect(),
            removed: cluster.model_set().removed.clone(),
        }
    }

    fn added_view(&self, model: &AddedModel) -> models::AddedModel {
        models::AddedModel {
            name: model.name.clone(),
            files: HEXLOWER.encode(&model.files),
            source: model.source.clone(),
            dtype: Some(model.dtype.clone()),
            kv_dtype: Some(model.kv_dtype.clone()),
            block_tokens: Some(model.block_tokens),
            max_model_len: model.max_model_len,
            chat_template: None,
            context_tokens: self.catalog.checkpoints.named(&model.name).map(|files| files.checkpoint.config.max_positions),
            has_local_node: model.has_local_node,
        }
    }

    async fn upload(&self, files: &str, offset: u64, bytes: &str) -> Result<(), Error> {
        let bytes = BASE64.decode(bytes.as_bytes()).ok().filter(|bytes| bytes.len() <= PIECE_BYTES);
        let bytes = bytes.ok_or_else(|| Error::usage(format!("a piece has up to {PIECE_BYTES} bytes, in Base64")))?;
        self.change_by(&Entry::Models(ModelChange::Upload { files: digest(files)?, offset, bytes })).await.map(drop)
    }

    async fn add_model(&self, asked: models::AddedModel) -> Result<models::AddedModel, Error> {
        self.freshen().await?;
        let model = self.with_defaults(asked)?;
        let known = self.proposer.cluster.read().model_set().named(&model.name).cloned();
        match &known {
            Some(known) if known.is_served_as(&model) => {}
            Some(_) => return Err(Error::conflict(format!("another model is named {:?}; remove it first", model.name))),
            None => {
                self.check_name_is_free(&model.name)?;
                let (catalog, candidate) = (self.catalog.clone(), model.clone());
                let checked = tokio::task::spawn_blocking(move || catalog.check(&candidate)).await.map_err(Error::failed)?;
                checked.map_err(|error| Error::usage(format!("the model cannot be served: {error:#}")))?;
                self.change_by(&Entry::Models(ModelChange::Add(model.clone()))).await?;
            }
        }

        self.follow_everywhere().await;
        Ok(self.added_view(known.as_ref().unwrap_or(&model)))
    }

    /// The log has every option, so that all gateways agree whatever their flags are.
    fn with_defaults(&self, asked: models::AddedModel) -> Result<AddedModel, Error> {
        let flags = &self.config.flags;
        let dtype: Option<Dtype> = asked.dtype.as_deref().map(str::parse).transpose().map_err(Error::usage)?;
        let kv_dtype: Option<KvDtype> = asked.kv_dtype.as_deref().map(str::parse).transpose().map_err(Error::usage)?;
        let kv_dtype = kv_dtype.or(dtype.map(KvDtype::from)).or(flags.kv_dtype).unwrap_or(flags.dtype.into());
        let block_tokens =
            parse_block_tokens(&asked.block_tokens.unwrap_or(flags.block_tokens).to_string()).map_err(Error::usage)?;
        Ok(AddedModel {
            name: asked.name,
            files: digest(&asked.files)?,
            dtype: dtype.unwrap_or(flags.dtype).as_str().to_owned(),
            kv_dtype: kv_dtype.as_str().to_owned(),
            block_tokens,
            max_model_len: asked.max_model_len,
            chat_template: asked.chat_template,
            source: asked.source,
            has_local_node: asked.has_local_node,
        })
    }

    /// A new name must take no request and no node from another model.
    fn check_name_is_free(&self, name: &str) -> Result<(), Error> {
        if self.models().named(name).is_some() {
            return Err(Error::conflict(format!("the coordinators' command line names a model {name:?} already")));
        }
        let declared = self.dispatcher.gateway().declared_adapters();
        let cluster = self.proposer.cluster.read();
        let mut adapters = cluster.adapters().iter().map(|own| &own.adapter).chain(declared.iter().map(|own| &own.adapter));
        if adapters.any(|adapter| adapter.name == name) {
            return Err(Error::conflict(format!("{name:?} is the name of an adapter")));
        }

        let mut namesakes = cluster.nodes().filter(|node| node.state.alive() && node.model.name == name);
        match namesakes.find(|node| self.models().named(self.model_of(node)).is_some()) {
            Some(node) => Err(Error::conflict(format!("{} serves {} under the name {name:?}", node.name, self.model_of(node)))),
            None => Ok(()),
        }
    }

    async fn remove_model(&self, name: &str, dry_run: bool) -> Result<ModelRemoved, Error> {
        self.follow_models().await?;
        // A model that this gateway cannot open is removed all the same.
        let is_added = self.proposer.cluster.read().model_set().named(name).is_some();
        let name = if is_added { name } else { self.served(Some(name))?.name() };
        if self.models().names() == [name] {
            return Err(Error::conflict(format!("{name} is the only model; add another one first")));
        }

        let removed = self.removal(name, dry_run);
        if !dry_run {
            let change = ModelChange::Remove { name: name.to_owned(), is_on_command_line: removed.on_command_line };
            self.change_by(&Entry::Models(change)).await?;
            self.follow_everywhere().await;
        }
        Ok(removed)
    }

    fn removal(&self, name: &str, dry_run: bool) -> ModelRemoved {
        let cluster = self.proposer.cluster.read();
        let files = cluster.model_set().named(name).and_then(|model| cluster.model_files(&model.files));
        let adapters = cluster.adapters().iter().filter(|own| own.model == name);
        let nodes = cluster.nodes().filter(|node| node.state.alive() && self.model_of(node) == name);
        ModelRemoved {
            model: name.to_owned(),
            dry_run,
            files_bytes: files.map_or(0, |bytes| bytes.len() as u64),
            adapters: adapters.map(|own| own.adapter.name.clone()).collect(),
            nodes: nodes.map(|node| node.name.clone()).collect(),
            on_command_line: self.catalog.is_on_command_line(name),
        }
    }

    async fn restore_models(&self) -> Result<Vec<String>, Error> {
        self.freshen().await?;
        let mut names = self.proposer.cluster.read().model_set().removed.clone();
        names.retain(|name| self.catalog.is_on_command_line(name));
        for name in &names {
            self.change_by(&Entry::Models(ModelChange::Restore { name: name.clone() })).await?;
            info!(model = name, "a removed model is served again");
        }
        Ok(names)
    }

    async fn follow_everywhere(&self) {
        let others = self.texts_of(self.proposer.roster.others().into_keys(), PeerRequest::FollowModels.encode(), FOLLOW_WAIT_MAX);
        let _ = tokio::join!(tokio::time::timeout(FOLLOW_WAIT_MAX, self.follow_models()), others);
    }
}

fn digest(text: &str) -> Result<FilesDigest, Error> {
    let bytes = HEXLOWER.decode(text.as_bytes()).ok().and_then(|bytes| bytes.try_into().ok());
    bytes.ok_or_else(|| Error::usage("the digest of a model's files has 64 hexadecimal digits"))
}
