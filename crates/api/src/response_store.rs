//! The flags of stored responses.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;

/// The TTL of a store that was never given one.
pub const TTL_DEFAULT: Duration = Duration::from_secs(30 * 24 * 3600);
const QUOTA_DEFAULT: ByteSize = ByteSize::gib(1);

/// The flags, for `#[command(flatten)]`.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ResponseStoreArgs {
    /// Store the Responses API's responses in this directory, which all coordinators share, or in S3, which the AWS_* variables
    /// configure [default: nowhere; for `serve` and `local up`, in the cluster's directory]
    #[arg(long, value_name = "DIR|s3://BUCKET[/PREFIX]")]
    pub response_store: Option<Location>,
    /// Store no responses
    #[arg(long, conflicts_with_all = ["response_store", "response_ttl", "response_quota", "response_store_instance_credentials"])]
    pub no_response_store: bool,
    /// How long a conversation stays stored after its last response, such as 90s, 15m, 12h or 7d [default: the last one given, at
    /// first 30d]
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    response_ttl: Option<Duration>,
    /// Stored responses of each tenant, such as 10GiB; beyond it, responses are served but not stored [default: 1GiB]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    response_quota: Option<u64>,
    /// Without AWS_ACCESS_KEY_ID, get S3 credentials for the role of the pod or machine: by web identity, or from its metadata service
    #[arg(long, requires = "response_store")]
    pub response_store_instance_credentials: bool,
}

/// Where responses are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// A directory.
    Directory(PathBuf),
    /// A bucket.
    S3 {
        /// Its name.
        bucket: String,
        /// What all keys begin with; may be empty.
        prefix: String,
    },
}

impl ResponseStoreArgs {
    /// How long a response stays, if the flag is given.
    #[must_use]
    pub const fn ttl(&self) -> Option<Duration> {
        self.response_ttl
    }

    /// Of each tenant.
    #[must_use]
    pub fn quota_bytes(&self) -> u64 {
        self.response_quota.unwrap_or(QUOTA_DEFAULT.as_u64())
    }

    /// Whether a limit is given.
    #[must_use]
    pub const fn has_limits(&self) -> bool {
        self.response_ttl.is_some() || self.response_quota.is_some()
    }

    /// The flags that give a coordinator the same store, or one in `default` if none is named.
    #[must_use]
    pub fn flags(&self, default: PathBuf) -> Vec<String> {
        let location = self.response_store.clone().unwrap_or(Location::Directory(default));
        let flags = [
            Some(format!("--response-store={location}")),
            self.response_ttl.map(|ttl| format!("--response-ttl={}s", ttl.as_secs())),
            self.response_quota.map(|bytes| format!("--response-quota={bytes}")),
            self.response_store_instance_credentials.then(|| "--response-store-instance-credentials".into()),
        ];
        flags.into_iter().flatten().filter(|_| !self.no_response_store).collect()
    }
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = || "expected a directory or s3://BUCKET[/PREFIX]".to_owned();
        let Some((scheme, rest)) = text.split_once("://") else {
            return std::path::absolute(text).map(Self::Directory).map_err(|_| expected());
        };
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let is_name = !bucket.is_empty() && bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte));
        (scheme == "s3" && is_name).then(|| Self::S3 { bucket: bucket.into(), prefix: prefix.into() }).ok_or_else(expected)
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

/// A time such as `90s`, `15m`, `12h` or `7d`.
///
/// # Errors
/// It is none, or zero.
pub fn parse_time(text: &str) -> Result<Duration, &'static str> {
    let time = millrace_files::units::parse_duration(text);
    let time = time.filter(|time| time.subsec_nanos() == 0 && (1..=u64::from(u32::MAX)).contains(&time.as_secs()));
    time.ok_or("expected a time in whole seconds above 0, such as 90s, 15m, 12h or 7d")
}

fn parse_size(text: &str) -> Result<u64, &'static str> {
    text.parse()
        .ok()
        .map(|size: ByteSize| size.as_u64())
        .filter(|bytes| *bytes > 0)
        .ok_or("expected a positive size, such as 10GiB")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        store: ResponseStoreArgs,
    }

    fn flags(line: &str) -> Option<String> {
        let line = Line::try_parse_from(["x"].into_iter().chain(line.split_whitespace())).ok()?;
        Some(line.store.flags("/d".into()).join(" "))
    }

    #[test]
    fn the_flags_are_passed_on_or_refused() {
        assert_eq!(flags("").unwrap(), "--response-store=/d");
        assert_eq!(flags("--no-response-store").unwrap(), "");
        let passed = flags("--response-store s3://b/p/q --response-ttl 2h --response-quota 1KiB").unwrap();
        assert_eq!(passed, "--response-store=s3://b/p/q --response-ttl=7200s --response-quota=1024");
        assert_eq!(flags(&passed).unwrap(), passed);
        let wrong = ["ttl=7", "ttl=0s", "quota=0", "store=gs://b", "store=s3://", "store=s3://k:s@b", "store-instance-credentials"];
        for wrong in wrong.into_iter().chain(["ttl=1d --no-response-store"]) {
            assert_eq!(flags(&format!("--response-{wrong}")), None, "{wrong}");
        }
    }
}
