//! Waits for the Pod that a StatefulSet is about to create. After the loss of a node, a claim has no Pod for a moment,
//! although it is in use.

use std::time::{Duration, Instant};

use quilt_values::field::{self, text_or_empty};
use serde_json::Value;

use super::claim::{Claim, Notes, POLL_INTERVAL};

/// The Pod may never come, because a StatefulSet first waits until its earlier Pods are ready.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Returns whether a StatefulSet wants a Pod for the claim, and that Pod has appeared in time.
pub(super) async fn wait_for_pod(claim: Claim<'_>) -> anyhow::Result<bool> {
    let path = format!("apis/apps/v1/namespaces/{}/statefulsets", claim.namespace);
    // Without the right to list StatefulSets, the restore goes on and does not wait.
    let Ok(Some(sets)) = claim.get(&path).await else { return Ok(false) };
    if !field::items(&sets, &["items"]).iter().any(|set| wants_claim(set, claim.name)) {
        return Ok(false);
    }

    let mut notes = Notes::default();
    let start = Instant::now();
    while claim.list_users().await?.is_empty() {
        if start.elapsed() > TIMEOUT {
            notes.show("the StatefulSet has not created the Pod yet; kubectl describe statefulset may say why");
            return Ok(false);
        }
        notes.show("waiting for the Pod of its StatefulSet");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(true)
}

/// Whether the claim belongs to one of the Pods that the StatefulSet should have.
fn wants_claim(set: &Value, claim: &str) -> bool {
    let Some((prefix, ordinal)) = claim.rsplit_once('-') else { return false };
    let first = field::int(set, &["spec", "ordinals", "start"]).unwrap_or(0);
    let replicas = field::int(set, &["spec", "replicas"]).unwrap_or(1);
    let ordinals = first..first.saturating_add(replicas);
    if !ordinal.parse().is_ok_and(|ordinal: i64| ordinals.contains(&ordinal)) {
        return false;
    }

    let name = text_or_empty(set, &["metadata", "name"]);
    let templates = field::items(set, &["spec", "volumeClaimTemplates"]);
    templates.iter().any(|template| prefix == format!("{}-{name}", text_or_empty(template, &["metadata", "name"])))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_set_wants_the_claims_of_its_ordinals() {
        let templates = json!([{"metadata": {"name": "data"}}, {"metadata": {"name": "dumps"}}]);
        let spec = json!({"replicas": 2, "ordinals": {"start": 1}, "volumeClaimTemplates": templates});
        let set = json!({"metadata": {"name": "db"}, "spec": spec});

        for claim in ["data-db-1", "dumps-db-2"] {
            assert!(wants_claim(&set, claim), "{claim}");
        }
        for claim in ["data-db-0", "data-db-3", "logs-db-1", "data-web-1", "data-db-copy", "data"] {
            assert!(!wants_claim(&set, claim), "{claim}");
        }
    }
}
