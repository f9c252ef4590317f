//! The certificates that replicas report in the status of the control plane.

use quilt_api_types::status::{Certificate, Status};

use crate::tls::validity;

/// The certificates of each replica in a status, with the replica's ID. Replicas of earlier releases report none.
pub fn reported(status: &Status) -> Vec<(u64, Certificate)> {
    let members = status.members.iter().filter_map(|member| Some((member.id, member.about.as_ref()?)));
    members.flat_map(|(id, about)| about.certificates.iter().map(move |one| (id, one.clone()))).collect()
}

/// The certificates in a status whose replica has not changed over to the current CA yet, with the number of all.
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
