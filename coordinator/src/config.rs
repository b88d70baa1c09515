//! The command line of a replica, parsed once into values that cannot be wrong.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use millrace_cluster::cluster::Cluster;
use millrace_types::address::HostPort;
use millrace_types::ids::ReplicaId;

use crate::cli::Flags;
use millrace_log::{CLUSTER_ID_BYTES_MAX, LEARNERS_MAX, VOTERS_MAX};

/// Longest name of a process, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// A valid configuration.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The command line.
    pub flags: Flags,
    /// This replica.
    pub(crate) me: ReplicaId,
    /// All of `--peers`.
    pub(crate) peers: BTreeMap<ReplicaId, HostPort>,
    /// Whether `--auto-join` decided to create a new cluster.
    pub(crate) bootstraps: bool,
    /// What all replicas' names begin with, before "-" and the number.
    family: String,
}

impl ReplicaConfig {
    /// Checks what the flags promise one another.
    ///
    /// # Errors
    /// Names the flag that is wrong.
    pub fn new(flags: Flags) -> anyhow::Result<Self> {
        let mut all = BTreeMap::new();
        for (id, address) in flags.peers.iter().cloned() {
            ensure!(all.insert(ReplicaId(id), address).is_none(), "--peers names replica {id} twice");
        }
        let learners = all.keys().filter(|id| flags.is_learner(id.0)).count();
        ensure!(all.len() - learners <= VOTERS_MAX, "--peers: at most {VOTERS_MAX} replicas that vote");
        // A voter that is replaced is a learner at first.
        ensure!(learners < LEARNERS_MAX, "--peers: at most {} replicas above --voters", LEARNERS_MAX - 1);
        ensure!(learners == 0 || learners < all.len(), "--voters: every replica of --peers has a higher id");
        let me = ReplicaId(flags.id);
        ensure!(me.0 != 0, "--id: replica numbers start at 1; in a StatefulSet, set `ordinals.start: 1`");
        if flags.auto_join {
            ensure!(all.contains_key(&me), "--auto-join: --id {me} is not one of --peers");
            ensure!(all.keys().all(|id| id.ordinal() == *id), "--auto-join: --peers must have numbers below {}", ReplicaId::STRIDE);
        }
        let peers = all.clone();
        let listed = all.remove(&me).is_some();
        ensure!(
            listed || flags.join,
            "--id {} is not one of --peers; a replica that was added later is always started with --join",
            flags.id
        );
        ensure!(!flags.join || !all.is_empty(), "--peers: --join needs a replica to join");
        ensure!(
            flags.scale_to_zero_after.is_none() || flags.scale_from_zero_timeout > 0,
            "--scale-to-zero-after needs a --scale-from-zero-timeout above 0"
        );
        ensure!(!flags.api.request_history.has_idle_ttl(), "--request-history-ttl needs a --request-history-size above 0");
        check_name("--name", &flags.name, NAME_BYTES_MAX)?;
        check_name("--cluster", &flags.cluster, CLUSTER_ID_BYTES_MAX)?;
        let family = flags.name.strip_suffix(&format!("-{}", flags.id)).filter(|family| !family.is_empty());
        let family =
            family.with_context(|| format!("--name {:?} must end in \"-{}\", as --id says", flags.name, flags.id))?.to_owned();
        Ok(Self { flags, me, peers, bootstraps: false, family })
    }

    /// The name of a replica, as its certificate must say.
    pub(crate) fn replica_name(&self, id: ReplicaId) -> String {
        format!("{}-{}", self.family, self.listed_as(id))
    }

    /// A replica's address in `--peers`.
    pub(crate) fn peer(&self, id: ReplicaId) -> Option<&HostPort> {
        self.peers.get(&self.listed_as(id))
    }

    fn listed_as(&self, id: ReplicaId) -> ReplicaId {
        if self.flags.auto_join { id.ordinal() } else { id }
    }

    /// The number of the replica of this name, whether there is one or not.
    pub(crate) fn replica_of(&self, name: &str) -> Option<ReplicaId> {
        let id = name.strip_prefix(&self.family)?.strip_prefix('-')?.parse().ok().map(ReplicaId)?;
        (id != ReplicaId(0) && self.replica_name(id) == name).then_some(id)
    }

    /// The first voters, ascending; none for a replica that joins.
    pub(crate) fn founders(&self) -> Vec<u64> {
        if self.bootstraps {
            return vec![self.me.0];
        }
        if self.flags.join || self.flags.auto_join {
            return Vec::new();
        }
        self.peers.keys().map(|id| id.0).collect()
    }

    /// How other processes reach this replica's endpoint: as `--peers` says; if that names others only, as the operator said who added it,
    /// which is in the log; else where it listens.
    pub(crate) fn address(&self, cluster: &Cluster) -> String {
        let listed = self.peer(self.me).map(ToString::to_string);
        let somewhere = |address: &String| address.parse().is_ok_and(|address: HostPort| !address.is_unspecified());
        let told = || cluster.member(self.me).map(|member| member.address.clone()).filter(somewhere);
        listed.or_else(told).unwrap_or_else(|| self.flags.listen.to_string())
    }
}

