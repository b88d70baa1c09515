//! New certificates for processes that have one, from the same authority; with `--wait`, until every running one shows its new one.
//!
//! Certificates are replaced on the disk that this runs on. Where processes run elsewhere, their folders must be carried there; `--wait`
//! then ends when that is done.

use std::collections::BTreeMap;
use std::time::SystemTime;

use anyhow::{Context, Result};
use futures_util::future::join_all;
use millrace_admin::Request;
use millrace_admin::status::Status;
use millrace_net::dial::Dialer;
use millrace_net::pki::{Authority, Leaf};
use millrace_types::message::Role;

use super::{Certificate, RotateArgs, folders, print};
use crate::ask::Asker;
use crate::cluster_file::{ClusterFile, FILE};
use crate::context::{Reach, Resolve, Which};
use crate::dates::days_left;
use crate::exit::Exit;
use crate::table::{Column, Tone, cell, column, text};

/// What became of each: its state is `would be issued`, `issued`, `in use` or `not running`.
const COLUMNS: &[Column] = &[
    column("NAME", "name"),
    column("ROLE", "role"),
    column("VALID UNTIL", "valid_until"),
    column("STATE", "state").by(|state| cell(text(state)).tone(if state == "in use" { Tone::Good } else { Tone::Plain })),
];

pub(super) async fn run(args: &RotateArgs) -> Result<()> {
    let authority = Authority::load(&args.dir).context("only the authority can issue")?;
    let mut rotated = choose(args)?;
    if args.dry_run {
        rotated.iter_mut().for_each(|one| one.state = "would be issued".into());
        return print(args.shape, "rotated", COLUMNS, &rotated);
    }
    // Found before anything changes: a wait that cannot begin should not leave half of the work done.
    let reach = args.wait.wait.then(|| reach(args)).transpose()?;
    for one in &mut rotated {
        let (name, role) = one.name.as_deref().zip(Role::parse(&one.role)).context("a certificate without an identity")?;
        if one.is_shared() { authority.issue_shared(role, &one.folder) } else { authority.issue(role, name, &one.folder) }?;
        *one = Certificate { state: "issued".into(), ..Certificate::load(&one.folder) };
    }
    let waited = match reach {
        Some(reach) => wait_for(&reach, args, &mut rotated).await,
        None => Ok(()),
    };
    // Whoever waits in vain has new certificates all the same, and must know whose.
    print(args.shape, "rotated", COLUMNS, &rotated)?;
    waited
}

/// The certificates that are meant, valid or not.
fn choose(args: &RotateArgs) -> Result<Vec<Certificate>> {
    let mut chosen = Vec::new();
    // A `tls.crt` belongs to another issuer.
    for folder in folders(&args.dir)?.iter().filter(|folder| **folder != args.dir && folder.join("cert.pem").exists()) {
        let Ok((_, leaf)) = Leaf::load(folder) else { continue };
        let certificate = Certificate::load(folder);
        let named = args.names.is_empty() || args.names.iter().any(|name| certificate.is_called(name));
        let soon = args.within.is_none_or(|days| days_left(leaf.valid_until, SystemTime::now()) < days);
        if named && soon {
            chosen.push(certificate);
        }
    }
    let found = |name: &&String| chosen.iter().any(|who| who.is_called(name));
    match args.names.iter().find(|name| !found(name)) {
        Some(name) if args.within.is_none() => {
            let hint = "`millctl certs show` lists them; `millctl certs issue` makes a first one";
            Err(Exit::NotFound.hinted(format!("no certificate of {name:?} under {}", args.dir.display()), hint))
        }
        _ => Ok(chosen),
    }
}

/// The cluster whose certificates these are.
fn reach(args: &RotateArgs) -> Result<Reach> {
    if args.context.is_some() {
        return Which { context: args.context.clone(), ..Which::default() }.resolve();
    }
    let dir = args.dir.canonicalize().with_context(|| args.dir.display().to_string())?;
    match dir.parent().filter(|parent| parent.join(FILE).exists()) {
        Some(parent) => Ok(Reach::local(parent, &ClusterFile::load(parent)?)),
        None => Which::default().resolve(),
    }
}

/// Whom to shake hands with, by name.
async fn targets(asker: &mut Asker, reach: &Reach) -> BTreeMap<String, Dialer> {
    let mut targets = BTreeMap::new();
    for door in &reach.doors {
        if let (Some(name), Ok(target)) = (&door.name, door.target()) {
            targets.insert(name.clone(), target);
        }
    }
    // Without an answer only the replicas that we know are looked at.
    let status = asker.ask(&Request::Status).await;
    for (name, target) in told(&status.unwrap_or_default()) {
        targets.entry(name).or_insert(target);
    }
    targets
}

/// Whom the cluster names: its replicas, of which a context may not know the latest, and the nodes that live.
fn told(status: &Status) -> Vec<(String, Dialer)> {
    let replicas = status.members.iter().filter_map(|member| {
        let addr = member.address.as_ref()?.parse().ok()?;
        Some((member.name.clone(), Dialer::new(addr, Role::Coordinator, Some(member.name.clone()))))
    });
    let nodes = status
        .nodes
        .iter()
        .filter(|node| node.is_alive())
        .filter_map(|node| Some((node.name.clone(), crate::nodes::target(node)?)));
    replicas.chain(nodes).collect()
}

