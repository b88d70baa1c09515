//! What a start finds in its state directory: one line that lists it, and what becomes of the leftovers of another model.
//!
//! Settings and pins are kept, because the user may return to that model. An adapter that cannot be applied is removed, because the model
//! list would offer it.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use bytesize::ByteSize;
use millrace_admin::Request;
use millrace_admin::adapters::{Adapter, AdapterList, AdapterRemoved, AdapterRequest, Origin};
use millrace_admin::cache::CacheRequest;
use millrace_admin::config::{ConfigRequest, Settings};
use millrace_admin::models::WeightsState;
use millrace_admin::pins::{Pin, PinList};
use millrace_admin::status::Status;
use millrace_admin::tenants::{TenantList, TenantRequest};
use millrace_checkpoint::lora::LoraAdapter;
use millrace_checkpoint::{Checkpoint, HfOverrides, WeightFiles};
use millrace_files::escape::shell;
use serde::{Deserialize, Serialize};

use super::{Place, UpArgs, View, legacy};
use crate::ask::Asker;
use crate::cluster_file::{ClusterFile, load, save};
use crate::state::size_bytes;
use crate::table::or_dash;

const FILE: &str = "model.json";
pub(super) const VERSION: u32 = 1;
/// Every cluster has this tenant.
const DEFAULT_TENANT: &str = "default";
/// Names of one kind that the line lists.
const NAMES_MAX: usize = 6;

/// The model that was last served from a directory.
#[derive(Serialize, Deserialize)]
pub(super) struct LastModel {
    pub version: u32,
    pub fingerprint: String,
    /// The fingerprints for which earlier pins were made, by pin id. The Raft log has only their block hashes.
    pub pins: BTreeMap<String, String>,
    /// The directory has no record of it, so other weights may have lain at the same path.
    #[serde(skip)]
    pub is_guessed: bool,
}

/// A start that has yet to report what it restored.
pub struct Restored {
    dir: PathBuf,
    file: ClusterFile,
    /// The model's path at the last start; `None` in a new directory.
    former_model: Option<PathBuf>,
    overrides: HfOverrides,
    has_disk_cache: bool,
    /// The flag that names this server in a command.
    selector: String,
}

impl Restored {
    pub fn new(args: &UpArgs, place: &Place, selector: String) -> Self {
        Self {
            dir: place.dir.clone(),
            file: place.file.clone(),
            former_model: place.former_model.clone(),
            overrides: args.requirements().overrides,
            has_disk_cache: args.nodes.has_disk_cache(),
            selector,
        }
    }

    /// Returns the lines to print. The nodes have joined.
    pub async fn settle(&self, view: &View) -> Result<Vec<String>> {
        let mut asker = Asker::new(&self.dir, &self.file)?;
        let lines = self.settle_with(&mut asker, view).await;
        asker.close().await;
        lines
    }