fn check_name(what: &str, name: &str, bytes_max: usize) -> anyhow::Result<()> {
    ensure!(!name.is_empty() && name.len() <= bytes_max, "{what}: 1 to {bytes_max} bytes");
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    ensure!(name.chars().all(plain), "{what}: only letters, digits, '-', '_' and '.'");
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use millrace_cluster::cluster::{Command, MemberChange};

    use super::*;

    fn args(peers: &str, id: &str) -> Result<Flags, clap::Error> {
        let fixed = "coordinator --name c-1 --listen 127.0.0.1:1 --dir d --certs c --cluster x --model m";
        Flags::try_parse_from(fixed.split(' ').chain(["--peers", peers, "--id", id]))
    }

    #[test]
    fn peers_name_every_replica_once() {
        let config = ReplicaConfig::new(args("2=127.0.0.1:2,1=127.0.0.1:1", "1").unwrap()).unwrap();
        assert_eq!(config.founders(), [1, 2]);
        assert_eq!(config.peers.keys().copied().collect::<Vec<_>>(), [ReplicaId(1), ReplicaId(2)]);
        assert_eq!((config.replica_name(ReplicaId(2)), config.replica_of("c-2")), ("c-2".into(), Some(ReplicaId(2))));
        assert_eq!((config.replica_of("c-7"), config.replica_of("x-2")), (Some(ReplicaId(7)), None));
        assert_eq!((config.replica_of("c-0"), config.replica_of("c-02"), config.replica_of("c")), (None, None, None));
        assert!(ReplicaConfig::new(args("2=127.0.0.1:2", "1").unwrap()).is_err());
        assert!(ReplicaConfig::new(args("2=127.0.0.1:2", "2").unwrap()).is_err(), "c-1 is not replica 2's name");
        assert!(ReplicaConfig::new(args("1=127.0.0.1:2,1=127.0.0.1:3", "1").unwrap()).is_err());
        assert!(args("1=nowhere", "1").is_err());
    }

    #[test]
    fn who_joins_need_not_be_listed() {
        let joins = |peers, id| ReplicaConfig::new(Flags { join: true, name: format!("c-{id}"), ..args(peers, id).unwrap() });
        let config = joins("2=127.0.0.1:2,1=127.0.0.1:1", "4").unwrap();
        assert_eq!((config.founders(), config.peers.len()), (vec![], 2));
        let mut cluster = Cluster::new();
        assert_eq!(config.address(&cluster), "127.0.0.1:1", "where it listens");
        let (replica, name, address) = (ReplicaId(4), "c-4".to_owned(), "10.0.0.4:7000".to_owned());
        cluster.apply_entry(1, &Command::Members(MemberChange::Add { replica, name, address }).into());
        assert_eq!(config.address(&cluster), "10.0.0.4:7000", "as the operator said");
        assert!(joins("4=127.0.0.1:4", "4").is_err(), "nobody to join");
        assert!(joins("1=127.0.0.1:1", "0").is_err());
    }

    #[test]
    fn a_model_comes_from_either_flag_and_peers_may_have_host_names() {
        let fixed = "coordinator --id 1 --name c-1 --listen 127.0.0.1:1 --dir d --certs c --cluster x --peers 1=localhost:1";
        let parse = |more: &[&'static str]| Flags::try_parse_from(fixed.split(' ').chain(more.iter().copied()));
        assert_eq!(parse(&["--serve", "m=p"]).unwrap().model, None);
        assert_eq!(ReplicaConfig::new(parse(&["--model", "m"]).unwrap()).unwrap().address(&Cluster::new()), "localhost:1");
        assert_eq!(parse(&[]).unwrap_err().exit_code(), 2);
    }

    #[test]
    fn an_idle_time_is_refused_where_no_request_would_wait_for_a_node() {
        let fixed =
            "coordinator --id 1 --name c-1 --listen 127.0.0.1:1 --dir d --certs c --cluster x --peers 1=localhost:1 --model m";
        let config = |more: &str| {
            ReplicaConfig::new(Flags::parse_from(format!("{fixed} --scale-to-zero-after=5 {more}").split_whitespace()))
        };
        for more in ["", "--scale-from-zero-timeout=0"] {
            assert!(config(more).err().unwrap().to_string().starts_with("--scale-to-zero-after needs"));
        }
        assert_eq!(config("--scale-from-zero-timeout=60").unwrap().flags.scale_to_zero().unwrap().idle.as_secs(), 5);
    }

    #[test]
    fn names_are_plain() {
        assert!(check_name("x", "prefill-0", 64).is_ok());
        for bad in ["", "a b", "a/b", "ü"] {
            assert!(check_name("x", bad, 64).is_err(), "{bad:?}");
        }
    }
}
