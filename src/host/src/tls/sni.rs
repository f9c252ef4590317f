//! [`SniCertificates`]: certificates of the operator's own choice, such as those of a public CA. A client gets one if
//! it asks for one of its names in the TLS handshake (Server Name Indication, SNI). All other clients get the replica's
//! serving certificate: Pods and nodes connect to an IP address, or to a name of the Service `kubernetes`.

use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::RwLock;
use quilt_api_types::status::Certificate;
use quilt_kube_api::control_plane::PemPair;
use quilt_raft::until_next_check;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::files;
use super::live::{LiveCertificate, certified};
use super::validity::{self, DAY, Validity};

/// The beginning of the name under which the status lists such a certificate.
pub const NAME_PREFIX: &str = "sni ";

const READ_INTERVAL: Duration = Duration::from_secs(2);
/// An alarm begins when this fraction of a certificate's lifetime is left. ACME clients renew at a third.
const ALARM_FRACTION: u64 = 6;
const ALARM_SECS_MAX: u64 = 30 * DAY.as_secs();

/// The names by which Pods and local proxies reach a replica. They always get the serving certificate.
const INTERNAL_NAMES: [&str; 5] =
    ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"];

/// The value of `--tls-sni-cert-key`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SniFiles {
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// The names for which the certificate is chosen. If there are none, those in the certificate apply.
    pub names: Vec<String>,
}

impl FromStr for SniFiles {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (paths, listed) = text.split_once(':').map_or((text, None), |(paths, names)| (paths, Some(names)));
        let paths: Vec<&str> = paths.split(',').map(str::trim).collect();
        let (certificate, key) = match paths.as_slice() {
            [certificate, key] if !certificate.is_empty() && !key.is_empty() => (certificate.into(), key.into()),
            _ => return Err("expected two files, such as /etc/quiltd/api.crt,/etc/quiltd/api.key".into()),
        };

        let mut names = Vec::new();
        for name in listed.into_iter().flat_map(|names| names.split(',')) {
            let name = name.trim().to_ascii_lowercase();
            if !is_selectable(&name) {
                return Err(format!(
                    "expected DNS names after the colon, such as api.example.org or *.example.org, not '{name}'; \
                     IP addresses and the names that Pods use always get the certificate of the control plane"
                ));
            }
            names.push(name);
        }

        Ok(Self { certificate, key, names })
    }
}

/// Whether a client can get a certificate by this name, which may be a wildcard.
fn is_selectable(name: &str) -> bool {
    let is_dns = rustls_pki_types::DnsName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
    is_dns && name.parse::<IpAddr>().is_err() && !INTERNAL_NAMES.contains(&name)
}

/// Whether `pattern` is `name`, or a wildcard for its first label.
pub fn matches(pattern: &str, name: &str) -> bool {
    let parent = name.split_once('.').map(|(_, parent)| parent);
    pattern == name || pattern.strip_prefix("*.").is_some_and(|wanted| Some(wanted) == parent)
}

/// A certificate and its key, as they were read from their files.
#[derive(Debug)]
struct Loaded {
    key: Arc<CertifiedKey>,
    /// The names for which it is chosen. There is at least one.
    names: Vec<String>,
    issuer: String,
    /// In seconds since the Unix epoch.
    valid_from: u64,
    validity: Validity,
}

impl SniFiles {
    fn load(&self) -> anyhow::Result<Loaded> {
        // The key's mode is not checked, because Debian shares such keys through the group `ssl-cert`.
        let pair = PemPair { certificate: files::read(&self.certificate)?, key: files::read(&self.key)? };
        let key = certified(&pair)?;

        let mut names = validity::names(&pair.certificate)?;
        names.iter_mut().for_each(|name| name.make_ascii_lowercase());
        names.retain(|name| is_selectable(name));
        anyhow::ensure!(!names.is_empty(), "the certificate has no DNS name as a subject alternative name");

        if let Some(missing) = self.names.iter().find(|wanted| !names.iter().any(|name| matches(name, wanted))) {
            anyhow::bail!("the certificate is not valid for {missing}, only for {}", names.join(", "));
        }
        if !self.names.is_empty() {
            names.clone_from(&self.names);
        }

        let valid_from = validity::parsed(&pair.certificate, |parsed| Ok(parsed.validity().not_before.timestamp()))?;
        Ok(Loaded {
            key,
            names,
            issuer: validity::issuer(&pair.certificate)?,
            valid_from: valid_from.try_into().unwrap_or(0),
            validity: Validity::from_pem(&pair.certificate)?,
        })
    }
}

