//! Builds the status document of `GET /api/admin/status`: the status of Raft, with the reports of the members, the
//! alarms and a one-line summary.
//!
//! A *report* is what a replica tells the other replicas about itself, such as its version, its certificates and its
//! own alarms.

use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use bytes::Bytes;
use quilt_api_types::status::{self, AT_RISK, About, AnsweredBy, ClaimBackups, HEALTHY};
use quilt_host::output::counted;
use quilt_host::tls::validity;
use quilt_kube_api::control_plane::{Roster, Standing};
use quilt_raft::{Contact, Handler, Replica, Role, Room, Status};
use serde::Deserialize;
use serde_json::json;

use super::refusal::Refusal;
use super::{Operator, certificates, inactive, members};
use crate::backup::claims;

/// The name of the call between replicas with which a replica asks the leader for the leader's status.
pub(crate) const SERVICE: &str = "operator/status";
/// After this time without a response from the leader, a replica shows its own status.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the leader waits for fresh reports from the other replicas.
const REPORTS_TIMEOUT: Duration = Duration::from_millis(50);

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Parameters {
    #[serde(default)]
    from: StatusSource,
    /// Whether to count the stored objects whose kind has no effect in this control plane.
    #[serde(default)]
    inactive: bool,
}

/// The replica whose status is returned.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
enum StatusSource {
    /// The replica that receives the request.
    #[default]
    Local,
    /// The leader, which alone knows the progress of the other replicas.
    Leader,
}

/// Serves the status. This needs no leader, not even to check the credentials, because the status is needed most when
/// there is none.
pub(super) async fn status(
    State(operator): State<Operator>,
    Query(parameters): Query<Parameters>,
    headers: HeaderMap,
) -> Result<Json<status::Status>, Refusal> {
    if !members::has_leave_secret(&operator, &headers) {
        operator.check_observer(&headers).await?;
    }

    let replica = &operator.api.replica;
    let document = match parameters.from {
        StatusSource::Local => None,
        // A removed replica shows its own status, because the leader's status does not mention it.
        StatusSource::Leader if replica.status().removed => None,
        StatusSource::Leader => leader_status(replica).await,
    };
    let mut document = document.unwrap_or_else(|| self::document(&replica.status()));

    document.answered_by = Some(AnsweredBy { id: replica.id().0, ready: operator.api.is_ready().await });
    let roster = Roster::entries(&replica.own_view()).unwrap_or_default();
    document.joining =
        roster.iter().filter(|entry| entry.standing == Standing::Joining).map(|entry| entry.id).collect();

    if parameters.inactive {
        let replica = replica.clone();
        let view = replica.own_view();
        let counting = tokio::task::spawn_blocking(move || inactive::count(&replica, &view));
        document.inactive = Some(counting.await.map_err(|error| Refusal::unavailable(&error))??);
    }

    Ok(Json(document))
}

/// Returns the leader's status, if the leader responds in time. If an election is in progress, the call waits for the
/// new leader, within `LEADER_TIMEOUT`.
pub(super) async fn leader_status(replica: &Replica) -> Option<status::Status> {
    let response = replica.ask_leader(SERVICE, Bytes::new(), LEADER_TIMEOUT).await.ok()?;
    serde_json::from_slice(&response).ok()
}

/// Returns the handler of [`SERVICE`].
pub(crate) fn service(replica: &Replica) -> Handler {
    let replica = replica.clone();
    std::sync::Arc::new(move |_| {
        let replica = replica.clone();
        Box::pin(async move {
            replica.refresh_reports(REPORTS_TIMEOUT).await;
            Ok(json!(document(&replica.status())).to_string().into())
        })
    })
}

