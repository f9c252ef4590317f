//! Reads the certificates of a replica, raises alarms before they expire, and serves the operator routes that renew and
//! revoke certificates and replace the certificate authorities (CAs).

use axum::Json;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use quilt_api_types::operators::Revoked;
use quilt_api_types::service::{SUCCESS, Success};
use quilt_api_types::status::{Certificate, Status};
use quilt_host::identity::{rotation, stand_in};
use quilt_host::tls::files::{self, ReplicaFiles};
use quilt_host::tls::reported::{outdated, reported};
use quilt_host::tls::sni;
use quilt_host::tls::validity::{self, Validity};
use quilt_kube_api::control_plane::{AgentsWithout, Authorities, agents_without};
use quilt_raft::ReadError;

use super::refusal::Refusal;
use super::{Operator, status};

/// A certificate with at most this many days left raises an alarm.
const DAYS_LEFT_MIN: u64 = 30;

/// Describes the certificates in a data directory. Files that cannot be read are left out.
pub(crate) fn read_certificates(data_dir: &std::path::Path) -> Vec<Certificate> {
    let paths = ReplicaFiles::new(data_dir);
    let authorities = [("serving CA", paths.serving_ca()), ("peer CA", paths.peer_ca())];
    let leaves = [("serving", paths.serving().0, paths.serving_ca()), ("peer", paths.peer().0, paths.peer_ca())];

    // A serving certificate that is served only by SNI is listed with the others of its kind.
    let is_public = stand_in::find_public_files(&paths).is_ok_and(|found| found.is_some());
    let leaves = leaves.into_iter().filter(|(name, ..)| !is_public || *name != "serving");
    let leaves = leaves.filter_map(|(name, file, authority)| {
        let pem = files::read(&file).ok()?;
        let is_renewed = validity::is_issued_by(&pem, &files::read(&authority).ok()?).ok()?;
        describe_certificate(name, &pem, is_renewed)
    });
    let authorities =
        authorities.into_iter().filter_map(|(name, file)| describe_certificate(name, &files::read(&file).ok()?, false));

    leaves.chain(authorities).collect()
}

/// `is_renewed` says whether the replica renews the certificate itself, which it does if its own CA has issued it.
fn describe_certificate(name: &str, pem: &str, is_renewed: bool) -> Option<Certificate> {
    let validity = Validity::from_pem(pem).ok()?;
    let renewed_from = is_renewed.then(|| validity.renewed_from());
    let authority = if name.ends_with("CA") { validity::common_name(pem) } else { validity::issuer(pem) }.ok()?;
    Some(Certificate { name: name.to_owned(), expires_at: validity.expires_at, renewed_from, authority })
}

/// Returns one alarm for each certificate that expires soon.
pub(super) fn alarms(status: &Status, now: u64) -> Vec<String> {
    let mut alarms = Vec::new();
    for (id, Certificate { name, expires_at, renewed_from, .. }) in reported(status) {
        let days = Validity { expires_at }.days_left(now);
        // A replica raises the alarms for its SNI certificates itself, because they may live for only a few days.
        if days > DAYS_LEFT_MIN || name.starts_with(sni::NAME_PREFIX) {
            continue;
        }

        let when = if expires_at <= now { "has expired".to_owned() } else { format!("expires in {days} days") };
        let alarm = match renewed_from {
            Some(_) => {
                format!("the {name} certificate of replica {id} {when} and is not renewed: see the log of that replica")
            }
            // All replicas have the same CA, so the alarm names no replica.
            None if name.ends_with("CA") => format!("the certificate of the {name} {when}"),
            None => format!("the {name} certificate of replica {id} {when}; you installed it, so replace it"),
        };
        if !alarms.contains(&alarm) {
            alarms.push(alarm);
        }
    }

    alarms
}