impl Loaded {
    fn is_valid_at(&self, now: u64) -> bool {
        (self.valid_from..self.validity.expires_at).contains(&now)
    }

    /// Says what is wrong with the certificate's dates, if anything.
    fn describe_expiry(&self, now: u64) -> Option<String> {
        let expires_at = self.validity.expires_at;
        let alarm_secs = (expires_at.saturating_sub(self.valid_from) / ALARM_FRACTION).min(ALARM_SECS_MAX);
        if now < self.valid_from {
            Some("is not valid yet".to_owned())
        } else if now >= expires_at {
            Some("has expired".to_owned())
        } else {
            (expires_at - now < alarm_secs).then(|| format!("expires in {} days", self.validity.days_left(now)))
        }
    }
}

#[derive(Debug)]
struct Entry {
    files: SniFiles,
    loaded: RwLock<Loaded>,
    /// Why the present content of the files is not used.
    problem: RwLock<Option<String>>,
}

impl Entry {
    /// Takes the content of the files, unless it would serve clients worse than the certificate in use.
    fn reload(&self, now: u64) {
        let file = self.files.certificate.display();
        let next = self.files.load().and_then(|next| {
            let is_worse = !next.is_valid_at(now) && self.loaded.read().is_valid_at(now);
            anyhow::ensure!(!is_worse, "the certificate {}", next.describe_expiry(now).unwrap_or_default());
            Ok(next)
        });

        let problem = next.as_ref().err().map(|error| format!("{error:#}"));
        let earlier = std::mem::replace(&mut *self.problem.write(), problem.clone());
        if let Some(error) = problem.filter(|problem| Some(problem) != earlier.as_ref()) {
            tracing::warn!(%file, error, "cannot use the changed certificate: serving the earlier one");
        }

        if let Ok(next) = next
            && next.key.cert != self.loaded.read().key.cert
        {
            tracing::info!(%file, days_left = next.validity.days_left(now), "serving the changed certificate");
            *self.loaded.write() = next;
        }
    }
}

#[derive(Debug, Default)]
pub struct SniCertificates(Vec<Entry>);

impl SniCertificates {
    pub fn open(all: &[SniFiles]) -> anyhow::Result<Self> {
        let mut entries = Vec::new();
        for files in all {
            let context = || format!("--tls-sni-cert-key {},{}", files.certificate.display(), files.key.display());
            let loaded = files.load().with_context(context)?;
            entries.push(Entry { files: files.clone(), loaded: RwLock::new(loaded), problem: RwLock::default() });
        }

        Ok(Self(entries))
    }

    /// Chooses the certificate for a name in lower case. An exact name precedes a wildcard, then a name from the flag
    /// precedes one from a certificate, and then the earlier flag wins.
    fn choose(&self, name: &str) -> Option<Arc<CertifiedKey>> {
        if !is_selectable(name) {
            return None;
        }

        let candidates = self.0.iter().filter_map(|entry| {
            let loaded = entry.loaded.read();
            let patterns = loaded.names.iter().filter(|pattern| matches(pattern, name));
            let is_wildcard = patterns.map(|pattern| pattern != name).min()?;
            Some(((is_wildcard, entry.files.names.is_empty()), Arc::clone(&loaded.key)))
        });
        candidates.min_by_key(|(rank, _)| *rank).map(|(_, key)| key)
    }

    pub fn has_name(&self, name: &str) -> bool {
        self.choose(name).is_some()
    }

