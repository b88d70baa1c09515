//! LoRA adapters, for operators. The coordinator that is asked reads and checks an adapter's files before it enters the log.

mod copies;

use data_encoding::HEXLOWER;
use millrace_admin::adapters::{self, AdapterList, AdapterRemoved, AdapterRequest, NewAdapter, Origin};
use millrace_admin::nodes::AdapterFailure;
use millrace_admin::{Error, ErrorKind};
use millrace_checkpoint::CheckpointError;
use millrace_checkpoint::lora::{LoraAdapter, LoraModule};
use millrace_cluster::cluster::{AdapterChange, Entry, RegisteredAdapter};
use millrace_types::message::{Adapter, AdapterDigest, NodeDetails};

use super::{Admin, encode};

impl Admin {
    pub(super) async fn lora(&self, request: AdapterRequest) -> Result<String, Error> {
        Ok(match request {
            AdapterRequest::List { tenant } => encode(&self.with_warnings(self.list_adapters(tenant.as_deref())?).await?),
            AdapterRequest::Add(new) => encode(&self.add_adapter(new, CheckpointError::to_string).await?),
            AdapterRequest::Remove { name, tenant } => encode(&self.remove_adapter(name, tenant).await?),
        })
    }

    /// Tells of each listed adapter whose chat format is not applied.
    async fn with_warnings(&self, mut listed: AdapterList) -> Result<AdapterList, Error> {
        let checkpoints = self.catalog.checkpoints.clone();
        let read = move || {
            for shown in &mut listed.adapters {
                let adapter = Adapter::new(shown.name.clone(), shown.source.clone(), AdapterDigest([0; 32]));
                shown.warning = checkpoints.named(&shown.model).and_then(|files| files.checkpoint.unapplied_text_of(&adapter));
            }
            listed
        };
        tokio::task::spawn_blocking(read).await.map_err(Error::failed)
    }

    /// The adapters that one tenant can use, or those of all.
    pub(crate) fn list_adapters(&self, tenant: Option<&str>) -> Result<AdapterList, Error> {
        self.check_tenant(tenant)?;
        let declared = self.dispatcher.gateway().declared_adapters().into_iter();
        let declared =
            declared.map(|offered| (RegisteredAdapter::new(None, offered.served.name().into(), offered.adapter), Origin::Flag));
        let cluster = self.proposer.cluster.read();
        let nodes = cluster.nodes().filter(|node| node.state.alive());
        let details: Vec<_> =
            nodes.filter_map(|node| Some((&node.name, self.proposer.nodes.details(&node.name, node.epoch)?))).collect();
        let all = declared.chain(cluster.adapters().iter().map(|registered| (registered.clone(), Origin::Millctl)));
        let visible = all.filter(|(each, _)| tenant.is_none() || each.tenant.is_none() || each.tenant.as_deref() == tenant);
        let shown = visible.map(|(each, origin)| {
            let loaded = details.iter().filter(|(_, details)| details.cached_adapters.contains(&each.adapter.digest));
            let lacking = details.iter().filter(|(_, details)| lacks(details, &each.adapter));
            adapters::Adapter {
                origin: Some(origin),
                loaded_on: Some(loaded.map(|(name, _)| (*name).clone()).collect()),
                missing_on: Some(lacking.map(|(name, _)| (*name).clone()).collect()),
                ..adapter_view(&each)
            }
        });
        Ok(AdapterList { adapters: shown.collect() })
    }

    /// `describe` words a fault of the adapter's files for the caller.
    pub(crate) async fn add_adapter(
        &self,
        new: NewAdapter,
        describe: fn(&CheckpointError) -> String,
    ) -> Result<adapters::Adapter, Error> {
        let NewAdapter { name, path, tenant, model, replace } = new;
        LoraModule::check_name(&name).map_err(Error::usage)?;
        self.check_tenant(tenant.as_deref())?;
        if self.models().named(&name).is_some() {
            return Err(Error::conflict(format!("{name:?} is the name of a model")));
        }
        let model = self.served(model.as_deref())?.name().to_owned();
        let base = self.files(self.served(Some(&model))?)?;
        let rank_max = self.bound(Some(&model)).ok().and_then(|bound| bound.gateway().max_lora_rank());
        let read = move || {
            let checkpoint = &base.checkpoint;
            let files = LoraAdapter::open(&path, &|line| tracing::info!("{line}"))?;
            files.check(&checkpoint.lora_base(&checkpoint.spec()))?;
            let adapter = files.named(&name);
            let warning = checkpoint.unapplied_text_of(&adapter);
            Ok((adapter, files.rank(), warning))
        };
        let adapter = tokio::task::spawn_blocking(read).await.map_err(Error::failed)?;
        let (adapter, rank, warning) =
            adapter.map_err(|error| Error::usage(format!("the coordinator cannot use the adapter: {}", describe(&error))))?;
        if let Some(max) = rank_max.filter(|max| (1..rank).contains(&(*max as usize))) {
            return Err(Error::conflict(format!("the adapter has rank {rank}, and no node has a --max-lora-rank above {max}")));
        }
        let declared = self.dispatcher.gateway().declared_adapters();
        let hides = declared.iter().any(|other| other.adapter.name == adapter.name && other.adapter.digest != adapter.digest);
        if hides && tenant.is_none() && !replace {
            return Err(Error::conflict(format!("--lora-modules names another adapter {:?}; --replace hides it", adapter.name)));
        }

        // A node that cannot read the directory asks for this copy as soon as the entry commits. After a refusal it is swept.
        self.copy_here(&adapter).await;
        let registered = RegisteredAdapter::new(tenant, model.clone(), adapter.clone());
        let mut shown = adapter_view(&registered);
        let change = if replace { AdapterChange::Replace(registered) } else { AdapterChange::Add(registered) };
        self.change_adapters(change).await?;

        let mut warnings = Vec::from_iter(warning.inspect(|warning| tracing::warn!("{warning}")));
        // Another change of the adapters may have swept the first copy.
        warnings.extend(self.copy_here(&adapter).await);
        warnings.extend(self.await_copies(&model, &adapter).await?);
        if !warnings.is_empty() {
            shown.warning = Some(warnings.join("; "));
        }
        Ok(shown)
    }

