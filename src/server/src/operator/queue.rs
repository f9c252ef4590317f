//! Adds joining replicas to the Raft membership. The leader adds them one after the other: first as a learner, and as a
//! voter once the replica has caught up. The queue is part of the *roster*, the replicated list of replicas, so the
//! next leader continues where this leader stops.

use std::time::Duration;

use quilt_kube_api::control_plane::{Entry, Roster, Standing};
use quilt_proto::ReplicaId;
use quilt_raft::{AdminError, Consistency, Replica};

/// How long to wait for one replica to catch up before the next one gets its turn.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a replica's first answer. It may have joined with a wrong address.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_INTERVAL: Duration = Duration::from_millis(20);
/// The time limit for reading or changing the roster.
const DEADLINE: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Works on the queue while this replica leads, until `stop` completes.
pub(crate) async fn run(replica: Replica, stop: impl Future<Output = ()>) {
    replica.while_leading(stop, |_| admit_queued_replicas(&replica)).await;
}

async fn admit_queued_replicas(replica: &Replica) {
    let Some(prefix) = Roster::prefix() else { return std::future::pending().await };
    let roster = Roster::new(replica.clone(), DEADLINE);

    loop {
        // The watch begins at the revision of the view, so no change after it is missed.
        let Ok(view) = replica.read(Consistency::Linearizable, DEADLINE).await else { return };
        let mut changes = replica.watch(prefix.clone(), view.revision());
        let entries = match Roster::entries(&view) {
            Ok(entries) => entries,
            Err(error) => {
                tracing::error!(%error, "cannot read the queue of joining replicas");
                return;
            }
        };

        let mut queued: Vec<Entry> = entries.into_iter().filter(|entry| entry.standing == Standing::Joining).collect();
        queued.sort_by_key(|entry| entry.id);

        let mut retry = false;
        for entry in queued {
            match admit(replica, &roster, &entry).await {
                Ok(()) => tracing::info!(replica = entry.id, address = entry.address, "the new replica is a voter"),
                Err(error) => {
                    tracing::warn!(replica = entry.id, address = entry.address, %error, "cannot add the new replica yet");
                    retry = true;
                }
            }
        }

        if retry {
            tokio::time::sleep(RETRY_INTERVAL).await;
            continue;
        }
        let Ok(_) = changes.next().await else { return };
    }
}

/// Makes a joining replica a learner, then a voter, and records it as a member in the roster.
async fn admit(replica: &Replica, roster: &Roster, entry: &Entry) -> Result<(), AdminError> {
    let admin = replica.admin();
    let id = ReplicaId(entry.id);

    admin.add_learner(id, entry.address.clone()).await?;
    wait_for_answer(replica, id).await?;
    admin.promote(id, CATCH_UP_TIMEOUT).await?;
    roster.set_standing(id, Standing::Member).await.map_err(|error| AdminError::Refused(error.to_string()))
}

async fn wait_for_answer(replica: &Replica, id: ReplicaId) -> Result<(), AdminError> {
    let is_recent = |ms: u64| Duration::from_millis(ms) < ANSWER_TIMEOUT;
    let answers =
        || replica.status().members.iter().any(|one| one.id == id && one.last_heard_ms.is_some_and(is_recent));
    let answered = async {
        while !answers() {
            tokio::time::sleep(ANSWER_INTERVAL).await;
        }
    };

    tokio::time::timeout(ANSWER_TIMEOUT, answered).await.map_err(|_| {
        AdminError::Timeout(format!(
            "it does not answer; if its address is wrong, run quiltd operator raft remove {id}, and let it join again"
        ))
    })
}
