//! Who is who: the cluster's own certificate authority, the certificates it issues, and what a peer's certificate says.
//!
//! A leaf certificate carries `millrace://<cluster>/<role>/<name>` as URI name, and the fixed DNS name [`TLS_NAME`] that TLS
//! wants. Trust is the authority's signature; the name and role are the URI's. What a role may do is not decided here
//! (`Frame::may_send` is). Nothing is ever asked of the network.
//!
//! A role certificate is shared by all processes of a role. It carries the URI `millrace://<cluster>/<role>` or the DNS name
//! `<role>.<cluster>.millrace`, and each holder gives its name in `Hello`.

pub mod enroll;
mod folder;

use std::fmt;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use millrace_types::message::Role;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, SanType,
};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{CertificateError, RootCertStore};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

pub use self::folder::has_certificate;
use self::folder::{CA_CERT, KEY_TYPES, LEAF_CERT, LEAF_KEY, Paths};

use millrace_types::rank_name::certified_name;

/// The [`PeerIdentity::name`] of a role certificate. No process can have this name.
pub const ANY_NAME: &str = "*";
/// The DNS name in every leaf certificate: TLS checks it, we check the URI.
pub const TLS_NAME: &str = "millrace";
/// The ALPN name of a control connection; see [`crate::protocol`].
pub const ALPN: &[u8] = b"millrace/8";
/// The same for connections that carry KV.
pub const KV_ALPN: &[u8] = b"millrace-kv/1";
/// Bytes of a cluster's or a process's name.
pub const NAME_MAX: usize = 64;
/// Life of the authority's certificate.
pub(crate) const CA_LIFE: Duration = Duration::from_secs(3650 * 86_400);
/// Life of a process's certificate.
pub(crate) const LEAF_LIFE: Duration = Duration::from_secs(365 * 86_400);
/// Certificates begin this long ago, so that a clock that is a little behind takes them.
const BACKDATE: Duration = Duration::from_secs(86_400);

const CA_KEY: &str = "ca.key";

/// Certificates could not be made, read or believed.
#[derive(Debug, thiserror::Error)]
pub enum PkiError {
    /// A file cannot be read or written, or holds what it must not: which, and why.
    #[error("{}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// A name that cannot stand in a certificate.
    #[error("name {0:?}: 1 to {NAME_MAX} of letters, digits, '.', '_' and '-'")]
    Name(String),
    /// A certificate could not be made.
    #[error("making a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// TLS could not be set up with an identity.
    #[error("setting up TLS: {0}")]
    Tls(String),
    /// A peer's certificate, though signed by our authority, does not say who it is.
    #[error("the peer's certificate {0}")]
    Peer(String),
    /// A new certificate is somebody else's; says whose, and who we are.
    #[error("the new certificate {0}")]
    Another(String),
}

/// Says of which file something is wrong.
fn in_file<E: fmt::Display>(path: &Path) -> impl Fn(E) -> PkiError {
    move |reason| PkiError::File { path: path.to_owned(), reason: reason.to_string() }
}

/// What distinguishes one certificate of a process from its next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// The serial number, in hexadecimal digits.
    pub serial: String,
    /// The last moment at which it is believed.
    pub valid_until: SystemTime,
}

impl Leaf {
    /// Reads it out of a certificate (DER), whose signature somebody else has checked.
    ///
    /// # Errors
    /// [`PkiError::Peer`] when it does not parse.
    pub fn of(der: &[u8]) -> Result<Self, PkiError> {
        let (_, certificate) = X509Certificate::from_der(der).map_err(|e| PkiError::Peer(format!("does not parse: {e}")))?;
        let since_1970 = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
        let serial = data_encoding::HEXLOWER.encode(certificate.raw_serial());
        Ok(Self { serial, valid_until: SystemTime::UNIX_EPOCH + Duration::from_secs(since_1970) })
    }

