//! Weights from peers: a node that lacks its model gets it from the nodes that have it, and later offers it in turn.
//!
//! `coordinators` asks who has it, `seeker` decides what to do about the answers, `fetch` receives and `offer` sends. What is verified,
//! and how, is in [`millrace_checkpoint::hub::peers`]. A download from the Hub is left to the engine, which opens the model by its id.

mod coordinators;
mod fetch;
mod offer;
mod seeker;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use millrace_checkpoint::HfOverrides;
use millrace_checkpoint::hub::peers::Agreed;
use millrace_checkpoint::hub::{Hub, ModelId};
use millrace_options::{CLUSTER_MODEL, NodeFlags};
use millrace_types::message::{Hello, WeightsAnswer, WeightsQuery, WeightsSource};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use self::coordinators::Coordinators;
use self::fetch::Fetcher;
pub(super) use self::offer::{KvTraffic, Offer};
use self::seeker::{Heard, Seeker, Step};
use super::health::{Phase, Status};
use millrace_net::endpoint::{Endpoint, EndpointConfig};
use millrace_net::pki::Identity;
use millrace_net::shutdown::Shutdown;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A claim is renewed for this long after its node is ready, so that every coordinator lists the node before the claim ends.
const CLAIM_LINGER: Duration = Duration::from_secs(10);

/// One host's way to its model.
pub(super) struct Weights {
    /// `None` on a follower, which binds one when it has to.
    endpoint: Option<Endpoint>,
    pub(super) status: watch::Sender<Status>,
    /// The hosts of a node wait for each other, so none of them may wait for a claim.
    is_alone: bool,
    /// What the engine was told to open, unless the model is not offered.
    opened: OnceLock<(PathBuf, HfOverrides)>,
}

/// What `--model` asks for.
enum Wanted {
    Cluster,
    /// `commit` is `None` if the Hub did not say which one the id names.
    Id {
        id: ModelId,
        commit: Option<String>,
    },
}

impl Weights {
    pub(super) fn new(endpoint: Option<Endpoint>, status: watch::Sender<Status>, hosts: usize) -> Arc<Self> {
        Arc::new(Self { endpoint, status, is_alone: hosts == 1, opened: OnceLock::new() })
    }

    /// `node` with the model that the engine is to open. Blocks.
    pub(super) fn fetch(
        &self,
        (runtime, shutdown): (&Handle, &Shutdown),
        node: &NodeFlags,
        overrides: &HfOverrides,
    ) -> Result<NodeFlags> {
        let (mut node, hub) = (node.clone(), Hub::from_env());
        let is_cluster = node.model == Path::new(CLUSTER_MODEL) && !node.model.exists();
        if node.no_peer_weights {
            ensure!(!is_cluster, "--model {CLUSTER_MODEL} takes the model from other nodes, which --no-peer-weights forbids");
            return Ok(node);
        }
        let missing = ModelId::of_missing_path(&node.model).filter(|id| hub.cached(id).is_none());
        if let Some(wanted) = missing.map(|id| Wanted::of(&hub, id)).or(is_cluster.then_some(Wanted::Cluster)) {
            // This may take hours, and a leader otherwise watches its parent only once it has loaded.
            if node.exit_with_parent {
                shutdown.on_stdin_end().context("watching standard input")?;
            }
            let progress = runtime.spawn(log_progress(self.status.subscribe()));
            let found = runtime.block_on(self.seek(&node, &wanted, (hub, overrides.clone())));
            progress.abort();
            self.status.send_modify(|status| status.phase = Phase::Loading);
            if let Some((path, name)) = found? {
                node.model = path;
                node.model_name = node.model_name.or(is_cluster.then_some(name));
            }
        }
        self.opened.get_or_init(|| (node.model.clone(), overrides.clone()));
        Ok(node)
    }

    /// Once the engine has opened the model.
    pub(super) fn offer(&self) -> Option<Offer> {
        let (model, overrides) = self.opened.get()?;
        let hub = Hub::from_env();
        let path = match ModelId::of_missing_path(model) {
            Some(id) => hub.cached(&id)?,
            None => hub.resolve(model, millrace_checkpoint::hub::Files::All, &|_| ()).ok()?,
        };
        Some(Offer::new(path, overrides.clone()))
    }