/// Requests that every replica renews its certificates.
pub(super) async fn renew(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Success>, Refusal> {
    operator.admin(&headers).await?;
    operator.roster.request_renewal().await?;
    Ok(Json(SUCCESS))
}

/// Replaces the serving CA and the peer CA. Certificates of the earlier CAs stay valid, and clients that trust only an
/// earlier CA are still served.
pub(super) async fn replace_ca(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Success>, Refusal> {
    operator.admin(&headers).await?;
    let next = |current: &Authorities| rotation::successors(current, validity::now());
    rotation::replace(&operator.roster, &operator.api.options.root_key, next).await?;
    Ok(Json(SUCCESS))
}

/// Revokes all client certificates of a cluster.
pub(super) async fn revoke_clients(
    State(operator): State<Operator>,
    Path(cluster): Path<String>,
    headers: HeaderMap,
) -> Result<Json<Revoked>, Refusal> {
    operator.admin(&headers).await?;
    let revoked = operator.roster.revoke_clients(&cluster).await?;
    Ok(Json(Revoked { revoked }))
}

/// Lists the agents that do not have the current CA yet.
pub(super) async fn agents(
    State(operator): State<Operator>,
    headers: HeaderMap,
) -> Result<Json<AgentsWithout>, Refusal> {
    let (view, _) = operator.viewer(&headers).await?;
    let ca = operator.api.options.serving_ca.sha256();

    // Read on a blocking thread, because with thousands of nodes this takes a while.
    let read = tokio::task::spawn_blocking(move || agents_without(&view, &ca)).await;
    let read = read.map_err(|error| ReadError::Storage(error.to_string()))?;
    Ok(Json(read?))
}

/// Ends the trust in earlier CAs, once no replica uses them any more.
pub(super) async fn retire_ca(State(operator): State<Operator>, headers: HeaderMap) -> Result<Json<Success>, Refusal> {
    operator.admin(&headers).await?;

    let replica = &operator.api.replica;
    let status = status::leader_status(replica).await.unwrap_or_else(|| status::document(&replica.status()));
    let (outdated, total) = outdated(&status);
    let members = status.members.len();
    if let Some((id, certificate)) = outdated.first() {
        let error = format!("the {} certificate of replica {id} is still of an earlier CA", certificate.name);
        return Err(Refusal::conflict(error, "the replica changes over within 10 s while it runs"));
    }

    // `total` leaves out certificates that an operator has installed. But every replica renews its own peer
    // certificate, so a total below the number of members means that a replica has not reported.
    if total < members {
        let error = "some replicas do not report their certificates";
        return Err(Refusal::conflict(error, "start them, or remove those that will not return; see quiltd status"));
    }

    rotation::replace(&operator.roster, &operator.api.options.root_key, rotation::alone).await?;
    Ok(Json(SUCCESS))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn certificates_that_expire_soon_raise_alarms() {
        let status = |members| serde_json::from_value(json!({ "members": members })).expect("a status");
        let day = 24 * 60 * 60;
        let now = 1_800_000_000;
        let certificate = |name: &str, days: u64, renewed_from: Option<u64>| json!({"name": name, "expires_at": now + days * day, "renewed_from": renewed_from});
        let alarms = |days: u64, ca_days: u64| {
            let own =
                json!({"certificates": [certificate("peer", days, Some(1)), certificate("peer CA", ca_days, None)]});
            let members =
                json!([{"id": 1, "about": own}, {"id": 2, "about": own}, {"id": 3, "about": {"version": "0.1.0"}}]);
            alarms(&status(members), now)
        };

        assert_eq!(alarms(31, 31), Vec::<String>::new());
        let expiring = alarms(9, 365);
        assert_eq!(expiring.len(), 2, "{expiring:?}");
        assert!(expiring[1].starts_with("the peer certificate of replica 2 expires in 9 days and is not renewed"));
        assert_eq!(alarms(365, 0), ["the certificate of the peer CA has expired"]);

        let with = |name: &str, authority: &str, renewed_from: Option<u64>| json!({"name": name, "expires_at": now, "renewed_from": renewed_from, "authority": authority});
        let member = |id: u64, leaf: &str, ca: &str| json!({"id": id, "about": {"certificates": [with("peer", leaf, Some(1)), with("peer CA", ca, None)]}});
        let members = status(json!([member(1, "CA 2", "CA 2"), member(2, "CA", "CA 2"), member(3, "CA", "CA")]));
        let (old, total) = outdated(&members);
        assert_eq!(old.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(total, 3);

        let own = json!({"certificates": [certificate("serving", 9, None)]});
        let installed = super::alarms(&status(json!([{"id": 2, "about": own}])), now);
        assert_eq!(
            installed,
            ["the serving certificate of replica 2 expires in 9 days; you installed it, so replace it"]
        );
    }
}
