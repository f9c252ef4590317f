//! Renews the certificates of a replica long before they expire. The keys stay the same, so each certificate is
//! replaced in one step. New connections use the new certificates, and open ones continue.
//!
//! A replica has a *serving* certificate for clients of the API and a *peer* certificate for other replicas, each from
//! its own certificate authority (CA). The keys of these two CAs are in the replicated state, encrypted with the *root
//! key*, which every replica has.
//!
//! Each replica therefore renews its own certificates, and needs no help from its peers even if they expired while it
//! was stopped. A replica also renews its certificates when the CAs are replaced, when an operator requests it, and
//! when the wanted names change.
//!
//! *Shared names* are the DNS names and IP addresses that every replica has in its serving certificate. They are
//! *noted* (listed in a file), so that they can be told apart from the replica's *own* names, which are never removed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::control_plane::{Authorities, PemPair, Roster};
use quilt_kube_api::{RootKey, ServingCa};
use quilt_proto::{ReplicaId, Revision};
use quilt_raft::{Consistency, Replica, View};

use super::api_addresses::{self, ApiAddresses};
use super::names::{self, Wanted};
use super::rotation::Rotation;
use super::stand_in::{self, StandIn};
use super::token::ca_hash;
use crate::identity::{self, ReplicaIdentity};
use crate::tls::authority::{Authority, Subject};
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::live::LiveCertificate;
use crate::tls::validity::{self, Validity};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const READ_TIMEOUT: Duration = Duration::from_secs(5);

/// The background task that keeps the certificates of a running replica current.
pub struct Renewal {
    replica: Replica,
    data_dir: PathBuf,
    pub root_key: RootKey,
    pub serving: Arc<LiveCertificate>,
    pub serving_ca: ServingCa,
    /// The time of the last renewal request that was handled. Without it, a host whose clock is behind would renew
    /// again and again, because its new certificates look older than the request.
    handled: u64,
    /// The names for the serving certificate from this replica's flags.
    own_names: Vec<String>,
    /// The names that could not be put into the certificate, as last logged.
    missing: Vec<String>,
    api_addresses: ApiAddresses,
    /// Set if `serving` is issued in memory, because the file is served only by SNI.
    stand_in: Option<StandIn>,
}

impl Renewal {
    /// Whether the control plane's own CA has issued the serving certificate.
    pub fn has_own_certificate(&self) -> bool {
        let serving = files::read(&ReplicaFiles::new(&self.data_dir).serving().0);
        let is_own = serving.and_then(|pem| validity::is_issued_by(&pem, &self.serving_ca.get())).unwrap_or(false);
        is_own || self.stand_in.is_some()
    }

    /// Renews the certificates that are due, before the replica serves. They may have expired while it was stopped, and
    /// it needs them to reach its peers.
    pub fn start(
        replica: &Replica,
        identity: &ReplicaIdentity,
        data_dir: &Path,
        own_names: Vec<String>,
    ) -> anyhow::Result<Self> {
        let mut renewal = Self {
            replica: replica.clone(),
            data_dir: data_dir.to_owned(),
            root_key: identity.root_key.key.clone(),
            serving: LiveCertificate::new(&identity.serving).context("the serving certificate cannot be used")?,
            serving_ca: ServingCa::from(identity.first_objects.serving_ca_pem.as_str()),
            handled: 0,
            own_names,
            missing: Vec::new(),
            api_addresses: ApiAddresses::default(),
            stand_in: stand_in::find_public_files(&ReplicaFiles::new(data_dir))?.map(|_| StandIn::default()),
        };

        if let Err(error) = renewal.check() {
            tracing::error!("cannot renew the certificates of this replica: {error:#}");
        }
        Ok(renewal)
    }

