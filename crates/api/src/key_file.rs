//! `--api-key-file`: API keys of the default tenant that come from a file, such as a mounted Secret, instead of the replicated log.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Result, ensure};
use millrace_cluster::cluster::ApiKeyDigest;
use tokio::sync::watch;

use crate::reload;

/// Bytes of an API key; a longer one is not looked up.
pub const API_KEY_BYTES_MAX: usize = 512;

/// The keys that the file holds now.
#[derive(Clone)]
pub struct KeyFile(watch::Receiver<BTreeSet<ApiKeyDigest>>);

impl KeyFile {
    /// Reads one key per line from the file of `flag`, and keeps following the file. Several keys allow a rotation without downtime.
    ///
    /// # Errors
    /// The file is unreadable, has no key, or has a line that cannot be a bearer token. No error repeats a key.
    pub async fn load(flag: &str, path: &Path) -> Result<Self> {
        reload::watch(format!("{flag} {}", path.display()), [path.into()], |[bytes]| parse(bytes)).await.map(Self)
    }

    /// Has no key, so only those of tenants are accepted.
    #[must_use]
    pub fn empty() -> Self {
        Self(watch::channel(BTreeSet::new()).1)
    }

    /// Compares digests, so the time taken reveals nothing about a key.
    pub(crate) fn contains(&self, key: &ApiKeyDigest) -> bool {
        self.0.borrow().contains(key)
    }
}

fn parse(bytes: &[u8]) -> Result<BTreeSet<ApiKeyDigest>> {
    let text = millrace_files::text::decode(bytes)?.replace("\r\n", "\n");
    let mut keys = BTreeSet::new();
    for (key, line) in text.split(['\n', '\r']).map(str::trim).zip(1..).filter(|(key, _)| !key.is_empty()) {
        // Accepting the line would keep a commented-out key usable; skipping it would silently drop a generated password.
        ensure!(!key.starts_with('#'), "line {line}: a key cannot start with '#', and comments are not supported");
        // No client would send the quotes or the variable's name.
        ensure!(!is_shell_syntax(key), "line {line}: expected the key alone, without quotes or NAME=");
        ensure!(key.bytes().all(|byte| byte.is_ascii_graphic()), "line {line}: a key must be printable ASCII without spaces");
        ensure!(key.len() <= API_KEY_BYTES_MAX, "line {line}: a key has at most {API_KEY_BYTES_MAX} bytes");
        keys.insert(ApiKeyDigest::of(key));
    }
    ensure!(!keys.is_empty(), "the file has no key");
    Ok(keys)
}

/// `"KEY"`, `NAME='KEY'` or `API_KEY=KEY`. A generated key may contain quotes, and Base64 ends in `=`.
fn is_shell_syntax(line: &str) -> bool {
    let quoted = |text: &str| text.len() > 1 && ['"', '\''].iter().any(|quote| text.starts_with(*quote) && text.ends_with(*quote));
    let variable = |name: &str| name.bytes().all(|byte| byte.is_ascii_uppercase() || byte == b'_') && name.ends_with("KEY");
    quoted(line) || line.split_once('=').is_some_and(|(name, value)| quoted(value) || variable(name) && !matches!(value, "" | "="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_ends_and_a_byte_order_mark_are_not_part_of_a_key() {
        for text in ["a\nb", "\u{feff}a\r\nb\r\n", "a\rb\r", "\n a \n\n\tb\n"] {
            assert!(parse(text.as_bytes()).unwrap() == ["a", "b"].map(ApiKeyDigest::of).into(), "{text:?}");
        }
        // Windows PowerShell writes UTF-16.
        assert!(parse(b"\xff\xfea\0\r\0\n\0").unwrap() == [ApiKeyDigest::of("a")].into());
    }

    #[test]
    fn shell_syntax_is_refused_and_unusual_keys_are_not() {
        for text in [r#"API_KEY="secret""#, "export key='secret'", r#""secret""#, "'secret'", "OPENAI_API_KEY=secret"] {
            let error = parse(text.as_bytes()).err().unwrap().to_string();
            assert_eq!(error, "line 1: expected the key alone, without quotes or NAME=", "{text}");
        }
        assert_eq!(parse(b"c2VjcmV0cw==\nAKEY==\nit's\n\"a=b\nX=y").unwrap().len(), 5);
    }

    #[test]
    fn an_error_names_the_line_but_not_the_key() {
        let long = "secret".repeat(100);
        for (text, cause) in [(" \n", "no key"), ("a\r\nBearer secret", "line 2"), ("#secret", "comments"), (&long, "512")] {
            let error = parse(text.as_bytes()).err().unwrap().to_string();
            assert!(error.contains(cause) && !error.contains("secret"), "{error}");
        }
    }
}
