//! Serves the models that the log calls for: those of the command line that are not removed, and those that were added.
//!
//! Where both have one name, the command line counts. So a later release of the chart can take an added model into its flags.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use millrace_checkpoint::{Checkpoint, packed};
use millrace_cluster::cluster::models::{AddedModel, ModelSet};
use millrace_control::models::{Models, Served};
use millrace_net::shutdown::Shutdown;
use millrace_options::flags::{ChatTemplateSource, ModelFlags, ModelLen};
use parking_lot::Mutex;
use tracing::{info, warn};

use super::{Checkpoints, ModelFiles, ModelSpec};
use crate::cli::Flags;
use crate::dispatch::Dispatcher;
use crate::state::SharedCluster;

/// Below the replica's directory. It holds only what can be unpacked from the log again.
const DIRECTORY: &str = "models";
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a model could not be opened, as on a full disk.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) struct Catalog {
    pub models: Models,
    pub checkpoints: Checkpoints,
    flags: Flags,
    cluster: SharedCluster,
    /// The models of the command line, by name.
    given: Vec<(String, ModelSpec)>,
    /// Held while models are opened.
    open: Mutex<Open>,
}

#[derive(Default)]
struct Open {
    /// Each served model, with its entry in the log and its unpacked files if it was added.
    models: BTreeMap<String, Option<(AddedModel, Unpacked)>>,
    /// The set that was last followed, and when to try again if a model of it has failed.
    followed: ModelSet,
    retry_at: Option<Instant>,
}

/// A directory that is deleted with this value.
struct Unpacked(PathBuf);

impl Drop for Unpacked {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl Catalog {
    /// Opens the models of the command line. Blocks while it reads their weights.
    pub(crate) fn open(flags: Flags, cluster: SharedCluster) -> Result<Self> {
        let (mut given, mut all, mut checkpoints) = (Vec::<(String, ModelSpec)>::new(), Vec::new(), Vec::new());
        for (flag, spec) in flags.models.specs(&flags)? {
            let (served, checkpoint) = spec.open(&flags).with_context(|| format!("{flag} {}", spec.path.display()))?;
            let name = served.name();
            ensure!(given.iter().all(|(other, _)| other != name), "--serve: two models are named {name:?}");
            given.push((name.to_owned(), spec));
            all.push(served);
            checkpoints.push(checkpoint);
        }
        if let Some(name) = given[0].1.other_names.iter().find(|name| given.iter().any(|(other, _)| other == *name)) {
            bail!("--served-model-name: two models are named {name:?}");
        }

        let _ = std::fs::remove_dir_all(flags.dir.join(DIRECTORY));
        let open = Open { models: given.iter().map(|(name, _)| (name.clone(), None)).collect(), ..Open::default() };
        let catalog =
            Self { models: Models::new(all), checkpoints: Checkpoints::default(), flags, cluster, given, open: Mutex::new(open) };
        for (served, checkpoint) in catalog.models.iter().zip(checkpoints) {
            catalog.checkpoints.add(ModelFiles::new(served.clone(), checkpoint, catalog.flags.api.runner()));
        }
        Ok(catalog)
    }

    pub(crate) fn is_on_command_line(&self, name: &str) -> bool {
        self.given.iter().any(|(own, _)| own == name)
    }

    /// Whether the log calls for a model of this name. It may not be open yet.
    pub(crate) fn is_wanted(&self, name: &str) -> bool {
        self.wanted(self.cluster.read().model_set()).iter().any(|(own, _)| *own == name)
    }

    /// Whether a model that is about to be added can be opened. Blocks.
    pub(crate) fn check(&self, model: &AddedModel) -> Result<()> {
        self.open_added(model).map(drop)
    }

    /// Follows the log until shutdown. A replica that replays it would open models that a later entry removes, so it waits.
    pub(crate) async fn keep_following(self: Arc<Self>, dispatcher: Dispatcher, shutdown: Shutdown) {
        while tokio::time::timeout(LOOK_INTERVAL, shutdown.wait()).await.is_err() {
            if dispatcher.fresh().is_err() {
                continue;
            }
            let is_current = self.open.try_lock().is_some_and(|open| open.is_current(self.cluster.read().model_set()));
            if !is_current {
                self.clone().follow().await;
            }
            dispatcher.note_models_followed();
        }
    }