    /// Reads it out of `cert.pem` or `tls.crt` in `dir`, valid or not.
    ///
    /// # Errors
    /// The file cannot be read or holds no certificate.
    pub fn load(dir: &Path) -> Result<(PeerIdentity, Self), PkiError> {
        let path = Paths::of(dir).cert;
        let der = read_certificates(&path)?.swap_remove(0);
        Ok((PeerIdentity::from_certificate(&der).map_err(in_file(&path))?, Self::of(&der).map_err(in_file(&path))?))
    }
}

/// Who a certificate says its holder is.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PeerIdentity {
    /// The cluster's name.
    pub cluster: String,
    /// What it may do.
    pub role: Role,
    /// Its name, unique in the cluster.
    pub name: String,
}

impl fmt::Display for PeerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.as_str(), self.name)
    }
}

impl PeerIdentity {
    /// Reads the identity out of a leaf certificate (DER), whose signature somebody else has checked.
    ///
    /// # Errors
    /// [`PkiError::Peer`] unless it has exactly one `millrace:` URI, well formed, or else exactly one DNS name of a role.
    pub fn from_certificate(der: &[u8]) -> Result<Self, PkiError> {
        let path = millrace_uri(der)?;
        let mut parts = path.split('/');
        let (cluster, role, name) = (parts.next(), parts.next().and_then(Role::parse), parts.next());
        match (cluster, role, name, parts.next()) {
            (Some(cluster), Some(role), Some(name), None) if is_name(cluster) && is_name(name) => {
                Ok(Self { cluster: cluster.to_owned(), role, name: name.to_owned() })
            }
            (Some(cluster), Some(role), None, None) if is_name(cluster) => {
                Ok(Self { cluster: cluster.to_owned(), role, name: ANY_NAME.to_owned() })
            }
            _ => Err(PkiError::Peer(format!("names nobody: millrace://{path}; expected millrace://CLUSTER/ROLE[/NAME]"))),
        }
    }

    /// Whether this is the identity of a role certificate.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.name == ANY_NAME
    }

    /// The identity of a holder that calls itself `name`. Only a role certificate lets it choose, and only a valid name.
    /// A node may add its [data-parallel rank](millrace_types::rank_name).
    pub(crate) fn claimed(&self, name: &str) -> Self {
        let own = if matches!(self.role, Role::Prefill | Role::Decode) { certified_name(name) } else { name };
        if is_name(own) && (self.is_shared() || own == self.name) {
            Self { name: name.to_owned(), ..self.clone() }
        } else {
            self.clone()
        }
    }
}

/// What follows `millrace://` in a certificate's only such URI. Without one, the DNS name of a role stands for it.
fn millrace_uri(der: &[u8]) -> Result<String, PkiError> {
    let (_, certificate) = X509Certificate::from_der(der).map_err(|e| PkiError::Peer(format!("does not parse: {e}")))?;
    let names = certificate.subject_alternative_name().map_err(|e| PkiError::Peer(format!("has unreadable names: {e}")))?;
    let (mut uris, mut roles) = (Vec::new(), Vec::new());
    for name in names.iter().flat_map(|ext| &ext.value.general_names) {
        match name {
            GeneralName::URI(uri) => uris.extend(uri.strip_prefix("millrace://").map(str::to_owned)),
            GeneralName::DNSName(name) => roles.extend(role_path(name)),
            _ => {}
        }
    }
    match (&uris[..], &roles[..]) {
        ([path], _) | ([], [path]) => Ok(path.clone()),
        ([], []) => Err(PkiError::Peer(
            "has no millrace:// name; add the URI SAN millrace://CLUSTER/ROLE or the DNS SAN ROLE.CLUSTER.millrace".into(),
        )),
        ([], _) => Err(PkiError::Peer("has more than one DNS SAN of the form ROLE.CLUSTER.millrace".into())),
        _ => Err(PkiError::Peer("has more than one millrace:// name".into())),
    }
}

/// `CLUSTER/ROLE` for the DNS name `ROLE.CLUSTER.millrace`.
fn role_path(dns_name: &str) -> Option<String> {
    let (role, cluster) = dns_name.strip_suffix(".millrace")?.split_once('.')?;
    (Role::parse(role).is_some() && is_name(cluster)).then(|| format!("{cluster}/{role}"))
}

