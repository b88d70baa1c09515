//! The command lines of a local cluster's processes.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use millrace_admin::models::AddedModel;
use millrace_types::message::Role;

use super::model::Settings;
use super::node_args::flag;
use super::process::Spec;
use super::{Place, UpArgs};
use crate::cluster_file::{ClusterFile, CoordinatorEntry};

#[derive(Clone)]
pub(crate) struct Specs {
    args: UpArgs,
    settings: Settings,
    /// The folder of the binaries.
    bin: PathBuf,
    /// The flags that all coordinators get.
    gateway: Vec<String>,
}

impl Specs {
    /// Writes the files that the command lines refer to. The model's path in `args` is absolute.
    pub fn new(args: UpArgs, settings: Settings, bin: PathBuf, place: &Place) -> Result<Self> {
        let template = args.chat_template.as_ref().map(|source| {
            let path = place.dir.join("chat-template.jinja");
            crate::private::write(&path, &source.0).with_context(|| path.display().to_string()).map(|()| path.display().to_string())
        });
        let own = [
            flag("route", Some(&args.route)),
            args.serve_late.then(|| "--serve-late".into()),
            args.api.allow_runtime_lora_updating.then(|| "--allow-runtime-lora-updating".into()),
            args.api.allow_prefix_cache_reset.then(|| "--allow-prefix-cache-reset".into()),
            flag("max-cross-zone-gbps", args.cross_zone_bytes_per_s.map(|bytes| bytes as f64 * 8.0 / 1e9)),
            flag("model-name", args.model_name.as_ref()),
            flag("chat-template", template.transpose()?),
            flag("runner", args.api.runner()),
            flag("tool-call-parser", args.api.tool_call_parser),
            flag("reasoning-parser", args.api.reasoning_parser),
            (!args.api.sanitizes()).then(|| "--no-sanitize-control-tokens".into()),
        ];
        let names = args.served.served_model_name.iter().map(|name| flag("served-model-name", Some(name)));
        let origins = args.api.cors_origins.iter().map(|origin| flag("cors-origins", origin.to_str().ok()));
        let hosts = args.api.allowed_hosts.iter().map(|host| flag("allowed-hosts", Some(host)));
        let own = own.into_iter().chain(names).chain(origins).chain(hosts).flatten().chain(args.api.image_flags());
        let own = own.chain(args.api.defaults.flags()).chain(args.api.responses.flags(place.dir.join("responses")));
        let own = own.chain(args.api.request_history.flags()).collect();
        let other_models = args.fetched_models.iter().map(|model| model.coordinator_flag.clone()).collect();
        let gateway = [own, settings.flags(&args.model), other_models, args.keys.store(&place.dir)?].concat();
        Ok(Self { args, settings, bin, gateway })
    }

    pub fn all(&self, place: &Place) -> Result<Vec<Spec>> {
        let replicas = place.file.coordinators.iter().filter(|entry| !entry.removed).map(|entry| self.replica(place, entry));
        Ok(replicas.chain(self.nodes(place)?).collect())
    }

    pub fn replica(&self, place: &Place, entry: &CoordinatorEntry) -> Spec {
        // Founders must know all founders; once their log exists, it knows better.
        let peers = |other: &CoordinatorEntry| if entry.joined { !other.removed } else { !other.joined };
        let mut own = vec![
            format!("--id={}", entry.id),
            format!("--peers={}", addresses(&place.file, peers)),
            format!("--listen={}", entry.quic),
            format!("--dir={}", place.dir.join(&entry.name).display()),
        ];
        own.extend(entry.joined.then(|| "--join".to_owned()));
        self.spec(place, (Role::Coordinator, &entry.name), [own, self.gateway.clone()].concat())
    }

    /// The names of the nodes of each model on the command line.
    pub fn nodes_by_model(&self, file: &ClusterFile) -> BTreeMap<String, Vec<String>> {
        let mut names = Vec::from_iter(file.nodes.iter().map(|node| node.name.clone()));
        let own_nodes = names.split_off(names.len() - self.args.fetched_models.len());
        let others =
            self.args.fetched_models.iter().zip(own_nodes).map(|(model, node)| (model.shared.settings.name().into(), vec![node]));
        others.chain([(self.settings.name().into(), names)]).collect()
    }

    /// The node of a model that was added at run time. It gets the device and the cores that it would get as the last of all.
    pub fn added_node(&self, file: &ClusterFile, dir: &Path, name: &str, model: &AddedModel) -> Result<Spec> {
        let mut nodes = nodes_of(file);
        nodes.push((Role::Decode, name));
        let own = self.args.nodes.flags_with_other_models(dir, &nodes, self.args.fetched_models.len() + 1, None)?.pop();

        let mut flags = self.settings.of_added(model).node_flags(Path::new(&model.source));
        flags.extend(self.node_addresses(file).into_iter().chain(own.unwrap_or_default()));
        flags.push(format!("--cluster={}", file.cluster));
        flags.push(format!("--certs={}", super::model_nodes::certificates(dir).join(name).display()));
        let spec = Spec::new((&self.bin, dir), (Role::Decode, name), flags, !self.args.nodes.no_restart);
        Ok(Spec { env: self.args.nodes.hub.variables(), ..spec })
    }

    fn node_addresses(&self, file: &ClusterFile) -> Vec<String> {
        let ip = self.args.listen.map_or(IpAddr::from(Ipv4Addr::LOCALHOST), |listen| listen.ip());
        vec![
            format!("--coordinators={}", addresses(file, |entry| !entry.removed)),
            format!("--listen={}", SocketAddr::new(ip, 0)),
            "--health=127.0.0.1:0".into(),
        ]
    }

    fn nodes(&self, place: &Place) -> Result<Vec<Spec>> {
        let (nodes, common) = (nodes_of(&place.file), self.node_addresses(&place.file));
        let others = &self.args.fetched_models;
        let mut models = vec![self.settings.node_flags(&self.args.model); nodes.len() - others.len()];
        models.extend(others.iter().map(|other| other.shared.settings.node_flags(&other.path)));
        // Mock engines sleep, and baseline policies keep every node busy. Nodes that join from elsewhere have no group.
        let core_group = (self.args.route == "auto" && self.args.checksum_engine.is_none()).then(|| u64::from(std::process::id()));
        let own = self.args.nodes.flags_with_other_models(&place.dir, &nodes, others.len(), core_group)?;
        let flags = models.into_iter().zip(own).map(|(model, own)| [model, common.clone(), own].concat());
        Ok(nodes.into_iter().zip(flags).map(|(node, flags)| self.spec(place, node, flags)).collect())
    }

    fn spec(&self, place: &Place, (kind, name): (Role, &str), mut flags: Vec<String>) -> Spec {
        flags.push(format!("--cluster={}", place.file.cluster));
        flags.push(format!("--certs={}", place.file.certs.join(name).display()));
        Spec::new((&self.bin, &place.dir), (kind, name), flags, !self.args.nodes.no_restart)
    }
}

fn nodes_of(file: &ClusterFile) -> Vec<(Role, &str)> {
    let kind = |kind: &str| if kind == Role::Prefill.as_str() { Role::Prefill } else { Role::Decode };
    file.nodes.iter().map(|node| (kind(&node.kind), node.name.as_str())).collect()
}

/// Replicas as `--peers` and `--coordinators` take them.
pub fn addresses(file: &ClusterFile, of: impl Fn(&CoordinatorEntry) -> bool) -> String {
    let chosen = file.coordinators.iter().filter(|entry| of(entry));
    chosen.map(|entry| format!("{}={}", entry.id, entry.quic)).collect::<Vec<_>>().join(",")
}