    /// Serves the models of the applied state.
    pub(crate) async fn follow(self: Arc<Self>) {
        let _ = tokio::task::spawn_blocking(move || self.open_and_close()).await;
    }

    fn open_and_close(&self) {
        let mut open = self.open.lock();
        let set = self.cluster.read().model_set().clone();
        if open.is_current(&set) {
            return;
        }
        let wanted = self.wanted(&set);

        let is_unwanted = |name: &String, own: &mut Option<(AddedModel, Unpacked)>| {
            !wanted.contains(&(name.as_str(), own.as_ref().map(|(model, _)| model)))
        };
        for (name, added) in open.models.extract_if(.., is_unwanted) {
            self.models.iter().filter(|served| served.name() == name).for_each(|served| served.remove());
            self.checkpoints.remove(&name);
            if added.is_none() {
                warn!(model = name, "the command line names this model, but it was removed; `millctl model add` serves it again");
            }
            info!(model = name, "the model is removed");
        }

        open.retry_at = None;
        for (name, added) in wanted {
            if open.models.contains_key(name) {
                continue;
            }
            match self.serve(name, added) {
                Ok(unpacked) => drop(open.models.insert(name.to_owned(), added.cloned().zip(unpacked))),
                Err(error) => {
                    warn!(model = name, error = format!("{error:#}"), "the model cannot be opened");
                    open.retry_at = Some(Instant::now() + RETRY_INTERVAL);
                }
            }
        }
        open.followed = set;
    }

    /// The name of each model that is to be served, and its entry if it was added.
    fn wanted<'a>(&'a self, set: &'a ModelSet) -> Vec<(&'a str, Option<&'a AddedModel>)> {
        let given = self.given.iter().map(|(name, _)| name).filter(|name| !set.removed.contains(name));
        let mut wanted = Vec::from_iter(given.map(|name| (name.as_str(), None)));
        for model in &set.added {
            if wanted.iter().all(|(name, _)| *name != model.name) {
                wanted.push((&model.name, Some(model)));
            }
        }
        wanted
    }

    fn serve(&self, name: &str, added: Option<&AddedModel>) -> Result<Option<Unpacked>> {
        let ((served, checkpoint), unpacked) = match added {
            Some(model) => self.open_added(model).map(|(opened, unpacked)| (opened, Some(unpacked)))?,
            None => {
                let (_, spec) = self.given.iter().find(|(own, _)| own == name).expect("a wanted model is given or added");
                (spec.open(&self.flags)?, None)
            }
        };

        // The files come first, since a request that finds the model asks for them.
        let served = Arc::new(served);
        self.checkpoints.add(ModelFiles::new(served.clone(), checkpoint, self.flags.api.runner()));
        self.models.add(served);
        info!(model = name, "the model is added");
        Ok(unpacked)
    }

    fn open_added(&self, model: &AddedModel) -> Result<((Served, Checkpoint), Unpacked)> {
        let files = self.cluster.read().model_files(&model.files).context("its files have not been uploaded")?;
        let unpacked = Unpacked(self.flags.dir.join(DIRECTORY).join(format!("{:016x}", rand::random::<u64>())));
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&unpacked.0)
            .with_context(|| unpacked.0.display().to_string())?;
        let path = packed::unpack(&files, &unpacked.0).context("unpacking its files")?;

        let opened = spec_of(model, &path)?.open(&self.flags)?;
        if path.is_file() {
            // A GGUF file stays mapped. A backup of the directory would fill its holes, and be as large as the weights.
            std::fs::remove_dir_all(&unpacked.0)?;
        }
        Ok((opened, unpacked))
    }
}

impl Open {
    fn is_current(&self, set: &ModelSet) -> bool {
        self.followed == *set && self.retry_at.is_none_or(|at| Instant::now() < at)
    }
}

fn spec_of(model: &AddedModel, path: &Path) -> Result<ModelSpec> {
    Ok(ModelSpec {
        name: Some(model.name.clone()),
        path: path.to_owned(),
        dtype: Some(model.dtype.parse().map_err(anyhow::Error::msg)?),
        kv_dtype: Some(model.kv_dtype.parse().map_err(anyhow::Error::msg)?),
        block_tokens: Some(model.block_tokens),
        served: ModelFlags { max_model_len: model.max_model_len.map(ModelLen::Tokens), ..ModelFlags::default() },
        chat_template: model.chat_template.clone().map(ChatTemplateSource),
        is_unpacked: true,
        ..ModelSpec::default()
    })
}
