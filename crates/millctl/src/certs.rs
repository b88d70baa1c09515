//! `millctl certs`: a cluster's authority in a folder, and each process's certificate in a folder of its own below it.
//!
//! Running processes look at their files every few seconds and use new certificates for new connections; `rotate --wait` sees that
//! they do by shaking hands with each ([`rotate`]).

mod rotate;

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use anyhow::{Context, Result};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use millrace_net::pki::{ANY_NAME, Authority, Identity, Leaf, has_certificate};
use millrace_types::message::Role;
use serde::Serialize;
use serde_json::json;

use super::dates::{days_left, rfc3339};
use super::exit::Exit;
use super::output::{Shape, Wait};
use super::table::{Column, Page, Tone, cell, column, text, wide};

/// Days before its end at which a certificate should be renewed.
pub(crate) const RENEW_DAYS: i64 = 30;
/// Who has a certificate.
const ROLES: [&str; 4] = ["coordinator", "prefill", "decode", "admin"];

#[derive(Subcommand, Debug)]
pub enum Certs {
    /// Create a certificate authority (CA)
    #[command(after_help = "Example:\n  millctl certs init --dir certs --cluster prod")]
    Init {
        /// Directory of the CA; created if absent
        #[arg(long)]
        dir: PathBuf,
        /// The cluster's name
        #[arg(long, default_value = "millrace")]
        cluster: String,
    },
    /// Issue or renew the certificate of one process, in DIR/NAME, or a role certificate
    #[command(after_help = "Example:\n  millctl certs issue --dir certs --role decode --name decode-1")]
    Issue {
        /// Directory of the CA
        #[arg(long)]
        dir: PathBuf,
        /// The process's role; `admin` is an operator
        #[arg(long, value_parser = PossibleValuesParser::new(ROLES).try_map(|word| Role::parse(&word).ok_or("no role")))]
        role: Role,
        /// Its name, unique in the cluster; a coordinator's ends in "-" and its number
        #[arg(long, required_unless_present = "shared")]
        name: Option<String>,
        /// Issue one certificate for all processes of the role, in DIR/ROLE; each process then chooses its own --name
        #[arg(long, conflicts_with = "name")]
        shared: bool,
    },
    /// List and verify the certificates under DIR, with their expiry dates
    #[command(after_help = "Example:\n  millctl certs show --dir certs -o wide")]
    Show {
        /// Directory of the CA, or of one certificate
        #[arg(long)]
        dir: PathBuf,
        #[command(flatten)]
        shape: Shape,
    },
    /// Issue new certificates to the processes that have one under DIR; running processes take them without a restart
    #[command(after_help = "Example:\n  millctl certs rotate --dir certs --wait --context prod")]
    Rotate(RotateArgs),
}

#[derive(Args, Clone, Debug)]
pub struct RotateArgs {
    /// Names, or roles for role certificates [default: all]
    names: Vec<String>,
    /// Directory of the CA
    #[arg(long)]
    dir: PathBuf,
    /// Only those that expire within this many days
    #[arg(long, value_name = "DAYS")]
    within: Option<i64>,
    /// Print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// The cluster that --wait checks [default: the local cluster that these certificates belong to]
    #[arg(long)]
    context: Option<String>,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    shape: Shape,
}

pub async fn run(command: Certs) -> Result<()> {
    match command {
        Certs::Init { dir, cluster } => init(&dir, &cluster),
        Certs::Issue { dir, role, name: None, .. } => issue_shared(&dir, role),
        Certs::Issue { dir, role, name: Some(name), .. } => {
            let leaf = issue(&Authority::load(&dir)?, &dir, role, &name)?;
            println!("certificate of {} {name} in {}", role.as_str(), leaf.display());
            Ok(())
        }
        Certs::Show { dir, shape } => show(&dir, shape),
        Certs::Rotate(args) => rotate::run(&args).await,
    }
}

fn init(dir: &Path, cluster: &str) -> Result<()> {
    if dir.join("ca.key").exists() {
        return Err(Exit::Conflict.error(format!("{} holds an authority already", dir.display())));
    }
    Authority::create(dir, cluster)?;
    println!("authority of cluster {cluster} in {}", dir.display());
    Ok(())
}

/// Issues the certificate of a process into its folder below the authority's; gives the folder.
pub fn issue(authority: &Authority, dir: &Path, role: Role, name: &str) -> Result<PathBuf> {
    let leaf = dir.join(name);
    authority.issue(role, name, &leaf)?;
    Ok(leaf)
}

fn issue_shared(dir: &Path, role: Role) -> Result<()> {
    let folder = dir.join(role.as_str());
    if let Some((holder, _)) = Leaf::load(&folder).ok().filter(|(holder, _)| !holder.is_shared()) {
        return Err(Exit::Conflict.error(format!("{} holds the certificate of {holder}", folder.display())));
    }
    Authority::load(dir)?.issue_shared(role, &folder)?;
    println!("role certificate of {} in {}", role.as_str(), folder.display());
    Ok(())
}