    /// Reads the files again and again, and never completes. Their content is compared, and not their times, so it
    /// makes no difference whether a file or a symbolic link to it was replaced.
    pub async fn follow_files(self: Arc<Self>) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }

        loop {
            tokio::time::sleep(until_next_check(READ_INTERVAL)).await;
            let all = Arc::clone(&self);
            let _stopping = tokio::task::spawn_blocking(move || all.reload(validity::now())).await;
        }
    }

    fn reload(&self, now: u64) {
        self.0.iter().for_each(|entry| entry.reload(now));
    }

    /// Describes the certificates in use, for the status.
    pub fn list(&self) -> Vec<Certificate> {
        let describe = |entry: &Entry| {
            let loaded = entry.loaded.read();
            Certificate {
                name: format!("{NAME_PREFIX}{}", loaded.names.first().map_or("", String::as_str)),
                expires_at: loaded.validity.expires_at,
                renewed_from: None,
                authority: loaded.issuer.clone(),
            }
        };
        self.0.iter().map(describe).collect()
    }

    pub fn list_alarms(&self, now: u64) -> Vec<String> {
        let mut alarms = Vec::new();
        for entry in &self.0 {
            let file = entry.files.certificate.display();
            if let Some(problem) = entry.problem.read().as_ref() {
                alarms.push(format!("'{file}' is not used, and the earlier certificate is served: {problem}"));
            }
            if let Some(expiry) = entry.loaded.read().describe_expiry(now) {
                alarms.push(format!("the certificate from '{file}' {expiry}; replace the file"));
            }
        }

        alarms
    }
}

/// Chooses the certificate for each client of the API.
#[derive(Debug)]
pub struct ApiCertificates {
    pub sni: Arc<SniCertificates>,
    pub serving: Arc<LiveCertificate>,
}

impl ResolvesServerCert for ApiCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        // rustls has converted the name to lower case.
        let chosen = hello.server_name().and_then(|name| self.sni.choose(name));
        chosen.or_else(|| Some(self.serving.current()))
    }
}