    async fn settle_with(&self, asker: &mut Asker, view: &View) -> Result<Vec<String>> {
        let status: Status = asker.ask(&Request::Status).await?;
        let model = status.models.first().cloned().unwrap_or_default();
        let fingerprint = or_dash(model.fingerprint);
        let path = self.dir.join(FILE);
        let Some(former_model) = &self.former_model else {
            save(&path, &LastModel { version: VERSION, fingerprint, pins: BTreeMap::new(), is_guessed: false })?;
            return Ok(Vec::new());
        };
        let last = load(&path, VERSION).unwrap_or_else(|_| legacy::last_model(former_model, &self.file.model, &fingerprint));
        let is_other_model = last.fingerprint != fingerprint;
        let mut notes = Vec::new();

        for loaded in status.models.iter().flat_map(|model| &model.loaded_weights) {
            let own = self.file.nodes.iter().find(|node| loaded.nodes.contains(&node.name));
            if let Some(node) = own.filter(|_| loaded.state == WeightsState::Standby) {
                let command = format!("millctl model switch {} {}", node.name, self.selector);
                notes.push(format!("{} is switched to another machine's weights; `{command}` serves these", loaded.model));
            }
        }

        let tenants: TenantList = asker.ask(&Request::Tenants(TenantRequest::List)).await?;
        let tenants = tenants.tenants.iter().map(|tenant| tenant.name.clone()).filter(|name| name != DEFAULT_TENANT);

        let settings: Settings = asker.ask(&Request::Config(ConfigRequest::Get { key: None })).await?;
        let changed = settings.settings.iter().filter(|setting| setting.value != setting.default);
        let settings: Vec<String> = changed.map(|setting| format!("{}={}", setting.key, setting.value)).collect();
        if is_other_model && let Some(slo) = names("the SLO", settings.iter().filter(|pair| pair.starts_with("slo.")).cloned()) {
            notes.push(format!("{slo} was set for another model; `millctl config set KEY= {}` resets a setting", self.selector));
        }

        let pins: PinList = asker.ask(&Request::Cache(CacheRequest::Pins { model: None })).await?;
        let mut made_for = BTreeMap::new();
        for pin in &pins.pins {
            let id = pin.pin.to_string();
            let origin = last.pins.get(&id).unwrap_or(&last.fingerprint).clone();
            made_for.insert(id, origin);
        }
        let idle = made_for.iter().filter(|(_, origin)| **origin != fingerprint).map(|(id, _)| id.clone());
        if let Some(idle) = names("pins", idle) {
            notes
                .push(format!("{idle}: made for another model, so unused; `millctl cache unpin ID {}` removes one", self.selector));
        }

        let mut adapters = Vec::new();
        let listed: AdapterList = asker.ask(&Request::Lora(AdapterRequest::List { tenant: None })).await?;
        for adapter in listed.adapters.iter().filter(|adapter| adapter.origin == Some(Origin::Millctl)) {
            let name = adapter.name.clone();
            if status.models.iter().all(|model| adapter.model != model.name) {
                adapters.push(format!("{name} (unused: for the model {})", adapter.model));
            } else if (is_other_model || last.is_guessed)
                && adapter.model == model.name
                && let Some(reason) = self.misfit(adapter).await
            {
                let removal = AdapterRequest::Remove { name: name.clone(), tenant: adapter.tenant.clone() };
                asker.ask::<AdapterRemoved>(&Request::Lora(removal)).await?;
                let tenant = adapter.tenant.as_ref().map(|tenant| format!(" --tenant {tenant}")).unwrap_or_default();
                let command = format!("millctl lora add {} {}{tenant}", shell(&name), shell(&adapter.source));
                notes.push(format!("removed the adapter {name}, which does not fit this model ({reason}); it was `{command}`"));
            } else {
                adapters.push(name);
            }
        }

        let parts = [
            names("tenants", tenants),
            names("settings", settings),
            names("pins", pins.pins.iter().map(pin_name)),
            names("adapters", adapters),
            names("cordons", view.cordoned.clone()),
            names("revoked nodes", view.revoked.clone()),
            self.dir.join("responses/v1").read_dir().ok().and_then(|mut tenants| tenants.next()).map(|_| "stored responses".into()),
            self.disk_cache(),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        let summary = if parts.is_empty() { "no tenants, settings, pins, adapters or cordons".into() } else { parts.join("; ") };
        let origin = if is_other_model { " from a server with another model" } else { "" };
        save(&path, &LastModel { version: VERSION, fingerprint, pins: made_for, is_guessed: false })?;
        Ok([format!("restored{origin}: {summary}")].into_iter().chain(notes.iter().map(|note| format!("note: {note}"))).collect())
    }

    /// Why an adapter cannot be applied to the model. One whose files are missing is kept, because they may come back.
    async fn misfit(&self, adapter: &Adapter) -> Option<String> {
        let source = adapter.source.clone();
        let model = self.file.model.clone();
        let overrides = self.overrides.clone();
        let check = move || {
            let checkpoint = Checkpoint::open_with(&model, WeightFiles::Required, &overrides).ok()?;
            let files = LoraAdapter::open(&source, &|_| {}).ok()?;
            files.check(&checkpoint.lora_base(&checkpoint.spec())).err().map(|error| error.to_string())
        };
        tokio::task::spawn_blocking(check).await.ok()?
    }

    /// The disk caches that no node of this start uses.
    fn disk_cache(&self) -> Option<String> {
        let is_used = |dir: &Path| self.has_disk_cache && self.file.nodes.iter().any(|node| dir.ends_with(&node.name));
        let dirs = fs::read_dir(self.dir.join("kv")).ok()?.flatten().map(|entry| entry.path());
        let unused = dirs.filter(|dir| !is_used(dir)).map(|dir| format!("{} ({})", dir.display(), ByteSize(size_bytes(&dir))));
        names("an unused disk cache, which you may delete:", unused)
    }
}

fn pin_name(Pin { pin, label, .. }: &Pin) -> String {
    if label.is_empty() { pin.to_string() } else { format!("{pin} ({})", label.escape_debug()) }
}

/// `KIND a, b and 3 more`; `None` without names.
fn names(kind: &str, names: impl IntoIterator<Item = String>) -> Option<String> {
    let names: Vec<String> = names.into_iter().collect();
    match names.len() {
        0 => None,
        1..=NAMES_MAX => Some(format!("{kind} {}", names.join(", "))),
        count => Some(format!("{kind} {} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX)),
    }
}