    /// Renews the certificates whenever they are due, and on the leader also the CAs. It never returns.
    pub async fn keep_current(mut self) {
        let mut rotation = Rotation {
            replica: self.replica.clone(),
            root_key: self.root_key.clone(),
            serving_ca: self.serving_ca.clone(),
            published: String::new(),
        };
        let mut last_error = String::new();
        let mut names_read_at = None;
        loop {
            // Wake up when the shared names change, and otherwise for the regular check.
            let interval = if self.api_addresses.has_clusters { CHECK_INTERVAL } else { RETRY_INTERVAL };
            let _ = tokio::time::timeout(interval, self.wait_for_name_change(names_read_at)).await;

            let latest = self.replica.read(Consistency::Linearizable, READ_TIMEOUT).await;
            names_read_at = latest.as_ref().ok().map(View::revision);

            let mut result = match &latest {
                Ok(view) => self.renew(view, Source::Latest),
                Err(_) => self.check(),
            };
            if result.is_ok()
                && let Ok(view) = &latest
            {
                result = self.store_first_names(view).await;
            }
            if result.is_ok() {
                result = rotation.check().await;
            }

            let error = result.err().map(|error| format!("{error:#}")).unwrap_or_default();
            if !error.is_empty() && error != last_error {
                tracing::error!(error, "cannot renew the certificates of this replica: retrying");
            }
            last_error = error;

            if latest.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Completes when the shared names may have changed after the revision `since`. Without a revision, it completes as
    /// soon as they can be read.
    async fn wait_for_name_change(&self, since: Option<Revision>) {
        let has_changed = match since.zip(Roster::shared_names_prefix()) {
            Some((revision, prefix)) => self.replica.watch(prefix, revision).next().await.is_ok(),
            None => self.replica.ready().wait_for(|ready| *ready).await.is_ok(),
        };
        if !has_changed {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Stores the shared names that `quiltd init` gave this replica in the replicated state, unless that state has had
    /// shared names before.
    async fn store_first_names(&self, view: &View) -> anyhow::Result<()> {
        let first = names::shared_in(&ReplicaFiles::new(&self.data_dir))?;
        if !first.is_empty() && Roster::shared_names(view)?.is_none() {
            Roster::new(self.replica.clone(), READ_TIMEOUT).change_shared_names(&first, |_| ()).await?;
        }
        Ok(())
    }

    /// Renews the certificates that are due according to this replica's own state, without asking the leader.
    fn check(&mut self) -> anyhow::Result<()> {
        self.renew(&self.replica.own_view(), Source::Local)
    }

    fn renew(&mut self, view: &View, source: Source) -> anyhow::Result<()> {
        let paths = ReplicaFiles::new(&self.data_dir);
        let requested_at = Roster::renewal_requested_at(view)?;
        let new_request = if requested_at == self.handled { 0 } else { requested_at };

        let authorities = match Roster::authorities(view, &self.root_key)? {
            Some(authorities) => Some(authorities),
            None => identity::authorities(&paths)?,
        };
        let authorities = authorities.as_ref().map(|authorities| (authorities, source));

        // A stale state could remove names that were added to the certificate since, so only the latest state decides
        // the names.
        let is_latest = source == Source::Latest;
        let stored = Roster::shared_names(view)?;
        let shared = if is_latest { stored.map(|shared| shared.names) } else { None };
        self.api_addresses.update(view)?;
        let api_addresses = if is_latest { Some(self.api_addresses.all.clone()) } else { None };
        let wanted = Wanted { own: self.own_names.clone(), shared, api_addresses };

        let has_changed = renew(&paths, self.replica.id(), (new_request, &wanted), validity::now(), authorities)?;
        if has_changed {
            if self.stand_in.is_none() {
                self.serving.replace(&files::read_pair(&paths.serving())?)?;
            }
            self.serving_ca.replace(&files::read(&paths.serving_ca())?);
            let peer = identity::peer_identity(&files::read_pair(&paths.peer())?, &files::read(&paths.peer_ca())?)?;
            self.replica.renew_identity(peer)?;
        }
        self.handled = requested_at;

        if let Some((stand_in, (authorities, _))) = self.stand_in.as_mut().zip(authorities) {
            stand_in.renew(&self.serving, self.replica.id(), &authorities.serving, &wanted)?;
        } else if is_latest {
            let missing = wanted.missing(&paths)?;
            if !missing.is_empty() && missing != self.missing {
                let names = missing.join(", ");
                let file = paths.serving().0;
                tracing::warn!(
                    "'{}' lacks {names}, and the control plane has no key of its CA: if clients use these names, \
                     install a certificate that has them",
                    file.display()
                );
            }
            self.missing = missing;
        }
        Ok(())
    }
}

/// The state from which the CAs were read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The latest state of the control plane, from a linearizable read.
    Latest,
    /// This replica's own state, which is stale if the replica was stopped for long. The data directory may have newer
    /// CAs, which the replica got when it joined.
    Local,
}

/// Renews the certificates in a data directory that are old, have other names than `wanted`, were issued before
/// `requested_at`, or were issued by a replaced CA. Returns whether any file has changed. Times are in seconds since
/// the Unix epoch.
///
/// `request` is `(requested_at, wanted)`: the time at which an operator requested a renewal, or 0, and the names for
/// the serving certificate. Certificates of another CA are left alone: an operator has installed them.
pub fn renew(
    paths: &ReplicaFiles,
    id: ReplicaId,
    request: (u64, &Wanted),
    now: u64,
    authorities: Option<(&Authorities, Source)>,
) -> anyhow::Result<bool> {
    let (requested_at, wanted) = request;
    let common_name = identity::common_name(id);

    let describe = |leaf, authority: (PathBuf, PathBuf), signer: fn(&Authorities) -> &PemPair| {
        let mut signer = authorities.map(|(both, source)| (signer(both), source));
        // A CA from a stale state must not replace a newer CA in the directory.
        if let Some((pair, Source::Local)) = signer
            && generation(&pair.certificate)? < generation(&files::read(&authority.0)?)?
        {
            signer = None;
        }
        anyhow::Ok(CertificateFiles { leaf, authority, signer: signer.map(|(pair, _)| pair) })
    };

    let serving = describe(paths.serving(), (paths.serving_ca(), paths.serving_ca_key()), |both| &both.serving)?;
    let peer = describe(paths.peer(), (paths.peer_ca(), paths.peer_ca_key()), |both| &both.peer)?;
    let has_new_serving_ca = serving.adopt_current_ca(Some(&paths.former_authorities()))?;
    let has_new_peer_ca = peer.adopt_current_ca(None)?;

    // Work out the names of the next serving certificate.
    let present = validity::names(&files::read(&serving.leaf.0)?)?;
    let noted = names::shared_in(paths)?;
    let noted_addresses = api_addresses::read_noted(paths)?;
    let of_operator: Vec<String> = present.iter().filter(|name| !noted_addresses.contains(*name)).cloned().collect();
    let (all, shared) = wanted.after(&of_operator, &noted);
    let addresses = wanted.api_addresses.as_ref().unwrap_or(&noted_addresses) - &all;
    let all = &all | &addresses;

    let has_other_names = serving.signer.is_some() && all != BTreeSet::from_iter(present);

    let mut is_renewed = false;
    // Changed names count as a request that is newer than any certificate.
    let serving_requested_at = if has_other_names { u64::MAX } else { requested_at };
    if let Some(old) = serving.read_if_due(serving_requested_at, now)? {
        // Note both the old and the new shared names before replacing the certificate, and drop the old ones only
        // afterwards. A crash in between then leaves no shared name that counts as one of the replica's own.
        names::note_shared(paths, &(&noted | &shared))?;
        api_addresses::note(paths, &(&noted_addresses | &addresses))?;
        serving.replace(&old, identity::serving_subject(&common_name, all), now)?;
        api_addresses::note(paths, &addresses)?;
        if !noted.is_subset(&shared) {
            names::note_shared(paths, &shared)?;
        }
        is_renewed = true;
    }

    if let Some(old) = peer.read_if_due(requested_at, now)? {
        peer.replace(&old, identity::peer_subject(&common_name, id), now)?;
        is_renewed = true;
    }

    Ok(has_new_serving_ca || has_new_peer_ca || is_renewed)
}

/// Returns the generation of a CA, which is the number in its common name and grows with each replacement.
fn generation(pem: &str) -> anyhow::Result<u64> {
    Ok(validity::numbered(&validity::common_name(pem)?).1)
}

/// The files of one certificate of a replica and of the CA that issues it. Each pair is the certificate's path and the
/// key's path.
struct CertificateFiles<'a> {
    leaf: (PathBuf, PathBuf),
    authority: (PathBuf, PathBuf),
    /// The current CA with its key, if it is known.
    signer: Option<&'a PemPair>,
}

impl CertificateFiles<'_> {
    /// Stores the current CA if it has replaced the CA in the directory, and returns whether it has. `former` is the
    /// file that collects the hashes of all CAs that the directory has had.
    fn adopt_current_ca(&self, former: Option<&Path>) -> anyhow::Result<bool> {
        let (file, key) = &self.authority;
        let trusted = files::read(file)?;
        let Some(signer) = self.signer.filter(|signer| signer.certificate != trusted) else { return Ok(false) };
        if !validity::is_issued_by(&signer.certificate, &trusted)? {
            return Ok(false);
        }

        if let Some(former) = former {
            let known = if former.exists() { files::read(former)? } else { String::new() };
            let hash = ca_hash(&trusted)?;
            if !known.contains(&hash) {
                files::write_public(former, format!("{known}{hash}\n").as_bytes())?;
            }
        }

        // Delete the key file, which belongs to the replaced CA. The keys of the current CAs are in the replicated
        // state.
        if key.exists() {
            std::fs::remove_file(key).with_context(|| format!("cannot delete '{}'", key.display()))?;
        }

        files::write_public(file, signer.certificate.as_bytes())?;
        let name = validity::common_name(&signer.certificate)?;
        tracing::info!(file = %file.display(), name, "follows a change of the CA");
        Ok(true)
    }

    /// Returns the certificate with its key, if it is due for renewal and the control plane's CA can renew it.
    fn read_if_due(&self, requested_at: u64, now: u64) -> anyhow::Result<Option<PemPair>> {
        let trusted = files::read(&self.authority.0)?;
        let pair = files::read_pair(&self.leaf)?;

        // A certificate is current if the current CA issued it, and if its file has one intermediate certificate for
        // each earlier CA that is still trusted.
        let count = |pem: &str| pem.matches("BEGIN CERTIFICATE").count();
        let is_current = validity::issuer(&pair.certificate)? == validity::common_name(&trusted)?
            && count(&pair.certificate) == 1 + count(&validity::intermediates(&trusted)?);
        let is_due = !is_current || Validity::from_pem(&pair.certificate)?.is_due(now, requested_at);
        let is_own = validity::is_issued_by(&pair.certificate, &trusted)?;
        let has_signer =
            self.signer.map_or(Ok(true), |signer| validity::is_issued_by(&signer.certificate, &trusted))?;
        Ok((is_due && is_own && has_signer).then_some(pair))
    }

    fn replace(&self, old: &PemPair, subject: Subject<'_>, now: u64) -> anyhow::Result<()> {
        let signer = self.signer.context("neither the state nor the directory tls/ has the keys of the CAs")?;
        let key = rcgen::KeyPair::from_pem(&old.key).context("invalid private key of the certificate")?;
        let certificate = Authority::from_pair(signer.clone()).sign(subject, &key, now)?;

        let file = &self.leaf.0;
        files::write_public(file, certificate.as_bytes())?;

        let before = Validity::from_pem(&old.certificate)?;
        let after = Validity::from_pem(&certificate)?;
        tracing::info!(
            file = %file.display(),
            days_left_before = before.days_left(now),
            days_left = after.days_left(now),
            "renewed a certificate"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A certificate from an earlier release of quiltd lacks the address of the Service `kubernetes`. A renewal adds
    /// that address.
    #[test]
    fn a_missing_name_is_added() {
        let dir = std::env::temp_dir().join(format!("quiltd-renewal-{}", uuid::Uuid::new_v4()));
        let paths = ReplicaFiles::new(&dir);
        let id = ReplicaId(1);
        let create = |name| Authority::create(name).expect("creates");
        let serving_ca = create("serving");
        let peer_ca = create("peer");
        identity::issue(&paths, id, &serving_ca, &peer_ca, &[]).expect("issues");
        identity::write_authorities(&paths, &serving_ca, &peer_ca).expect("writes");

        let names = || validity::names(&files::read(&paths.serving().0).expect("reads")).expect("names");
        assert!(names().contains(&"10.96.0.1".to_owned()), "{:?}", names());

        let old = serving_ca.issue(identity::serving_subject("replica-1", ["cp-1".into()].into())).expect("issues");
        files::write_pair(&paths.serving(), &old).expect("writes");
        let both = identity::authorities(&paths).expect("readable").expect("present");

        let renewed =
            |authorities| renew(&paths, id, (0, &Wanted::default()), validity::now(), authorities).expect("renews");
        assert!(!renewed(None), "a replica that has just joined waits for the keys of the CAs");
        assert!(renewed(Some((&both, Source::Local))));
        assert!(!renewed(Some((&both, Source::Local))));
        assert!(names().contains(&"10.96.0.1".to_owned()), "{:?}", names());
        assert!(names().contains(&"cp-1".to_owned()), "{:?}", names());
        std::fs::remove_dir_all(dir).expect("removed");
    }

    #[test]
    fn the_addresses_for_pods_never_count_as_names_of_the_replica() -> anyhow::Result<()> {
        let dir = std::env::temp_dir().join(format!("quiltd-renewal-{}", uuid::Uuid::new_v4()));
        let id = ReplicaId(1);
        let paths = ReplicaFiles::new(&dir);
        identity::create(&paths, id, &["10.0.0.1".to_owned()])?;
        let both = identity::authorities(&paths)?.context("no CAs")?;
        let own = api_addresses::read_other_names(&paths)?;

        let addresses = ["10.0.0.1", "10.43.0.1"].map(str::to_owned);
        for (api_addresses, added) in [(Some(addresses.into()), 1), (None, 1), (Some(BTreeSet::new()), 0)] {
            renew(
                &paths,
                id,
                (0, &Wanted { api_addresses, ..Wanted::default() }),
                validity::now(),
                Some((&both, Source::Latest)),
            )?;
            assert_eq!(validity::names(&files::read(&paths.serving().0)?)?.len(), own.len() + added);
            assert_eq!(api_addresses::read_other_names(&paths)?, own);
            assert!(names::shared_in(&paths)?.is_empty());
        }
        Ok(std::fs::remove_dir_all(dir)?)
    }

    /// Certificates are renewed on request and then not again. They keep their keys and names, and get new serial
    /// numbers; one from another CA is not touched.
    #[test]
    fn due_certificates_are_renewed() {
        let dir = std::env::temp_dir().join(format!("quiltd-renewal-{}", uuid::Uuid::new_v4()));
        let paths = ReplicaFiles::new(&dir);
        let create = |name| Authority::create(name).expect("creates");
        let serving_ca = create("serving");
        let peer_ca = create("peer");
        let id = ReplicaId(2);
        let addresses = ["10.0.0.2".to_owned(), "cp-2.example".to_owned()];
        identity::issue(&paths, id, &serving_ca, &peer_ca, &addresses).expect("issues");
        identity::write_authorities(&paths, &serving_ca, &peer_ca).expect("writes");

        let now = validity::now();
        let renewed = |requested_at| {
            let authorities = identity::authorities(&paths).expect("readable");
            renew(
                &paths,
                id,
                (requested_at, &Wanted::default()),
                validity::now(),
                authorities.as_ref().map(|both| (both, Source::Local)),
            )
            .expect("renews")
        };
        let read = || {
            let pair = files::read_pair(&paths.serving()).expect("reads");
            (pair.certificate, pair.key, files::read(&paths.peer().0).expect("reads"))
        };

        let before = read();
        assert!(!renewed(0), "they are new");
        assert!(read() == before, "they are new");

        assert!(renewed(now + 60));
        let after = read();
        assert!(after.0 != before.0);
        assert!(after.1 == before.1);
        assert!(after.2 != before.2);
        assert_eq!(validity::names(&after.0).expect("names"), validity::names(&before.0).expect("names"));

        let serial =
            |pem: &str| validity::parsed(pem, |certificate| Ok(certificate.raw_serial().to_vec())).expect("valid");
        assert_ne!(serial(&after.0), serial(&before.0));
        assert_ne!(serial(&after.2), serial(&before.2));
        let chain = crate::http::certificates(&after.2).expect("certificates");
        assert_eq!(quilt_raft::replica_of(&chain[0]), Some(2));
        LiveCertificate::new(&files::read_pair(&paths.serving()).expect("reads")).expect("the key fits");

        files::write_public(&paths.serving_ca(), create("of the company").pair().certificate.as_bytes())
            .expect("writes");
        assert!(renewed(now + 60));
        assert!(read().0 == after.0, "only the peer certificate is renewed");
        assert!(read().2 != after.2, "only the peer certificate is renewed");
        std::fs::remove_dir_all(dir).expect("removed");
    }
}