fn is_name(name: &str) -> bool {
    (1..=NAME_MAX).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

pub(crate) fn checked_name(name: &str) -> Result<&str, PkiError> {
    if is_name(name) { Ok(name) } else { Err(PkiError::Name(name.to_owned())) }
}

/// The cluster's certificate authority: a directory with `ca.pem` and `ca.key`.
pub struct Authority {
    cluster: String,
    ca_pem: String,
    der: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Makes a new authority for `cluster` in `dir` (created when missing).
    ///
    /// # Errors
    /// When `dir` holds an authority already, a file cannot be written, or the name is not one.
    pub fn create(dir: &Path, cluster: &str) -> Result<Self, PkiError> {
        let path = dir.join(CA_KEY);
        if path.exists() {
            return Err(in_file(&path)("an authority exists here already"));
        }
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(&format!("millrace {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        params.subject_alt_names = vec![uri(checked_name(cluster)?)?];
        set_validity(&mut params, SystemTime::now(), CA_LIFE);
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?;
        make_dir(dir)?;
        write_file(&path, &key.serialize_pem(), 0o600)?;
        write_file(&dir.join(CA_CERT), &certificate.pem(), 0o644)?;
        Self::load(dir)
    }

    /// Loads the authority of `dir`.
    ///
    /// # Errors
    /// When a file is missing or does not hold what it should.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let (cert_path, key_path) = (dir.join(CA_CERT), dir.join(CA_KEY));
        let (ca_pem, key_pem) = (read_file(&cert_path)?, read_file(&key_path)?);
        let bundle = read_certificates(&cert_path)?;
        let key = KeyPair::from_pem(&key_pem).map_err(|e| in_file(&key_path)(format!("no private key: {e}")))?;
        let has_key = |der: &CertificateDer<'_>| {
            X509Certificate::from_der(der).is_ok_and(|(_, ca)| *ca.public_key().subject_public_key.data == *key.public_key_raw())
        };
        let der = bundle.into_iter().find(has_key).ok_or_else(|| in_file(&cert_path)("no certificate matches ca.key"))?;
        let cluster =
            millrace_uri(&der).map_err(|_| in_file(&cert_path)("not a Millrace authority: no URI SAN millrace://CLUSTER"))?;
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(in_file(&cert_path))?;
        Ok(Self { cluster, ca_pem, der, issuer })
    }

    /// The cluster that this authority speaks for.
    #[must_use]
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The authority's own certificate.
    ///
    /// # Errors
    /// As [`Leaf::of`].
    pub fn leaf(&self) -> Result<Leaf, PkiError> {
        Leaf::of(&self.der)
    }

    /// Issues a certificate for a year, beginning a day ago: `cert.pem`, `cert.key` (mode 0600) and a copy of `ca.pem` in `dir`.
    /// Files that are there already are replaced, which renews them.
    ///
    /// # Errors
    /// When the name is not one, or a file cannot be written.
    pub fn issue(&self, role: Role, name: &str, dir: &Path) -> Result<(), PkiError> {
        self.issue_at(role, name, dir, SystemTime::now(), LEAF_LIFE)
    }

    /// [`Authority::issue`] as if it were `now`, for `life`.
    ///
    /// # Errors
    /// As [`Authority::issue`].
    pub fn issue_at(&self, role: Role, name: &str, dir: &Path, now: SystemTime, life: Duration) -> Result<(), PkiError> {
        let path = format!("{}/{}/{}", self.cluster, role.as_str(), checked_name(name)?);
        self.sign(&path, dir, now, life)
    }

    /// [`Authority::issue`] for a role certificate.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn issue_shared(&self, role: Role, dir: &Path) -> Result<(), PkiError> {
        self.sign(&format!("{}/{}", self.cluster, role.as_str()), dir, SystemTime::now(), LEAF_LIFE)
    }

    fn params(&self, role: Role, name: &str) -> Result<CertificateParams, PkiError> {
        leaf_params(&format!("{}/{}/{}", self.cluster, role.as_str(), checked_name(name)?), SystemTime::now(), LEAF_LIFE)
    }

    fn sign(&self, path: &str, dir: &Path, now: SystemTime, life: Duration) -> Result<(), PkiError> {
        let params = leaf_params(path, now, life)?;
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &self.issuer)?;
        make_dir(dir)?;
        write_file(&dir.join(CA_CERT), &self.ca_pem, 0o644)?;
        write_file(&dir.join(LEAF_KEY), &key.serialize_pem(), 0o600)?;
        write_file(&dir.join(LEAF_CERT), &certificate.pem(), 0o644)
    }
}

