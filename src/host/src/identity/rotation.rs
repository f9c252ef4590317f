//! Replaces the CAs of a control plane: on schedule, or when an operator asks for it.
//!
//! The leader stores the next CAs, and every replica then changes over by itself, in any order: what the next CAs issue is
//! also accepted by those who only know the earlier ones.

use std::time::Duration;

use anyhow::Context;
use quilt_kube_api::bootstrap::publish_ca;
use quilt_kube_api::control_plane::{Authorities, PemPair, Roster, RosterError};
use quilt_kube_api::{RootKey, ServingCa};
use quilt_raft::{Leadership, Replica};

use crate::tls::authority::Authority;
use crate::tls::validity;

/// For each write to the state.
const DEADLINE: Duration = Duration::from_secs(10);

/// What the CAs have to be replaced by at this time, if by anything.
fn scheduled(current: &Authorities, now: u64) -> anyhow::Result<Option<Authorities>> {
    replaced(current, |authority| authority.scheduled(now))
}

/// New CAs. The earlier ones remain trusted until they expire.
pub fn successors(current: &Authorities, now: u64) -> anyhow::Result<Option<Authorities>> {
    replaced(current, |authority| authority.successor(now).map(Some))
}

/// The same CAs, without the earlier ones.
pub fn alone(current: &Authorities) -> anyhow::Result<Option<Authorities>> {
    replaced(current, |authority| authority.alone().map(Some))
}

fn replaced(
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

/// Stores what `next` makes of the CAs, if anything.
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

/// What the leader does about the CAs.
pub(super) struct Rotation {
    pub(super) replica: Replica,
    pub(super) root_key: RootKey,
    pub(super) serving_ca: ServingCa,
    /// What every namespace has in its ConfigMap already.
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
        // The first CA is in each ConfigMap since its creation.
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
