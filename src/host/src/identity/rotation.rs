//! Replaces the two CAs of a control plane, on schedule or when an operator asks for it. Clients of the API trust the
//! *serving* CA, and replicas trust the *peer* CA.
//!
//! The leader stores the next CAs in the replicated state. Each replica then switches to them by itself, in any order,
//! because the earlier CAs cross-sign the next CAs: clients that know only the earlier CAs also accept the new
//! certificates.

use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::bootstrap::publish_ca;
use quilt_kube_api::control_plane::{Authorities, PemPair, Roster, RosterError};
use quilt_kube_api::{RootKey, ServingCa};
use quilt_raft::{Leadership, Replica};

use crate::tls::authority::Authority;
use crate::tls::validity;

/// The time limit for each write to the state.
const DEADLINE: Duration = Duration::from_secs(10);

/// Returns the CAs that the schedule calls for at `now`, or `None` if no change is due.
fn scheduled(current: &Authorities, now: u64) -> anyhow::Result<Option<Authorities>> {
    map_authorities(current, |authority| authority.scheduled(now))
}

/// Creates the next CAs. The earlier CAs remain trusted until they expire.
pub fn successors(current: &Authorities, now: u64) -> anyhow::Result<Option<Authorities>> {
    map_authorities(current, |authority| authority.successor(now).map(Some))
}

/// Returns the current CAs without their predecessors, which ends the trust in those.
pub fn alone(current: &Authorities) -> anyhow::Result<Option<Authorities>> {
    map_authorities(current, |authority| authority.alone().map(Some))
}

/// Applies `next` to both CAs. Returns `None` if it changes neither.
fn map_authorities(
    current: &Authorities,
    next: impl Fn(&Authority) -> anyhow::Result<Option<Authority>>,
) -> anyhow::Result<Option<Authorities>> {
    let next = |pair: &PemPair| next(&Authority::from_pair(pair.clone()));
    let serving = next(&current.serving)?;
    let peer = next(&current.peer)?;
    if serving.is_none() && peer.is_none() {
        return Ok(None);
    }

    let or = |next: Option<Authority>, pair: &PemPair| next.map_or_else(|| pair.clone(), |next| next.pair().clone());
    Ok(Some(Authorities { serving: or(serving, &current.serving), peer: or(peer, &current.peer) }))
}

/// Stores the CAs that `next` derives from the current CAs, if it returns any. Returns whether they were replaced.
///
/// # Errors
/// See [`RosterError`].
pub async fn replace(
    roster: &Roster,
    root: &RootKey,
    next: impl Fn(&Authorities) -> anyhow::Result<Option<Authorities>>,
) -> Result<bool, RosterError> {
    let next = |current: &Authorities| next(current).map_err(|error| RosterError::Stored(format!("{error:#}")));
    roster.replace_authorities(root, next).await
}

/// The leader's periodic work on the CAs: replacing them on schedule, and publishing the serving CA to Pods.
pub(super) struct Rotation {
    pub(super) replica: Replica,
    pub(super) root_key: RootKey,
    pub(super) serving_ca: ServingCa,
    /// The CA bundle that was last published to the ConfigMap `kube-root-ca.crt` of every namespace.
    pub(super) published: String,
}

impl Rotation {
    pub(super) async fn check(&mut self) -> anyhow::Result<()> {
        let leads = matches!(*self.replica.leadership().borrow(), Leadership::Leader(_));
        if !leads {
            return Ok(());
        }

        let Some(current) = Roster::authorities(&self.replica.own_view(), &self.root_key)? else { return Ok(()) };
        if scheduled(&current, validity::now())?.is_some() {
            let roster = Roster::new(self.replica.clone(), DEADLINE);
            let next = |current: &Authorities| scheduled(current, validity::now());
            if replace(&roster, &self.root_key, next).await? {
                tracing::info!("replaced the CAs of the control plane, or dropped expired ones");
            }
            return Ok(());
        }

        let pem = self.serving_ca.get();
        // The first CA needs no publishing: each ConfigMap has had it since its creation.
        if *pem == *self.published || validity::numbered(&validity::common_name(&pem)?).1 == 1 {
            return Ok(());
        }

        publish_ca(&self.replica, &pem, DEADLINE).await.context("cannot update the ConfigMaps with the CA")?;
        self.published = pem.to_string();
        Ok(())
    }
}

#[cfg(test)]
mod tests;