/// A certificate for `millrace://PATH`.
fn leaf_params(path: &str, now: SystemTime, life: Duration) -> Result<CertificateParams, PkiError> {
    let name = path.rsplit('/').next().unwrap_or(path);
    let mut params = CertificateParams::new(vec![TLS_NAME.to_owned()])?;
    params.subject_alt_names.push(uri(path)?);
    params.distinguished_name = common_name(name);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, now, life);
    Ok(params)
}

/// A process's own certificate and key, and the authority it believes.
pub struct Identity {
    /// Who we are, by our own certificate.
    pub me: PeerIdentity,
    roots: Arc<RootCertStore>,
    /// The leaf, then its intermediates.
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Loads `ca.pem`, `cert.pem` and `cert.key` (or `ca.crt`, `tls.crt` and `tls.key`) from `dir` and checks them as a peer would.
    ///
    /// # Errors
    /// Names the file and what is wrong: missing, no PEM, expired, not valid yet, signed by another authority, key of another certificate.
    pub fn load(dir: &Path) -> Result<Self, PkiError> {
        let paths = Paths::of(dir);
        let mut roots = RootCertStore::empty();
        for ca in read_certificates(&paths.ca)? {
            roots.add(ca).map_err(|_| in_file(&paths.ca)("a certificate in it does not parse"))?;
        }
        let chain = read_certificates(&paths.cert)?;
        let key = folder::read_key(&paths.key).map_err(in_file(&paths.key))?;
        let me = PeerIdentity::from_certificate(&chain[0]).map_err(|error| match error {
            PkiError::Peer(reason) => in_file(&paths.cert)(format!("the first certificate {reason}")),
            other => other,
        })?;
        let identity = Self { me, roots: Arc::new(roots), chain, key };
        identity.verify(&paths)?;
        identity.server_tls(ALPN).map_err(|e| in_file(&paths.key)(format!("not the key of {} ({e})", paths.cert.display())))?;
        Ok(identity)
    }

    /// Gives the holder of a role certificate its name. Any other certificate keeps its own.
    ///
    /// # Errors
    /// [`PkiError::Name`].
    pub fn named(self, name: &str) -> Result<Self, PkiError> {
        checked_name(certified_name(name))?;
        Ok(Self { me: self.me.claimed(name), ..self })
    }

    /// Checks the chain as a TLS client's and as a server's. Operators are never dialed.
    fn verify(&self, paths: &Paths) -> Result<(), PkiError> {
        let (leaf, intermediates, now) = (&self.chain[0], &self.chain[1..], UnixTime::now());
        let invalid = |error: rustls::Error| in_file(&paths.cert)(why_not(&error, &paths.ca));
        self.verifier()?.verify_client_cert(leaf, intermediates, now).map_err(invalid)?;
        if self.me.role != Role::Admin {
            let verifier = WebPkiServerVerifier::builder_with_provider(self.roots.clone(), provider()).build().map_err(tls)?;
            let name = ServerName::try_from(TLS_NAME).map_err(tls)?;
            verifier.verify_server_cert(leaf, intermediates, &name, &[], now).map_err(invalid)?;
        }
        Ok(())
    }

    /// Our own certificate's number and end.
    ///
    /// # Errors
    /// As [`Leaf::of`]; not after [`Identity::load`] believed it.
    pub fn leaf(&self) -> Result<Leaf, PkiError> {
        Leaf::of(&self.chain[0])
    }

