//! Join tokens, and `millctl token`. A token is `mlj1.SECRET.PIN`: a random secret, and the SHA-256 of the CA's certificate.
//!
//! The cluster's directory has a file for each token, named by the secret's digest and holding its expiry. So the secret is stored nowhere,
//! and whoever may write that directory, as the CA's owner may, can make tokens.

use std::fs::{self, DirBuilder};
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result};
use clap::Subcommand;
use data_encoding::HEXLOWER;
use millrace_net::pki::Authority;
use millrace_telemetry::tell;
use serde_json::json;

use crate::dates::rfc3339;
use crate::exit::Exit;
use crate::output::{Shape, write_out};
use crate::servers::{Access, LocalServer};
use crate::table::{Column, Page, column};

pub(crate) const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3600);
const TTL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long an expired token is remembered, so that its user is told that it expired.
const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
const PREFIX: &str = "mlj1";
/// Characters of a secret's digest that identify its token in lists.
const ID_CHARS: usize = 12;

#[derive(Clone)]
pub struct Token {
    pub secret: String,
    pub pin: String,
}

impl FromStr for Token {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_hex = |part: &str, chars| part.len() == chars && part.bytes().all(|byte| byte.is_ascii_hexdigit());
        match text.trim().to_ascii_lowercase().split('.').collect::<Vec<_>>()[..] {
            [PREFIX, secret, pin] if is_hex(secret, 32) && is_hex(pin, 64) => Ok(Self { secret: secret.into(), pin: pin.into() }),
            _ => Err("--token is not a join token, or is cut off: expected `mlj1.`, 32 hex digits, `.` and 64 hex digits"),
        }
    }
}

impl std::fmt::Display for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}.{}.{}", self.secret, self.pin)
    }
}

/// SHA-256, in hexadecimal.
pub fn digest(bytes: &[u8]) -> String {
    HEXLOWER.encode(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref())
}

/// The tokens of the cluster in a directory.
pub struct Tokens(PathBuf);

impl Tokens {
    pub fn of(cluster: &Path) -> Self {
        Self(cluster.into())
    }

    /// Records where the cluster takes joins, or that it takes none.
    pub fn publish(&self, address: Option<SocketAddr>) -> Result<()> {
        let Some(address) = address else {
            let _ = fs::remove_file(self.address_file());
            return Ok(());
        };
        let made = DirBuilder::new().recursive(true).mode(0o700).create(self.folder());
        made.and_then(|()| fs::write(self.address_file(), address.to_string())).with_context(|| self.folder().display().to_string())
    }

    /// Makes a token, and returns the command that uses it and its expiry.
    pub fn invite(&self, ttl: Duration) -> Result<(String, String)> {
        let address = fs::read_to_string(self.address_file()).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Exit::Conflict
                .hinted(format!("the cluster in {} takes no joins", self.0.display()), "start it with --listen ADDRESS"),
            _ => Exit::Denied.error(format!("{}: {error}", self.address_file().display())),
        })?;
        let expires = SystemTime::now() + ttl;
        Ok((format!("millctl join {} --token {}", millrace_files::escape::shell(address), self.create(expires)?), rfc3339(expires)))
    }

    pub(super) fn create(&self, expires: SystemTime) -> Result<Token> {
        for (path, _) in self.all().into_iter().filter(|(_, expired)| *expired + KEPT_FOR < SystemTime::now()) {
            let _ = fs::remove_file(path);
        }
        let pin = digest(Authority::load(&self.0.join("certs"))?.der());
        let secret = HEXLOWER.encode(&rand::random::<[u8; 16]>());
        let (path, millis) = (self.file(&secret), expires.duration_since(UNIX_EPOCH)?.as_millis());
        crate::private::write(&path, millis.to_string()).with_context(|| path.display().to_string())?;
        Ok(Token { secret, pin })
    }

    /// Looks a secret up by its digest, so the time taken reveals nothing about it.
    pub fn check(&self, secret: &str) -> Result<(), String> {
        match expiry(&self.file(secret)) {
            Some(expires) if SystemTime::now() < expires => Ok(()),
            Some(expires) => Err(format!("the token expired at {}", rfc3339(expires))),
            None => Err("the cluster does not know this token".into()),
        }
    }

    fn all(&self) -> Vec<(PathBuf, SystemTime)> {
        let paths = fs::read_dir(self.folder()).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut all: Vec<_> = paths.filter_map(|path| expiry(&path).map(|expires| (path, expires))).collect();
        all.sort_by_key(|(_, expires)| *expires);
        all
    }

    fn folder(&self) -> PathBuf {
        self.0.join("join/tokens")
    }

    fn file(&self, secret: &str) -> PathBuf {
        self.folder().join(digest(secret.as_bytes()))
    }

    fn address_file(&self) -> PathBuf {
        self.0.join("join/address")
    }
}