/// Whether a certificate is like those of public CAs: only for servers, and only for public DNS names. As a serving
/// certificate, it could neither be verified by Pods, nor be shown to nodes.
pub(crate) fn is_only_for_sni(pem: &str) -> anyhow::Result<bool> {
    let is_for_clients = validity::parsed(pem, |certificate| {
        Ok(certificate.extended_key_usage()?.is_none_or(|usage| usage.value.client_auth))
    })?;
    let names = validity::names(pem)?;
    Ok(!is_for_clients && !names.is_empty() && names.iter().all(|name| is_selectable(name)))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::tls::authority::{Authority, Subject};

    /// Writes a new pair into `directory`, and returns the flag for it.
    fn write(directory: &Path, stem: &str, names: &[&str], issued_at: u64) -> SniFiles {
        let names = names.iter().map(|name| (*name).to_owned()).collect();
        let key = quilt_tls::generate_key().expect("a key");
        let authority = Authority::create_at(stem, issued_at).expect("a CA");
        let certificate = authority.sign(Subject { common_name: stem, organizations: &[], names }, &key, issued_at);
        let pair = PemPair { certificate: certificate.expect("signed"), key: key.serialize_pem() };

        let paths = (directory.join(format!("{stem}.crt")), directory.join(format!("{stem}.key")));
        files::write_pair(&paths, &pair).expect("written");
        SniFiles { certificate: paths.0, key: paths.1, names: Vec::new() }
    }

    fn create_directory() -> PathBuf {
        std::env::temp_dir().join(format!("quiltd-sni-{}", uuid::Uuid::new_v4()))
    }

    /// Returns the common name of the certificate that a client gets for `name`.
    fn served(all: &SniCertificates, name: &str) -> Option<String> {
        let pem = quilt_kube_api::pem("CERTIFICATE", &all.choose(name)?.cert[0]);
        Some(validity::common_name(&pem).expect("a name"))
    }

    #[test]
    fn the_sni_flag_is_that_of_kube_apiserver() {
        let names = vec!["*.foo.com".to_owned(), "foo.com".to_owned()];
        let expected = SniFiles { certificate: "foo.crt".into(), key: "foo.key".into(), names };
        assert_eq!("foo.crt,foo.key:*.foo.com, Foo.com".parse(), Ok(expected));

        for wrong in
            ["", "a", "a,", "a,b,c", "a,b:", "a,b:10.0.0.1", "a,b:kubernetes.default.svc", "a,b:x.*", "a,b:x:1"]
        {
            assert!(wrong.parse::<SniFiles>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_most_specific_sni_certificate_is_chosen() {
        let directory = create_directory();
        let now = validity::now();
        let wild = write(&directory, "wild", &["*.example.org", "*.default.svc", "localhost"], now);
        let exact = write(&directory, "exact", &["API.example.org", "b.example.org"], now);
        let mut named = write(&directory, "named", &["*.example.org"], now);
        named.names = vec!["b.example.org".to_owned()];
        let all = SniCertificates::open(&[wild, exact, named.clone()]).expect("valid");

        for (name, expected) in [
            ("a.example.org", Some("wild")),
            ("api.example.org", Some("exact")),
            ("b.example.org", Some("named")),
            ("example.org", None),
            ("a.b.example.org", None),
            ("kubernetes.default.svc", None),
            ("localhost", None),
        ] {
            assert_eq!(served(&all, name).as_deref(), expected, "{name}");
        }

        named.names = vec!["example.com".to_owned()];
        let error = SniCertificates::open(&[named]).expect_err("it lacks the name");
        assert!(format!("{error:#}").ends_with("is not valid for example.com, only for *.example.org"), "{error:#}");
        std::fs::remove_dir_all(directory).expect("removed");
    }

    /// As certbot does, the test replaces the links to the certificate and to the key one after the other.
    #[test]
    fn only_a_whole_and_valid_pair_replaces_an_sni_certificate() {
        let directory = create_directory();
        let now = validity::now();
        let [old, new] = ["old", "new"].map(|stem| write(&directory, stem, &["api.test"], now));
        let expired = write(&directory, "expired", &["api.test"], now - 400 * DAY.as_secs());
        let half = directory.join("half.crt");
        std::fs::write(&half, &std::fs::read(&new.certificate).expect("read")[..300]).expect("written");

        let live = SniFiles { certificate: directory.join("chain"), key: directory.join("key"), names: Vec::new() };
        let link = |certificate: &Path, key: &Path| {
            for (target, link) in [(certificate, &live.certificate), (key, &live.key)] {
                let _absent = std::fs::remove_file(link);
                std::os::unix::fs::symlink(target, link).expect("linked");
            }
        };
        link(&old.certificate, &old.key);
        let all = SniCertificates::open(std::slice::from_ref(&live)).expect("valid");

        for (certificate, key, problem) in [
            (&new.certificate, &old.key, "do not match"),
            (&half, &new.key, "is not used"),
            (&directory.join("missing"), &new.key, "cannot read"),
            (&expired.certificate, &expired.key, "has expired"),
        ] {
            link(certificate, key);
            all.reload(now);
            assert_eq!(served(&all, "api.test").as_deref(), Some("old"), "{problem}");
            assert!(all.list_alarms(now).concat().contains(problem), "{:?}", all.list_alarms(now));
        }

        link(&new.certificate, &new.key);
        all.reload(now);
        assert_eq!(served(&all, "api.test").as_deref(), Some("new"));
        assert_eq!(all.list_alarms(now), Vec::<String>::new());
        std::fs::remove_dir_all(directory).expect("removed");
    }

    #[test]
    fn an_sni_certificate_raises_an_alarm_only_after_its_renewal_was_due() {
        let directory = create_directory();
        let mut loaded = write(&directory, "a", &["api.test"], validity::now()).load().expect("valid");
        let day = DAY.as_secs();
        loaded.valid_from = 0;

        for (lifetime, age, expected) in [
            (90, 61, None),
            (90, 76, Some("expires in 14 days")),
            (90, 90, Some("has expired")),
            (6, 4, None),
            (365, 334, None),
            (365, 336, Some("expires in 29 days")),
        ] {
            loaded.validity.expires_at = lifetime * day;
            assert_eq!(loaded.describe_expiry(age * day).as_deref(), expected, "day {age} of {lifetime}");
        }
        std::fs::remove_dir_all(directory).expect("removed");
    }
}