    fn verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, PkiError> {
        WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider()).build().map_err(tls)
    }

    /// TLS for accepting: 1.3 only, the peer must prove itself, every connection anew (no resumption). `alpn` names the
    /// protocol.
    ///
    /// # Errors
    /// The key is not the certificate's; not after [`Identity::load`] believed it.
    pub fn server_tls(&self, alpn: &[u8]) -> Result<rustls::ServerConfig, PkiError> {
        let mut config = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_client_cert_verifier(self.verifier()?)
            .with_single_cert(self.chain.clone(), self.key.clone_key())
            .map_err(tls)?;
        config.alpn_protocols = vec![alpn.to_vec()];
        config.ignore_client_order = true;
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// TLS for dialing, with the same rules.
    ///
    /// # Errors
    /// As [`Identity::server_tls`].
    pub fn client_tls(&self, alpn: &[u8]) -> Result<rustls::ClientConfig, PkiError> {
        let mut config = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls)?
            .with_root_certificates(self.roots.clone())
            .with_client_auth_cert(self.chain.clone(), self.key.clone_key())
            .map_err(tls)?;
        config.alpn_protocols = vec![alpn.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();
        Ok(config)
    }
}

/// The bytes of the certificates in `dir`, to see that they have changed. The key is not among them: a certificate loads only with its own.
///
/// # Errors
/// A file cannot be read.
pub(crate) fn files(dir: &Path) -> Result<[String; 2], PkiError> {
    let paths = Paths::of(dir);
    Ok([read_file(&paths.ca)?, read_file(&paths.cert)?])
}

/// ring, with AES-128-GCM first: the fastest here, and QUIC's mandatory one.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but quinn is built with it")]
fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|s| s.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn tls(error: impl fmt::Display) -> PkiError {
    PkiError::Tls(error.to_string())
}

fn why_not(error: &rustls::Error, ca: &Path) -> String {
    let rustls::Error::InvalidCertificate(reason) = error else { return error.to_string() };
    match reason {
        // Not in rustls's words, which name the time of the look: whoever looks again and again says the same once.
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "expired, by this machine's clock".into(),
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "not valid yet, by this machine's clock".into()
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            let ca = ca.file_name().unwrap_or_default().display();
            format!("signed by another authority than {ca} beside it, or an intermediate certificate is missing")
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            format!("lacks the DNS SAN {TLS_NAME:?}, which peers verify")
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "its extended key usage must allow both server auth and client auth".into()
        }
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            format!("unsupported signature algorithm; the issuer must use SHA-256 or SHA-384, and {KEY_TYPES}")
        }
        other => other.to_string(),
    }
}

fn uri(path: &str) -> Result<SanType, PkiError> {
    Ok(SanType::URI(format!("millrace://{path}").try_into()?))
}

