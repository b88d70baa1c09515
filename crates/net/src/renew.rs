//! New certificates without a restart: looks at a process's certificate files and gives changed ones to its endpoint.
//!
//! Files are looked at, not watched: that sees a file that was replaced, a folder that was swapped by a link (as secrets of a container
//! are) and a change on a network disk alike, and needs nobody to send a signal. Connections that are open keep the certificates
//! that they were made with; a certificate's end does not end them, so nobody would notice it before the next one. It is said beforehand.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::endpoint::Endpoint;
use crate::pki::{self, Identity, Leaf, PkiError};
use crate::shutdown::Shutdown;

/// How often processes look.
pub const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// How long before their end certificates are spoken of.
const ENDS_SOON: Duration = Duration::from_secs(30 * DAY_S);
const DAY_S: u64 = 24 * 3600;

/// Keeps `endpoint` on the certificates in `dir`, until shutdown. What cannot be used is said once and leaves things as they are.
pub async fn keep_renewed(endpoint: Endpoint, dir: PathBuf, look_interval: Duration, shutdown: Shutdown) {
    let mut look = tokio::time::interval(look_interval);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = Seen::default();
    loop {
        tokio::select! {
            _ = look.tick() => {
                seen.look(&endpoint, &dir);
                seen.tell_end(SystemTime::now());
            }
            _ = shutdown.wait() => return,
        }
    }
}

/// What a process has seen of its certificates.
#[derive(Default)]
struct Seen {
    /// Those in use, once they were looked at.
    used: Option<[String; 2]>,
    /// When those in use end.
    until: Option<SystemTime>,
    /// When that was said last.
    told: Option<Instant>,
    /// Why later ones are not, as it was said last.
    warning: String,
}

impl Seen {
    /// Takes changed certificates. Those that cannot be used are tried at each look: the key may follow its certificate.
    fn look(&mut self, endpoint: &Endpoint, dir: &Path) {
        // A file may be missing for the moment in which a folder is swapped.
        let Ok(files) = pki::files(dir) else { return };
        if self.used.as_ref() == Some(&files) {
            return;
        }
        match take(endpoint, dir) {
            Ok(Leaf { serial, valid_until }) => {
                if self.used.is_some() {
                    info!(serial, dir = %dir.display(), "new certificates are in use");
                }
                *self = Self { used: Some(files), until: Some(valid_until), ..Self::default() };
            }
            Err(error) => {
                let warning = error.to_string();
                if warning != self.warning {
                    warn!(%error, dir = %dir.display(), "new certificates are not used");
                    self.warning = warning;
                }
            }
        }
    }

    /// Says once a day that the certificates end soon, or have ended; gives whether it did.
    fn tell_end(&mut self, now: SystemTime) -> bool {
        let left = self.until.map(|until| until.duration_since(now).unwrap_or_default());
        let told = self.told.is_some_and(|told| told.elapsed().as_secs() < DAY_S);
        let Some(left) = left.filter(|left| *left < ENDS_SOON && !told) else { return false };
        let days = left.as_secs() / DAY_S;
        warn!(
            days,
            "this process's certificates expire soon; without new ones (`millctl certs rotate`) it can then neither connect nor start"
        );
        self.told = Some(Instant::now());
        true
    }
}

fn take(endpoint: &Endpoint, dir: &Path) -> Result<Leaf, PkiError> {
    let identity = Identity::load(dir)?;
    endpoint.renew(&identity)?;
    identity.leaf()
}

#[cfg(test)]
mod tests {
    use millrace_types::message::Role;

    use super::*;
    use crate::endpoint::EndpointConfig;
    use crate::pki::Authority;

    #[tokio::test]
    async fn a_certificate_that_comes_before_its_key_is_taken_when_the_key_is_there() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let (here, new) = (dir.path().join("here"), dir.path().join("new"));
        [&here, &new].into_iter().for_each(|dir| authority.issue(Role::Coordinator, "c1", dir).unwrap());
        let identity = Identity::load(&here).unwrap();
        let endpoint = Endpoint::bind("127.0.0.1:0".parse().unwrap(), identity, EndpointConfig::default()).unwrap();
        let mut seen = Seen::default();
        seen.look(&endpoint, &here);
        for (file, taken) in [("cert.pem", false), ("cert.key", true)] {
            std::fs::copy(new.join(file), here.join(file)).unwrap();
            seen.look(&endpoint, &here);
            assert_eq!(seen.used == pki::files(&new).ok(), taken, "with the new {file}");
        }
        let end = seen.until.unwrap();
        assert!(!seen.tell_end(end - 2 * ENDS_SOON));
        assert!(seen.tell_end(end - ENDS_SOON / 2) && !seen.tell_end(end - ENDS_SOON / 2), "once a day");
    }
}
