//! Reads a certificate folder, with the file names of `millctl certs` or those of a Kubernetes TLS Secret.

use std::fs;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

pub(super) const CA_CERT: &str = "ca.pem";
pub(super) const LEAF_CERT: &str = "cert.pem";
pub(super) const LEAF_KEY: &str = "cert.key";
/// What ring can both sign and verify with.
pub(super) const KEY_TYPES: &str = "ECDSA P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits";

/// The three files of a folder.
pub(super) struct Paths {
    pub(super) ca: PathBuf,
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
}

impl Paths {
    /// Prefers the naming scheme of the certificate. A mount may have renamed only some files.
    pub(super) fn of(dir: &Path) -> Self {
        let is_secret = !dir.join(LEAF_CERT).exists() && ["tls.crt", "tls.key"].iter().any(|name| dir.join(name).exists());
        let pick = |ours: &str, secret: &str| {
            let [first, second] = if is_secret { [secret, ours] } else { [ours, secret] }.map(|name| dir.join(name));
            if !first.exists() && second.exists() { second } else { first }
        };
        Self { ca: pick(CA_CERT, "ca.crt"), cert: pick(LEAF_CERT, "tls.crt"), key: pick(LEAF_KEY, "tls.key") }
    }
}

/// Whether `dir` holds `cert.pem` or `tls.crt`.
#[must_use]
pub fn has_certificate(dir: &Path) -> bool {
    Paths::of(dir).cert.exists()
}

/// All certificates of a PEM file, in order; at least one.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(read_pem(path)?.as_bytes()).collect();
    match all {
        Ok(all) if all.is_empty() => Err("no certificate in PEM format".into()),
        all => all.map_err(|error| format!("a certificate is not valid PEM: {error}")),
    }
}

/// A PKCS#8, PKCS#1 or SEC1 key of one of the [`KEY_TYPES`].
pub(super) fn read_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let pem = read_pem(path)?;
    if pem.contains("BEGIN ENCRYPTED") || pem.contains("4,ENCRYPTED") {
        return Err("the private key is encrypted; store it without a passphrase".into());
    }
    let key = PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| format!("no private key: {error}"))?;
    rustls::crypto::ring::sign::any_supported_type(&key).map_err(|_| format!("unsupported private key; use {KEY_TYPES}"))?;
    Ok(key)
}

/// Concatenating files can leave byte order marks inside a bundle, or two markers on one line.
pub(super) fn read_pem(path: &Path) -> Result<String, String> {
    let bytes = fs::read(path).map_err(|error| error.to_string())?;
    Ok(String::from_utf8_lossy(&bytes).replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN"))
}