/// Converts the status of Raft into the document that clients get.
pub(super) fn document(status: &Status) -> status::Status {
    // Raft keeps each member's report about itself as JSON text, so the reports are decoded separately.
    let mut plain = status.clone();
    let about: Vec<Option<String>> = plain.members.iter_mut().map(|member| member.about.take()).collect();
    let mut document: status::Status = serde_json::from_value(json!(plain)).unwrap_or_default();
    for (member, about) in document.members.iter_mut().zip(about) {
        member.about = about.and_then(|text| serde_json::from_str(&text).ok());
    }

    let alarms = alarms(status, &document);
    document.alarms.extend(alarms.into_iter().flat_map(|(_, texts)| texts));
    document.summary = summary(status, find_claim_backups(&document));
    // Without a leader no replica can load anything, and that is not what the reader has to know.
    if let (Some(_), Some(loading)) = (document.leader, document.describe_loading()) {
        document.summary = format!("{}; {loading}", document.summary);
    }
    document
}

/// Returns the leader's report on the backups of PersistentVolumeClaims, or this replica's own if the leader has sent
/// none.
pub(super) fn find_claim_backups(document: &status::Status) -> Option<&ClaimBackups> {
    let find_report =
        |id| document.members.iter().find(|member| member.id == id)?.about.as_ref()?.claim_backups.as_ref();
    document.leader.and_then(find_report).or_else(|| find_report(document.id))
}

/// Returns the alarms that Raft does not raise itself, by kind. An election raises no alarm, because a replica still
/// counts as having contact with a majority while the election lasts.
pub(super) fn alarms(status: &Status, document: &status::Status) -> Vec<(&'static str, Vec<String>)> {
    let id = status.id;
    let contact = status.contact;
    let own = |is_raised: bool, text: String| if is_raised && !status.removed { vec![text] } else { Vec::new() };
    let of_members = |reported: fn(&About) -> &[String]| {
        let members = document.members.iter().filter_map(|member| Some((member.id, member.about.as_deref()?)));
        members
            .flat_map(|(id, about)| reported(about).iter().map(move |alarm| format!("replica {id}: {alarm}")))
            .collect()
    };

    let silent: Vec<String> = status.silent_voters.iter().map(ToString::to_string).collect();
    let misses_voters = matches!(contact, Contact::Held | Contact::Stalled) && !silent.is_empty();
    let degraded = match silent.as_slice() {
        [one] => format!("degraded: replica {one} does not answer replica {id}"),
        more => format!("degraded: replicas {} do not answer replica {id}", more.join(", ")),
    };
    let unready = status.unready_voters.iter().filter(|voter| **voter != id && contact == Contact::Held);
    let unready =
        unready.map(|voter| format!("degraded: replica {voter} answers, but does not serve; its /readyz says why"));
    let stalled = match contact {
        Contact::Hung => format!("replica {id} hangs: check its disk"),
        _ => format!("writes through replica {id} are not committed: check the disks, and the MTU of the links"),
    };

    vec![
        ("stalled", own(matches!(contact, Contact::Stalled | Contact::Hung), stalled)),
        ("no_leader", own(!contact.has_leader(), format!("no leader: replica {id} has no contact with a majority"))),
        ("behind", own(contact == Contact::Behind, format!("replica {id} is far behind the leader"))),
        ("degraded", own(misses_voters, degraded).into_iter().chain(unready).collect()),
        ("certificate", certificates::alarms(document, validity::now())),
        ("sni_certificate", of_members(|about| &about.sni_alarms)),
        ("audit", of_members(|about| about.audit_alarm.as_slice())),
        ("login", of_members(|about| about.login_alarm.as_slice())),
        ("backup", of_members(|about| about.backups.as_ref().map_or(&[], |backups| backups.alarm.as_slice()))),
        ("root_key", of_members(|about| about.root_key_alarm.as_slice())),
        ("address", of_members(|about| about.address_alarm.as_slice())),
        ("memory", of_members(|about| &about.memory_alarms)),
        ("write_stall", of_members(|about| &about.stall_alarms)),
        ("pool", of_members(|about| &about.pool_alarms)),
        ("addon", of_members(|about| about.addon_alarm.as_slice())),
        ("volume_backup", find_claim_backups(document).map(claims::list_alarms).unwrap_or_default()),
    ]
}

