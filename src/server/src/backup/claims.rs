//! [`ClaimAlarm`] periodically surveys which PersistentVolumeClaims lack a good backup. This file also turns the
//! resulting report into the alarms that `quiltd status` shows.
//!
//! A *round* is one periodic pass of the survey over the clusters. A claim lacks a good backup, or is *at risk*, if its
//! scheduled backup is overdue or its backups have failed their last verification.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quilt_api::ClaimSurvey;
use quilt_api_types::status::{ClaimAtRisk, ClaimBackups};
use quilt_host::output::{counted, printable};
use quilt_objects::views::table::duration_text;
use quilt_raft::{Replica, until_next_check};

const INTERVAL: Duration = Duration::from_secs(5);
/// The time that one round may spend on a cluster, which limits the survey of that cluster to about a hundredth of a
/// core, however many claims the cluster has.
const TIME_PER_CLUSTER: Duration = Duration::from_millis(50);
/// A longer time without a round means that the control plane was not available.
const OUTAGE_SECONDS: u64 = 30;

#[derive(Default)]
pub(crate) struct ClaimAlarm {
    report: Mutex<Option<ClaimBackups>>,
}

impl ClaimAlarm {
    /// Returns `None` before the first round.
    pub(crate) fn report(&self) -> Option<ClaimBackups> {
        self.report.lock().clone()
    }

    /// Runs rounds of the survey until the future is dropped, when the replica stops.
    pub(crate) async fn run(self: Arc<Self>, replica: Replica) {
        let read_clock = || replica.wall_ms() / 1_000;
        // Ignore an error, which only means that the replica is stopping.
        let _ = replica.ready().wait_for(|ready| *ready).await;

        let mut survey = ClaimSurvey::new(TIME_PER_CLUSTER);
        let mut last_round_at = read_clock();
        loop {
            if replica.has_contact() {
                let now = read_clock();
                if now.abs_diff(last_round_at) > OUTAGE_SECONDS {
                    survey.note_outage(now);
                }

                let view = replica.own_view();
                let round = tokio::task::spawn_blocking(move || (survey.run_round(&view, now), survey));
                let Ok((report, continued)) = round.await else { return };
                *self.report.lock() = Some(report);
                survey = continued;
                last_round_at = read_clock();
            }
            tokio::time::sleep(until_next_check(INTERVAL)).await;
        }
    }
}

/// Returns a summary such as `2 claims lack a good backup`, or `None` if no claim is at risk.
pub(crate) fn summarize_risk(report: &ClaimBackups) -> Option<String> {
    (report.at_risk > 0).then(|| format!("{} a good backup", counted(report.at_risk, "claim lacks", "claims lack")))
}

/// Returns one alarm with the number of claims at risk and the advice, and one for each claim that the report names.
pub(crate) fn list_alarms(report: &ClaimBackups) -> Vec<String> {
    let Some(summary) = summarize_risk(report) else { return Vec::new() };
    let advice = "check the node and the Events of each, and remove the cause; then its owner runs quiltd backup volume \
                  take, and quiltd backup volume verify";

    let mut alarms = vec![format!("{summary}: {advice}")];
    alarms.extend(report.examples.iter().map(describe_claim));
    alarms
}

fn describe_claim(at_risk: &ClaimAtRisk) -> String {
    let ClaimAtRisk { cluster, cluster_name, namespace, claim, age_seconds, is_overdue, cause } = at_risk;
    let state = match age_seconds {
        _ if !is_overdue => "has failed the verification of its backups".to_owned(),
        Some(age) => format!("has had no good backup for {}", duration_text(age.cast_signed())),
        None => "has no good backup yet".to_owned(),
    };

    let text = format!("claim {namespace}/{claim} of cluster {cluster_name} ({cluster}) {state}: {cause}");
    printable(&text.replace(['\n', '\t'], " ")).into_owned()
}