    /// The model's path and served name, or `None` if it has to come from the Hub.
    async fn seek(
        &self,
        node: &NodeFlags,
        wanted: &Wanted,
        (hub, overrides): (Hub, HfOverrides),
    ) -> Result<Option<(PathBuf, String)>> {
        let endpoint = self.endpoint.clone().map_or_else(|| bind_for_follower(node), Ok)?;
        let hello = Hello::for_weights(endpoint.me().cluster.clone(), endpoint.me().name.clone(), rand::random());
        let query = WeightsQuery {
            model: node.model_name.clone().or_else(|| wanted.id().map(ModelId::name)).unwrap_or_default(),
            claims: false,
            zone: node.zone.clone().unwrap_or_default(),
        };
        let mut coordinators = Coordinators::new(endpoint.clone(), hello.clone(), &node.coordinators, query);
        let may_download = !hub.offline && matches!(wanted, Wanted::Id { commit: Some(_), .. });
        let timeout = Duration::from_secs(node.peer_weights_timeout.into());
        let mut seeker = Seeker::new(Instant::now(), timeout, may_download, self.is_alone);
        let mut fetcher = Fetcher::new(endpoint, hello, (hub.clone(), overrides), self.status.clone());
        let mut claims = false;
        loop {
            self.status.send_modify(|status| status.phase = Phase::AwaitingWeights);
            let round = coordinators.ask(claims).await;
            let offers: Vec<_> = round.answers.iter().filter_map(|answer| wanted.offered(answer, &fetcher)).collect();
            if let Some(found) = offers.iter().find_map(|offer| Some((hub.cached(&offer.id)?, offer.model.clone()))) {
                return Ok(Some(found));
            }
            if let Some(offer) = offers.into_iter().find(|offer| !offer.sources.is_empty()) {
                if let Some(path) = fetcher.fetch(&offer).await? {
                    wanted.id().map_or(Ok(()), |id| hub.record(id, &offer.id.revision))?;
                    return Ok(Some((path, offer.model)));
                }
                seeker.restart(Instant::now());
                claims = false;
                sleep(POLL_INTERVAL).await;
                continue;
            }
            // Only the cluster can name this model, so the node waits for the coordinators, as it would to join.
            if round.heard == Heard::Silence && matches!(wanted, Wanted::Cluster) {
                seeker.restart(Instant::now());
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let step = seeker.next(Instant::now(), &round.heard);
            claims = step == Step::Claim;
            match (step, wanted) {
                (Step::Claim, _) => {}
                (Step::Wait, _) => sleep(POLL_INTERVAL).await,
                (Step::GiveUp(reason), Wanted::Cluster) => bail!("cannot get --model {CLUSTER_MODEL} from other nodes: {reason}"),
                (Step::GiveUp(reason), Wanted::Id { .. }) => {
                    tracing::info!(reason, "no weights from peers; using the Hub");
                    if round.heard == Heard::Granted {
                        tokio::spawn(keep_claim(coordinators, self.status.subscribe()));
                    }
                    return Ok(None);
                }
            }
        }
    }
}

/// What one coordinator's answer offers of the wanted model.
struct Offered {
    /// Its served name.
    model: String,
    /// Its place in the cache.
    id: ModelId,
    agreed: Agreed,
    sources: Vec<WeightsSource>,
}

impl Wanted {
    fn of(hub: &Hub, id: ModelId) -> Self {
        let commit = if id.is_pinned() { Ok(id.revision.clone()) } else { hub.current_commit(&id) };
        let commit = commit.inspect_err(|error| tracing::info!(%error, "the Hub did not name the model's commit")).ok();
        Self::Id { id, commit }
    }

    fn id(&self) -> Option<&ModelId> {
        if let Self::Id { id, .. } = self { Some(id) } else { None }
    }

    /// Without the Hub, the cluster's commit stands for `main`, but for no other branch or tag. Other zones are used only while
    /// this one has no source that may be tried.
    fn offered(&self, answer: &WeightsAnswer, fetcher: &Fetcher) -> Option<Offered> {
        let agreed = answer.digests.map(|(weights, tokenizer)| Agreed::new(weights, tokenizer))?;
        let place = |source: &WeightsSource| {
            let Self::Id { id, commit } = self else { return Some(ModelId::of_cluster(&answer.model, &agreed)) };
            let held: ModelId = source.origin.parse().ok().filter(|held| id.is_model_of(held))?;
            commit.as_ref().map_or(id.revision == "main", |commit| *commit == held.revision).then(|| id.at(&held.revision))
        };
        let usable = answer.sources.iter().filter(|source| fetcher.may_try(source));
        let id = match self {
            Self::Cluster => ModelId::of_cluster(&answer.model, &agreed),
            Self::Id { .. } => usable.clone().find_map(place)?,
        };
        let mut sources: Vec<_> = usable.filter(|source| place(source).as_ref() == Some(&id)).cloned().collect();
        if sources.iter().any(|source| !source.is_far) {
            sources.retain(|source| !source.is_far);
        }
        Some(Offered { model: answer.model.clone(), id, agreed, sources })
    }
}

fn bind_for_follower(node: &NodeFlags) -> Result<Endpoint> {
    let identity = Identity::load(&node.certs)?.named(&node.name)?;
    Endpoint::bind((node.listen.ip(), 0).into(), identity, EndpointConfig::default()).context("a port for fetching weights")
}

async fn log_progress(status: watch::Receiver<Status>) {
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let phase = status.borrow().phase;
        phase.weights_progress().inspect(|progress| tracing::info!("{progress}"));
    }
}

/// Other nodes wait for as long as this runs.
async fn keep_claim(mut coordinators: Coordinators, mut status: watch::Receiver<Status>) {
    let listed = async {
        if status.wait_for(|status| matches!(status.phase, Phase::Ready | Phase::Standby | Phase::CopyingAdapters)).await.is_ok() {
            sleep(CLAIM_LINGER).await;
        }
    };
    let renew = async {
        loop {
            sleep(2 * POLL_INTERVAL).await;
            coordinators.renew().await;
        }
    };
    tokio::select! {
        () = listed => {}
        () = renew => {}
    }
    coordinators.ask(false).await;
}
