//! [`StandIn`]: the certificate for Pods and nodes on a replica whose `serving.crt` is of no use to them.
//!
//! An operator may have replaced that file with the certificate of a public CA, which has neither the addresses that
//! Pods use nor the usage `clientAuth`. The replica then serves the file by SNI for its names, and issues itself a
//! serving certificate that it keeps in memory.

use std::collections::BTreeSet;

use quilt_kube_api::control_plane::PemPair;
use quilt_proto::ReplicaId;

use super::names::{self, Wanted};
use crate::identity;
use crate::tls::authority::Authority;
use crate::tls::files::{self, ReplicaFiles};
use crate::tls::live::LiveCertificate;
use crate::tls::sni::{self, SniFiles};
use crate::tls::validity::{self, Validity};

/// Returns the files of the serving certificate if they can only be served by SNI.
pub fn find_public_files(paths: &ReplicaFiles) -> anyhow::Result<Option<SniFiles>> {
    let (certificate, key) = paths.serving();
    let is_public = sni::is_only_for_sni(&files::read(&certificate)?)?;
    Ok(is_public.then(|| SniFiles { certificate, key, names: Vec::new() }))
}

/// What the certificate in memory was last issued from.
#[derive(Default)]
pub(super) struct StandIn {
    authority: String,
    names: BTreeSet<String>,
    renewed_from: u64,
}

impl StandIn {
    /// Issues a new certificate into `serving` if it is due, or if the CA or the wanted names have changed.
    pub(super) fn renew(
        &mut self,
        serving: &LiveCertificate,
        id: ReplicaId,
        authority: &PemPair,
        wanted: &Wanted,
    ) -> anyhow::Result<()> {
        let replicated = wanted.shared.iter().chain(&wanted.api_addresses).flatten();
        let mut names = names::complete(wanted.own.iter().chain(replicated));
        // Only the latest state has the addresses, and only that state may remove names.
        if wanted.api_addresses.is_none() {
            names.extend(self.names.iter().cloned());
        }
        if names == self.names && authority.certificate == self.authority && validity::now() < self.renewed_from {
            return Ok(());
        }

        let common_name = identity::common_name(id);
        let subject = identity::serving_subject(&common_name, names.clone());
        let pair = Authority::from_pair(authority.clone()).issue(subject)?;
        serving.replace(&pair)?;

        let renewed_from = Validity::from_pem(&pair.certificate)?.renewed_from();
        *self = Self { authority: authority.certificate.clone(), names, renewed_from };
        Ok(())
    }
}