fn summary(status: &Status, claims: Option<&ClaimBackups>) -> String {
    let voters = counted(status.members.iter().map(|member| u64::from(member.voter)).sum(), "voter", "voters");
    let id = status.id;
    let term = status.term;

    match (status.leader, status.role) {
        _ if status.removed => format!("removed: replica {id} is no longer a member of the control plane"),
        (None, _) => format!("no leader: replica {id} knows of {voters} (term {term})"),
        (Some(leader), Role::Leader) => {
            let all_serve =
                status.contact == Contact::Held && status.silent_voters.is_empty() && status.unready_voters.is_empty();
            let all_have_room = status.members.iter().all(|it| !it.voter || it.disk_room <= Some(Room::Enough));
            let is_healthy =
                all_serve && all_have_room && !status.has_broken_link && !status.refuses_writes && !status.has_conflict;
            let risk = claims.and_then(claims::summarize_risk);
            let verdict = match risk {
                _ if !is_healthy => "degraded",
                Some(_) => AT_RISK,
                None => HEALTHY,
            };
            format!(
                "{verdict}: replica {leader} leads {voters} (term {term}), {} tolerated{}{}",
                counted(status.failures_tolerated, "failure", "failures"),
                if status.refuses_writes { "; new objects are refused, because a disk is nearly full" } else { "" },
                risk.map(|risk| format!("; {risk}")).unwrap_or_default(),
            )
        }
        (Some(leader), _) => format!("replica {leader} leads {voters} (term {term}), as replica {id} sees it"),
    }
}

#[cfg(test)]
mod tests {
    use quilt_proto::ReplicaId;
    use quilt_raft::{FeatureLevels, Floor, Scanned};

    use super::*;

    /// The document has the alarms, and the oldest revision that can still be read: for all clusters (`floor`), and for
    /// single clusters (`floors`).
    #[tokio::test]
    async fn the_document_has_history_and_alarms() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let mut status = replica.status();
        status.history.floor = 12;
        status.history.floors = vec![Floor { cluster: "shop".into(), revision: 12 }];
        status.alarms = vec!["the clock of replica 1 is 12 s behind cluster time".into()];

