//! Certificates for a machine that keeps its own key: it sends a signing request, and the authority signs only the public key in it.
//!
//! Who may have a certificate, and under which name, is the caller's decision.

use std::path::{Path, PathBuf};

use millrace_types::message::Role;
use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair, PublicKeyData};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::folder::{CA_CERT, LEAF_CERT, LEAF_KEY};
use super::{Authority, PkiError, in_file, make_dir, provider, read_file, tls, write_file};

/// A PKCS#10 request whose signature proves that its sender has the key.
pub struct SigningRequest(rcgen::PublicKey);

impl SigningRequest {
    /// Verifies a request. The names and extensions in it are discarded.
    ///
    /// # Errors
    /// It does not parse, or its signature is wrong.
    pub fn parse(pem: &str) -> Result<Self, PkiError> {
        Ok(Self(CertificateSigningRequestParams::from_pem(pem)?.public_key))
    }

    /// The public key.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.0.der_bytes()
    }
}

impl Authority {
    /// The authority's own certificate, as DER.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// The content of `ca.pem`.
    #[must_use]
    pub fn bundle(&self) -> &str {
        &self.ca_pem
    }

    /// A certificate for the key of `request`, valid for a year, as PEM.
    ///
    /// # Errors
    /// The name is not valid.
    pub fn sign_request(&self, request: &SigningRequest, role: Role, name: &str) -> Result<String, PkiError> {
        Ok(self.params(role, name)?.signed_by(&request.0, &self.issuer)?.pem())
    }

    /// TLS for clients that have no certificate yet. The server has a coordinator's role, and a key that is never stored.
    ///
    /// # Errors
    /// No key can be made.
    pub fn enrollment_tls(&self) -> Result<ServerConfig, PkiError> {
        let key = KeyPair::generate()?;
        let certificate = self.params(Role::Coordinator, "join")?.signed_by(&key, &self.issuer)?;
        ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], PrivatePkcs8KeyDer::from(key.serialize_der()).into())
            .map_err(tls)
    }
}

/// TLS that trusts only the authority `ca` (DER). Nodes have its certificates too, so the caller must check the server's role.
///
/// # Errors
/// `ca` is no certificate.
pub fn client_tls(ca: &[u8]) -> Result<ClientConfig, PkiError> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from(ca)).map_err(tls)?;
    let builder =
        ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&rustls::version::TLS13]).map_err(tls)?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

/// The key in a certificate folder.
pub struct OwnKey {
    dir: PathBuf,
    key: KeyPair,
}

impl OwnKey {
    /// Loads `cert.key` from `dir`, or creates it with mode 0600.
    ///
    /// # Errors
    /// Names the file that cannot be read or written.
    pub fn open(dir: &Path) -> Result<Self, PkiError> {
        let path = dir.join(LEAF_KEY);
        if !path.exists() {
            make_dir(dir)?;
            write_file(&path, &KeyPair::generate()?.serialize_pem(), 0o600)?;
        }
        Ok(Self { dir: dir.into(), key: KeyPair::from_pem(&read_file(&path)?).map_err(in_file(&path))? })
    }

    /// A signing request for this key, as PEM.
    ///
    /// # Errors
    /// The key cannot sign.
    pub fn request(&self) -> Result<String, PkiError> {
        Ok(CertificateParams::default().serialize_request(&self.key)?.pem()?)
    }

    /// Stores the authority's answer beside the key.
    ///
    /// # Errors
    /// Names the file that cannot be written.
    pub fn install(&self, bundle: &str, certificate: &str) -> Result<(), PkiError> {
        write_file(&self.dir.join(CA_CERT), bundle, 0o644)?;
        write_file(&self.dir.join(LEAF_CERT), certificate, 0o644)
    }
}