fn expiry(path: &Path) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_millis(fs::read_to_string(path).ok()?.trim().parse().ok()?))
}

fn id(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().chars().take(ID_CHARS).collect()
}

#[derive(Subcommand, Debug)]
pub enum TokenCommand {
    /// Make a token, and print the `millctl join` command for other machines
    #[command(after_help = "Example:\n  millctl token create --ttl 2h")]
    Create {
        /// How long the token is valid, such as 90s, 30m, 2h or 7d
        #[arg(long, default_value = "24h", value_name = "DURATION", value_parser = parse_ttl)]
        ttl: Duration,
        #[command(flatten)]
        cluster: LocalServer,
    },
    /// List the tokens, without their secrets
    #[command(after_help = "Example:\n  millctl token list")]
    List {
        #[command(flatten)]
        cluster: LocalServer,
        #[command(flatten)]
        shape: Shape,
    },
    /// Revoke a token; machines that have joined stay until `millctl nodes revoke`
    #[command(after_help = "Example:\n  millctl token delete 3f2a9c01b7de")]
    Delete {
        /// The token, or its id from `millctl token list`
        token: String,
        #[command(flatten)]
        cluster: LocalServer,
    },
}

fn tokens_of(server: &LocalServer, access: Access) -> Result<Tokens> {
    let none =
        || Exit::NotFound.hinted("no local cluster is running", "run this on the machine that runs `millctl serve --listen`");
    let dir = server.resolve(access)?.ok_or_else(none)?;
    crate::cluster_file::ClusterFile::load(&dir).map(|_| Tokens(dir))
}

const COLUMNS: &[Column] = &[column("ID", "id"), column("EXPIRES", "expires"), column("STATE", "state")];

pub fn run(command: TokenCommand) -> Result<()> {
    match command {
        TokenCommand::Create { ttl, cluster } => {
            let (command, expires) = tokens_of(&cluster, Access::Change)?.invite(ttl)?;
            tell(&format!("valid until {expires}, for any number of machines:"));
            write_out(&format!("{command}\n")).map(drop)
        }
        TokenCommand::List { cluster, shape } => {
            let state = |expires| if SystemTime::now() < expires { "valid" } else { "expired" };
            let row =
                |(path, expires): (PathBuf, _)| json!({"id": id(&path), "expires": rfc3339(expires), "state": state(expires)});
            let answer = json!({"tokens": tokens_of(&cluster, Access::Read)?.all().into_iter().map(row).collect::<Vec<_>>()});
            shape.print(&answer, &Page::new().objects("token", "id", COLUMNS, &answer["tokens"]))
        }
        TokenCommand::Delete { token, cluster } => {
            let tokens = tokens_of(&cluster, Access::Change)?;
            let wanted = token.parse::<Token>().map_or(token, |token| id(&tokens.file(&token.secret)));
            let found = tokens.all().into_iter().find(|(path, _)| id(path) == wanted);
            let (path, _) = found.ok_or_else(|| Exit::NotFound.hinted("no such token", "`millctl token list` shows the ids"))?;
            fs::remove_file(&path).with_context(|| path.display().to_string())?;
            write_out(&format!("token {wanted} is revoked\n")).map(drop)
        }
    }
}

fn parse_ttl(text: &str) -> Result<Duration, &'static str> {
    let ttl = millrace_files::units::parse_seconds(text);
    ttl.filter(|ttl| !ttl.is_zero() && *ttl <= TTL_MAX)
        .ok_or("expected a duration such as 90s, 30m, 2h or 7d, above 0 and up to 365d")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lifetimes_have_units_and_bounds() {
        assert_eq!(["90", "1.5m", "2h", "7d"].map(|text| parse_ttl(text).unwrap().as_secs()), [90, 90, 7200, 604_800]);
        assert!(["0", "-1h", "366d", "inf", "h", "2y"].iter().all(|text| parse_ttl(text).is_err()));
    }
}