fn common_name(name: &str) -> rcgen::DistinguishedName {
    let mut distinguished = rcgen::DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn set_validity(params: &mut CertificateParams, now: SystemTime, life: Duration) {
    let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = rcgen::date_time_ymd(1970, 1, 1) + since_1970;
    params.not_before = now - BACKDATE;
    params.not_after = now + life;
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, PkiError> {
    folder::read_certificates(path).map_err(in_file(path))
}

fn read_file(path: &Path) -> Result<String, PkiError> {
    folder::read_pem(path).map_err(in_file(path))
}

fn make_dir(path: &Path) -> Result<(), PkiError> {
    fs::create_dir_all(path).map_err(in_file(path))
}

/// Writes beside the file and renames, so that a reader sees the old or the new one and a key is never readable to others.
fn write_file(path: &Path, text: &str, mode: u32) -> Result<(), PkiError> {
    let draft = path.with_extension("new");
    let write = || -> io::Result<()> {
        let _ = fs::remove_file(&draft);
        fs::OpenOptions::new().write(true).create_new(true).mode(mode).open(&draft)?.write_all(text.as_bytes())?;
        fs::rename(&draft, path)
    };
    write().map_err(in_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn issued_certificates_say_who_they_are() {
        let dir = tempfile::tempdir().unwrap();
        let (ca, node) = (dir.path().join("ca"), dir.path().join("p1"));
        Authority::create(&ca, "demo").unwrap();
        Authority::load(&ca).unwrap().issue(Role::Prefill, "p1", &node).unwrap();
        let me = Identity::load(&node).unwrap().me;
        assert_eq!(me, PeerIdentity { cluster: "demo".into(), role: Role::Prefill, name: "p1".into() });
        for key in [ca.join("ca.key"), node.join("cert.key")] {
            assert_eq!(fs::metadata(key).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert!(!node.join("ca.key").exists());
    }

    #[test]
    fn a_second_authority_does_not_replace_the_first() {
        let dir = tempfile::tempdir().unwrap();
        Authority::create(dir.path(), "demo").unwrap();
        let error = Authority::create(dir.path(), "demo").err().unwrap().to_string();
        assert!(error.contains("ca.key") && error.contains("exists"), "{error}");
    }

    #[test]
    fn names_that_would_forge_another_identity_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Authority::create(dir.path(), "a/b").is_err());
        let authority = Authority::create(dir.path(), "demo").unwrap();
        for bad in ["", "x/coordinator", "a b", "a?b", &"x".repeat(NAME_MAX + 1)] {
            assert!(matches!(authority.issue(Role::Decode, bad, dir.path()), Err(PkiError::Name(_))), "{bad:?}");
        }
    }

    #[test]
    fn bad_identities_are_refused_with_file_and_reason() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b, leaf) = (dir.path().join("a"), dir.path().join("b"), dir.path().join("leaf"));
        let authority = Authority::create(&a, "demo").unwrap();
        let error = |needles: [&str; 2]| {
            let text = Identity::load(&leaf).err().unwrap().to_string();
            assert!(needles.iter().all(|n| text.contains(n)), "{text}");
        };
        error(["ca.pem", "No such file"]);
        let long_ago = SystemTime::now() - Duration::from_secs(10 * 86_400);
        authority.issue_at(Role::Decode, "d1", &leaf, long_ago, Duration::from_secs(86_400)).unwrap();
        error(["cert.pem", "expired"]);
        let later = SystemTime::now() + Duration::from_secs(10 * 86_400);
        authority.issue_at(Role::Decode, "d1", &leaf, later, LEAF_LIFE).unwrap();
        error(["cert.pem", "not valid yet"]);
        authority.issue(Role::Decode, "d1", &leaf).unwrap();
        Authority::create(&b, "demo").unwrap();
        fs::copy(b.join("ca.pem"), leaf.join("ca.pem")).unwrap();
        error(["cert.pem", "another authority"]);
        authority.issue(Role::Decode, "d1", &leaf).unwrap();
        fs::copy(a.join("ca.key"), leaf.join("cert.key")).unwrap();
        error(["cert.key", "TLS"]);
        fs::write(leaf.join("cert.key"), "nothing").unwrap();
        error(["cert.key", "no private key"]);
    }

    #[test]
    fn a_certificate_that_is_out_of_its_time_is_so_in_the_same_words_at_each_look() {
        let at = |second| UnixTime::since_unix_epoch(Duration::from_secs(second));
        let why = |reason| why_not(&rustls::Error::InvalidCertificate(reason), Path::new(CA_CERT));
        let expired = |time| why(CertificateError::ExpiredContext { time: at(time), not_after: at(1) });
        let early = |time| why(CertificateError::NotValidYetContext { time: at(time), not_before: at(9) });
        assert_eq!((expired(2), early(2)), (expired(3), early(3)));
    }

    #[test]
    fn a_node_may_claim_only_its_own_ranks() {
        let claims =
            |role, own: &str, name: &str| PeerIdentity { cluster: "c".into(), role, name: own.into() }.claimed(name).name == name;
        assert!(claims(Role::Decode, "d", "d:dp1") && claims(Role::Prefill, "*", "p:dp63"));
        for name in ["e:dp1", "d:dp0", "d:dp01", "d:dp+1", "d:dp", "d:dp256", "d:dp1:dp1"] {
            assert!(!claims(Role::Decode, "d", name), "{name}");
        }
        assert!(!claims(Role::Coordinator, "c", "c:dp1") && !claims(Role::Decode, "*", ":dp1"));
    }
}