    pub(crate) async fn remove_adapter(&self, name: String, tenant: Option<String>) -> Result<AdapterRemoved, Error> {
        self.freshen().await?;
        let is_declared = self.dispatcher.gateway().declared_adapters().iter().any(|offered| offered.adapter.name == name);
        let is_added =
            self.proposer.cluster.read().adapters().iter().any(|each| each.adapter.name == name && each.tenant == tenant);
        if is_declared && !is_added && tenant.is_none() {
            return Err(Error::conflict(format!("{name:?} comes from the nodes' --lora-modules; restart them without it")));
        }
        self.change_adapters(AdapterChange::Remove(tenant.clone(), name.clone())).await?;
        Ok(AdapterRemoved { name, tenant, removed: true })
    }

    async fn change_adapters(&self, change: AdapterChange) -> Result<(), Error> {
        const TRIES_MAX: usize = 3;
        // An election leaves unknown whether an entry was committed. A replacement does no harm if it is applied twice.
        let mut tries_left = if matches!(change, AdapterChange::Replace(_)) { TRIES_MAX } else { 1 };
        let entry = Entry::Adapters(change);

        loop {
            let term = self.proposer.raft.status().term;
            let outcome = self.change_everywhere(&entry).await;
            tries_left -= 1;
            let is_unknown = outcome.as_ref().is_err_and(|refusal| refusal.kind == ErrorKind::Unavailable);
            if !is_unknown || tries_left == 0 || self.proposer.raft.status().term == term {
                return outcome;
            }
        }
    }

    /// The adapters that a node has failed to load, unless they have been removed or replaced since.
    pub(super) fn adapter_failures(&self, details: &NodeDetails) -> Vec<AdapterFailure> {
        // The caller may hold the lock.
        let cluster = self.proposer.cluster.read_recursive();
        let offered = || cluster.adapters().iter().map(|each| &each.adapter).chain(&details.adapters);
        let current = details.adapter_failures.iter().filter(|failure| offered().any(|adapter| *adapter == failure.adapter));
        current
            .map(|failure| AdapterFailure {
                name: failure.adapter.name.clone(),
                rank: failure.rank,
                reason: failure.reason.clone(),
            })
            .collect()
    }

    /// The names of the adapters whose files a node has found nowhere.
    pub(super) fn missing_adapters(&self, details: &NodeDetails) -> Vec<String> {
        // The caller may hold the lock.
        let cluster = self.proposer.cluster.read_recursive();
        let missing = cluster.adapters().iter().filter(|each| lacks(details, &each.adapter));
        missing.map(|each| each.adapter.name.clone()).collect()
    }

    fn check_tenant(&self, tenant: Option<&str>) -> Result<(), Error> {
        let unknown = tenant.filter(|tenant| self.proposer.cluster.read().tenant(tenant).is_none());
        unknown.map_or(Ok(()), |tenant| Err(Error::not_found(format!("tenant {tenant:?}"))))
    }
}

/// Whether a node has found the files of an adapter nowhere.
fn lacks(details: &NodeDetails, adapter: &Adapter) -> bool {
    details.adapter_copies.as_ref().is_some_and(|report| report.missing().any(|digest| digest == adapter.digest))
}

fn adapter_view(RegisteredAdapter { tenant, model, adapter, .. }: &RegisteredAdapter) -> adapters::Adapter {
    adapters::Adapter {
        name: adapter.name.clone(),
        tenant: tenant.clone(),
        model: model.clone(),
        source: adapter.source.clone(),
        digest: HEXLOWER.encode(&adapter.digest.0),
        ..adapters::Adapter::default()
    }
}