/// The folders with a certificate: `dir` itself and those below it, by name.
fn folders(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let below = entries.filter_map(|entry| entry.ok()).map(|entry| entry.path()).filter(|path| path.is_dir());
    // A mounted Secret has its files again in `..data` and `..TIMESTAMP`.
    let below = below.filter(|path| !path.file_name().unwrap_or_default().to_string_lossy().starts_with(".."));
    let mut folders: Vec<PathBuf> = std::iter::once(dir.to_owned()).chain(below).collect();
    folders.retain(|folder| has_certificate(folder));
    folders.sort();
    Ok(folders)
}

#[derive(Serialize, Clone, Debug, Default)]
struct Certificate {
    name: Option<String>,
    role: String,
    cluster: Option<String>,
    /// `valid`, or what is wrong with it.
    state: String,
    valid_until: Option<String>,
    days_left: Option<i64>,
    serial: Option<String>,
    folder: PathBuf,
}

const COLUMNS: &[Column] = &[
    column("NAME", "name"),
    column("ROLE", "role"),
    column("CLUSTER", "cluster"),
    column("VALID UNTIL", "valid_until"),
    column("DAYS", "days_left").by(|days| {
        let soon = days.as_i64().is_some_and(|days| days < RENEW_DAYS);
        cell(text(days)).tone(if soon { Tone::Warn } else { Tone::Plain })
    }),
    column("STATE", "state").by(|state| cell(text(state)).tone(if state == "valid" { Tone::Good } else { Tone::Bad })),
    wide("SERIAL", "serial"),
    column("FOLDER", "folder"),
];

impl Certificate {
    fn is_shared(&self) -> bool {
        self.name.as_deref() == Some(ANY_NAME)
    }

    /// Whether `name` on the command line selects it.
    fn is_called(&self, name: &str) -> bool {
        self.name.as_deref() == Some(name) || (self.is_shared() && self.role == name)
    }

    fn until(self, leaf: &Leaf) -> Self {
        let days_left = Some(days_left(leaf.valid_until, SystemTime::now()));
        Self { valid_until: Some(rfc3339(leaf.valid_until)), days_left, serial: Some(leaf.serial.clone()), ..self }
    }

    /// The certificate in a folder, checked as a peer would.
    fn load(folder: &Path) -> Self {
        let state = Identity::load(folder).err().map_or_else(|| "valid".into(), |error| error.to_string());
        let blank = Self { role: "-".into(), state, folder: folder.to_owned(), ..Self::default() };
        match Leaf::load(folder) {
            Ok((who, leaf)) => {
                Self { name: Some(who.name), role: who.role.as_str().into(), cluster: Some(who.cluster), ..blank }.until(&leaf)
            }
            Err(_) => blank,
        }
    }
}

/// Prints certificates, which the answer has as `what`.
fn print(shape: Shape, what: &str, columns: &[Column], certificates: &[Certificate]) -> Result<()> {
    let rows = serde_json::to_value(certificates).context("writing JSON")?;
    let page = match certificates {
        [] => Page::new().line("there is nothing to renew"),
        _ => Page::new().objects("certificate", "name", columns, &rows),
    };
    shape.print(&json!({what: rows}), &page)
}

fn show(dir: &Path, shape: Shape) -> Result<()> {
    let mut certificates: Vec<Certificate> = folders(dir)?.iter().map(|folder| Certificate::load(folder)).collect();
    if let Ok(authority) = Authority::load(dir) {
        let (role, cluster) = ("authority".into(), Some(authority.cluster().to_owned()));
        let blank = Certificate { role, cluster, state: "valid".into(), folder: dir.to_owned(), ..Certificate::default() };
        certificates.insert(0, blank.until(&authority.leaf()?));
    }
    if certificates.is_empty() {
        return Err(Exit::NotFound.error(format!("{}: no certificates", dir.display())));
    }
    let bad = certificates.iter().filter(|c| c.state != "valid").count();
    print(shape, "certificates", COLUMNS, &certificates)?;
    if bad > 0 {
        return Err(Exit::Degraded.hinted(format!("{bad} certificates are not valid"), "`millctl certs rotate` issues new ones"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_authority_issues_and_shows_and_is_not_replaced() {
        let scratch = tempfile::tempdir().unwrap();
        let (dir, shape) = (scratch.path().join("ca"), Shape::default());
        assert!(show(scratch.path(), shape).is_err_and(|e| Exit::of(&e) == Exit::NotFound));
        init(&dir, "x").unwrap();
        assert_eq!(Exit::of(&init(&dir, "x").unwrap_err()), Exit::Conflict);
        run(Certs::Issue { dir: dir.clone(), role: Role::Admin, name: Some("op".into()), shared: false }).await.unwrap();
        let me = Identity::load(&dir.join("op")).unwrap().me;
        assert_eq!((me.role, me.name.as_str(), me.cluster.as_str()), (Role::Admin, "op", "x"));
        show(&dir, shape).unwrap();
        let op = Certificate::load(&dir.join("op"));
        // A certificate's life is in whole seconds, so the year may have lost part of one.
        assert!(matches!(op.days_left, Some(364 | 365)) && op.state == "valid", "{op:?}");
        std::fs::write(dir.join("op/cert.pem"), "nonsense").unwrap();
        assert_eq!(Exit::of(&show(&dir, shape).unwrap_err()), Exit::Degraded);
    }
}