async fn wait_for(reach: &Reach, args: &RotateArgs, rotated: &mut [Certificate]) -> Result<()> {
    let mut asker = Asker::to(reach)?;
    let targets = targets(&mut asker, reach).await;
    let named: Vec<String> = folders(&args.dir)?.iter().filter_map(|folder| Some(Leaf::load(folder).ok()?.0.name)).collect();
    // A role certificate is expected of every process of the role that has none of its own.
    let holders = |one: &Certificate| {
        let holds = |(name, target): &(&String, &Dialer)| match one.is_shared() {
            true => target.role.as_str() == one.role && !named.contains(name),
            false => one.is_called(name),
        };
        targets.iter().filter(holds).collect::<Vec<_>>()
    };
    let runs = |one: &Certificate| !holders(one).is_empty();
    for one in rotated.iter_mut().filter(|one| !runs(one) && one.role != Role::Admin.as_str()) {
        one.state = "not running".into();
    }
    let result = args.wait.until("not every process shows its new certificate", async || {
        let looks = rotated.iter_mut().filter(|one| one.state == "issued" && runs(one)).map(|one| look(&asker, holders(one), one));
        let missing: Vec<String> = join_all(looks).await.into_iter().flatten().collect();
        Ok(if missing.is_empty() { Ok(()) } else { Err(missing.join("; ")) })
    });
    let result = result.await;
    asker.close().await;
    result
}

/// Looks at what the holders of a certificate show; says what is missing.
async fn look(asker: &Asker, holders: Vec<(&String, &Dialer)>, one: &mut Certificate) -> Option<String> {
    for (name, target) in holders {
        match asker.handshake(target).await {
            Ok(leaf) if Some(&leaf.serial) == one.serial.as_ref() => {}
            Ok(_) => return Some(format!("{name} still shows its former one")),
            Err(error) => return Some(format!("{name}: {error}")),
        }
    }
    one.state = "in use".into();
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use std::path::Path;
    use std::time::Duration;

    use super::super::{init, issue};
    use super::*;
    use crate::output::{Shape, Wait};

    fn args(dir: &Path, names: &[&str]) -> RotateArgs {
        RotateArgs {
            names: names.iter().map(ToString::to_string).collect(),
            dir: dir.to_owned(),
            within: None,
            dry_run: false,
            context: None,
            wait: Wait { wait: false, timeout: 1.0 },
            shape: Shape::default(),
        }
    }

    #[test]
    fn who_joined_later_is_looked_at_and_who_is_dead_is_not() {
        let node = |name: &str, state: &str| json!({"name": name, "kind": "decode", "state": state, "address": "10.0.0.9:1"});
        let members = json!([{"name": "c-4", "address": "10.0.0.4:7000"}, {"name": "c-5", "address": null}]);
        let status = json!({"members": members, "nodes": [node("d-1", "up"), node("d-2", "dead")]});
        let told: BTreeMap<String, Dialer> = told(&serde_json::from_value(status).unwrap()).into_iter().collect();
        assert_eq!(told.keys().collect::<Vec<_>>(), ["c-4", "d-1"]);
        assert_eq!((told["c-4"].address.literal().unwrap().port(), told["c-4"].role), (7000, Role::Coordinator));
    }

    #[tokio::test]
    async fn those_that_are_named_get_new_ones_with_the_same_identity() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path();
        init(dir, "x").unwrap();
        let authority = Authority::load(dir).unwrap();
        for (role, name) in [(Role::Decode, "d1"), (Role::Admin, "op")] {
            issue(&authority, dir, role, name).unwrap();
        }
        let serial = |name: &str| Leaf::load(&dir.join(name)).unwrap();
        let before = (serial("d1"), serial("op"));
        run(&RotateArgs { dry_run: true, ..args(dir, &[]) }).await.unwrap();
        run(&RotateArgs { within: Some(5), ..args(dir, &[]) }).await.unwrap();
        assert_eq!((serial("d1"), serial("op")), before, "neither changes anything");
        run(&args(dir, &["d1"])).await.unwrap();
        assert_eq!((serial("d1").0, serial("op")), (before.0.0, before.1));
        assert_ne!(serial("d1").1.serial, before.0.1.serial);
        assert_eq!(Exit::of(&run(&args(dir, &["nobody"])).await.unwrap_err()), Exit::NotFound);
        // An expired one is what rotation is for.
        let long_ago = SystemTime::now() - Duration::from_secs(10 * 86_400);
        authority.issue_at(Role::Decode, "d1", &dir.join("d1"), long_ago, Duration::from_secs(86_400)).unwrap();
        run(&RotateArgs { within: Some(5), ..args(dir, &[]) }).await.unwrap();
        assert_eq!(Certificate::load(&dir.join("d1")).state, "valid");
    }
}
