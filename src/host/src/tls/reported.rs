//! The certificates that replicas report in the status of the control plane.

use quilt_api_types::status::{Certificate, Status};

use crate::tls::validity;

/// Returns the certificates that the replicas report in a status, each with its replica's ID.
pub fn reported(status: &Status) -> Vec<(u64, Certificate)> {
    let members = status.members.iter().filter_map(|member| Some((member.id, member.about.as_ref()?)));
    members.flat_map(|(id, about)| about.certificates.iter().map(move |one| (id, one.clone()))).collect()
}

/// Returns the certificates that a since replaced CA has issued, and the number of all certificates. Both results cover
/// only certificates that replicas renew themselves.
pub fn outdated(status: &Status) -> (Vec<(u64, Certificate)>, usize) {
    let all = reported(status);
    let renewed: Vec<_> = all.iter().filter(|(_, certificate)| certificate.renewed_from.is_some()).collect();

    let newest = |name: &str| {
        let authorities = all.iter().filter(|(_, one)| one.name == format!("{name} CA")).map(|(_, one)| &one.authority);
        authorities.max_by_key(|authority| validity::numbered(authority).1)
    };

    let old = renewed.iter().filter(|(_, certificate)| newest(&certificate.name) != Some(&certificate.authority));
    (old.map(|one| (*one).clone()).collect(), renewed.len())
}