        let document = json!(document(&status));
        let history = json!({"floor": 12, "floors": [{"cluster": "shop", "revision": 12}], "floors_left_out": 0});
        assert_eq!(document["history"], history);
        assert_eq!(document["alarms"][0], json!(status.alarms[0]));
        replica.shutdown().await;
    }

    /// Raft's status type and the document type are connected only by the names of their fields.
    #[tokio::test]
    async fn the_document_has_the_fields_of_raft_and_no_others() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let scanned = Scanned { finished_ms: 1, took_ms: 2, applied_index: 3, rows: 4, log_entries: 5, fits: true };
        let mut status = Status { scanned: Some(scanned), ..replica.status() };
        status.history.floor = 6;
        status.feature_level = FeatureLevels { in_force: 7, highest_supported: 8, held_back_by: vec![ReplicaId(9)] };

        let document = document(&status);
        let mut expected = json!(status);
        expected["summary"] = json!(summary(&status, None));
        assert_eq!(json!(document), expected);

        let nested = (document.history.as_deref(), document.feature_level.as_deref(), document.scanned.as_deref());
        let read = json!([
            {"floor": 6},
            {"in_force": 7, "highest_supported": 8, "held_back_by": [9]},
            {"took_ms": 2, "applied_index": 3, "rows": 4, "fits": true},
        ]);
        assert_eq!(json!(nested), read);
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn lost_availability_is_an_alarm() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let healthy = replica.status();
        let silent =
            |ids: &[u64]| Status { silent_voters: ids.iter().copied().map(ReplicaId).collect(), ..healthy.clone() };
        let lost = Status { leader: None, contact: Contact::Lost, ..silent(&[2, 3]) };
        let behind = Status { contact: Contact::Behind, ..healthy.clone() };
        let mut one_is_low = healthy.clone();
        one_is_low.members[0].disk_room = Some(Room::Low);

        for (status, summary, alarm) in [
            (healthy.clone(), "healthy: replica 1 leads 1 voter (term 1), 0 failures tolerated", None),
            (silent(&[3]), "degraded: ", Some("degraded: replica 3 does not answer replica 1")),
            (silent(&[2, 3]), "degraded: ", Some("degraded: replicas 2, 3 do not answer replica 1")),
            (Status { has_broken_link: true, ..healthy.clone() }, "degraded: ", None),
            (Status { refuses_writes: true, ..healthy.clone() }, "degraded: ", None),
            (one_is_low, "degraded: ", None),
            (lost, "no leader: ", Some("no leader: replica 1 has no contact with a majority")),
            (behind, "degraded: ", Some("replica 1 is far behind the leader")),
            (Status { has_conflict: true, ..healthy.clone() }, "degraded: ", None),
            (
                Status { unready_voters: vec![ReplicaId(2)], ..healthy.clone() },
                "degraded: ",
                Some("degraded: replica 2 answers, but does not serve; its /readyz says why"),
            ),
            (
                Status { contact: Contact::Stalled, ..healthy.clone() },
                "degraded: ",
                Some("writes through replica 1 are not committed: check the disks, and the MTU of the links"),
            ),
        ] {
            let document = json!(document(&status));
            assert!(document["summary"].as_str().is_some_and(|text| text.starts_with(summary)), "{document}");
            assert_eq!(document["alarms"], json!(Vec::from_iter(alarm)));
        }

        // Starting the silent replica may be what ends the stall.
        let stalled = Status { contact: Contact::Stalled, silent_voters: vec![ReplicaId(2)], ..healthy };
        assert_eq!(json!(document(&stalled))["alarms"][1], "degraded: replica 2 does not answer replica 1");
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn the_summary_names_replicas_that_are_loading() {
        let replica = Replica::memory(ReplicaId(1)).await;
        for (ids, end) in [
            (vec![2], " tolerated; replica 2 is still loading its indexes"),
            (vec![2, 3], " tolerated; replicas 2, 3 are still loading their indexes"),
        ] {
            let loading_voters = ids.iter().copied().map(ReplicaId).collect();
            let document = document(&Status { loading_voters, ..replica.status() });
            assert!(document.summary.ends_with(end), "{}", document.summary);
            assert!(document.are_replicas_healthy(), "{}", document.summary);
            assert_eq!(document.loading_voters, ids);
        }
        replica.shutdown().await;
    }

    #[tokio::test]
    async fn a_claim_without_a_good_backup_is_an_alarm() {
        let replica = Replica::memory(ReplicaId(1)).await;
        let example = json!({"cluster": "id", "cluster_name": "shop", "namespace": "db", "claim": "data",
            "age_seconds": 10_800, "is_overdue": true, "cause": "no\nbucket\u{1b}[2J"});
        let mut status = replica.status();
        status.members[0].about = Some(json!({"claim_backups": {"at_risk": 7, "examples": [example]}}).to_string());

        let status::Status { summary, alarms, .. } = document(&status);
        assert!(summary.starts_with("at risk: "), "{summary}");
        assert!(summary.ends_with("; 7 claims lack a good backup"), "{summary}");
        assert!(alarms[0].starts_with("7 claims lack a good backup: check "), "{alarms:?}");
        let named = r"claim db/data of cluster shop (id) has had no good backup for 3h: no bucket\u{1b}[2J";
        assert_eq!(alarms[1..], [named]);

        // A fault of the replicas takes precedence in the summary, because clients that wait for healthy replicas read
        // the summary.
        assert!(document(&Status { has_conflict: true, ..status.clone() }).summary.starts_with("degraded: "));

        // If the leader has sent no report on the backups of claims, the alarms come from this replica's own report.
        assert_eq!(document(&Status { leader: Some(ReplicaId(2)), ..status }).alarms, alarms);
        replica.shutdown().await;
    }
}
