//! Maintains the Endpoints of the Service `default/kubernetes`, by which the Pods of every cluster find the API.
//!
//! Each replica records its own address. From these records the leader writes Endpoints and EndpointSlices into every
//! cluster. The leader removes the record of a replica that has left the membership or has not responded for [`LEASE`].
//! Responses to Raft messages renew that lease, so an idle control plane writes nothing. A replica that returns records
//! itself again. Clients learn the replicas from the same records: see [`crate::store::api_addresses`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use quilt_proto::{Compare, Key, Op, ReplicaId};
use quilt_raft::{Consistency, Leadership, ReadError, View};
use quilt_values::field;
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::http::problem::Problem;
use crate::leader::rounds::{ClusterCheck, Rounds};
use crate::store::api_addresses::{
    ApiAddresses, MANAGED_BY, NAMESPACE, RECORDS, SERVICE, each_record, recorded_addresses,
};
use crate::store::commit::WritePlan;
use crate::store::directory::Cluster;
use crate::store::{ENDPOINT_SLICES, ResourceKind, SERVICES, contains, put_record, record, tenant_range};
use crate::write::admission::Part;
use crate::write::delete::{self, DeleteOptions};
use crate::write::{Attempts, ObjectWrite, Writer, create, update};

/// A replica that does not respond to the leader for this long loses its record. Even with an election,
/// [`CHECK_INTERVAL`] and the writes, its address is removed within 15 s, which is what clients expect from
/// kube-apiserver.
const LEASE: Duration = Duration::from_secs(10);
/// The time between two checks. The records and the state of the replicas are local, so checking often costs little.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How often the Endpoints and EndpointSlices are checked although no address has changed, since a user may have edited
/// them.
const REPAIR_INTERVAL: Duration = Duration::from_secs(10);
const WRITE_DEADLINE: Duration = Duration::from_secs(5);
/// How long a stopping replica tries to remove its record. Otherwise the leader removes it after [`LEASE`].
const WITHDRAW_DEADLINE: Duration = Duration::from_secs(1);

/// Keeps this replica's address recorded. While the replica leads, also keeps the Endpoints of every cluster up to
/// date. Removes the address when `stop` completes.
pub async fn run(writer: Arc<Writer>, stop: impl Future<Output = ()> + Send) {
    tokio::pin!(stop);
    let mut publisher = Publisher::default();
    loop {
        tokio::select! {
            checked = publisher.check(&writer) => if let Err(cause) = checked {
                tracing::debug!(%cause, "updating the Endpoints of the API failed and is retried");
            },
            () = &mut stop => break,
        }
        tokio::select! {
            () = tokio::time::sleep(quilt_raft::until_next_check(CHECK_INTERVAL)) => {}
            () = &mut stop => break,
        }
    }

    // Without a leader nothing can be written, so do not try to remove the address.
    if !writer.store.replica.is_led() {
        return;
    }
    let withdrawn = tokio::time::timeout(WITHDRAW_DEADLINE, withdraw(&writer, WITHDRAW_DEADLINE)).await;
    if !matches!(withdrawn, Ok(Ok(()))) {
        tracing::debug!(
            "this replica's address was not removed from the Endpoints; the leader does so when its lease ends"
        );
    }
}

/// The state that the leader keeps between two checks.
#[derive(Default)]
struct Publisher {
    /// The term in which this replica leads, and when it noticed that.
    leading: Option<(u64, Instant)>,
    rounds: Rounds<Published>,
}

/// The addresses and objects that a round of checks writes into each cluster.
struct Publication {
    writer: Arc<Writer>,
    addresses: ApiAddresses,
    objects: Vec<(ResourceKind, String, Value)>,
}

/// The publication that the Endpoints of one cluster show, and when that was verified.
#[derive(Default)]
struct Published(Option<(Arc<Publication>, Instant)>);

impl Publisher {
    async fn check(&mut self, writer: &Arc<Writer>) -> Result<(), Problem> {
        let status = writer.store.replica.status();
        if !status.ready {
            return Ok(());
        }

        advertise(writer, WRITE_DEADLINE).await?;
        let Leadership::Leader(leader) = status.leadership else {
            *self = Self::default();
            return Ok(());
        };

        let known = self.leading.filter(|(term, _)| *term == leader.term);
        let (term, since) = known.unwrap_or_else(|| (leader.term, Instant::now()));
        if known.is_none() {
            *self = Self { leading: Some((term, since)), rounds: Rounds::default() };
        }

        if status.members.is_empty() || status.membership_changing {
            return Ok(());
        }

        let contacts = status.members.iter().map(|member| (member.id, member.last_contact_ms));
        let alive = find_responsive(contacts, since.elapsed());
        remove_other_records(writer, &alive, WRITE_DEADLINE).await?;

        let view = writer.store.replica.read(Consistency::Stale, WRITE_DEADLINE).await?;
        let addresses = recorded_addresses(&view, |id| alive.contains(id))?;
        let publication = Publication { writer: Arc::clone(writer), objects: addresses.objects(), addresses };
        Ok(self.rounds.run_round(&Arc::new(publication), &view).await?)
    }
}

impl ClusterCheck for Published {
    type Context = Arc<Publication>;

    async fn check(&mut self, wanted: &Arc<Publication>, view: &View, cluster: &Cluster) {
        self.0.take_if(|(shown, at)| shown.addresses != wanted.addresses || at.elapsed() >= REPAIR_INTERVAL);
        if self.0.is_some() {
            return;
        }

        match Box::pin(publish_in(&wanted.writer, view, cluster, &wanted.objects, WRITE_DEADLINE)).await {
            Ok(()) => self.0 = Some((Arc::clone(wanted), Instant::now())),
            Err(cause) => {
                tracing::debug!(cluster = cluster.id, %cause, "updating the Endpoints of the API failed and is retried");
            }
        }
    }
}

/// Returns the ids of all members that responded within [`LEASE`], as text, which is how their records are named.
///
/// `led_for` is how long this replica has been the leader. A member counts as silent for at most `led_for`, because the
/// member may have responded to another leader before that.
fn find_responsive(contacts: impl Iterator<Item = (ReplicaId, Option<u64>)>, led_for: Duration) -> BTreeSet<String> {
    let silent = |last_contact_ms: Option<u64>| last_contact_ms.map_or(led_for, Duration::from_millis).min(led_for);
    contacts.filter(|(_, contact)| silent(*contact) < LEASE).map(|(id, _)| id.0.to_string()).collect()
}

/// Records this replica's address. If it is recorded already, that takes only a local read.
async fn advertise(writer: &Arc<Writer>, deadline: Duration) -> Result<(), Problem> {
    let (Some(address), Some(key)) = (writer.advertise, own_key(writer)) else { return Ok(()) };
    let wanted = json!({"address": address.to_string()});

    let local = writer.store.replica.read(Consistency::Stale, deadline).await?;
    if record(&local, &key)?.is_some_and(|(known, _)| known == wanted) {
        return Ok(());
    }

    let plan = |view: &View| {
        let unchanged = match record(view, &key)? {
            Some((known, _)) if known == wanted => return Ok(WritePlan::Unchanged(())),
            Some((_, revision)) => Compare::at(&key, revision),
            None => Compare::absent(&key),
        };
        Ok(WritePlan::commit(vec![unchanged], vec![put_record(&key, &wanted)], ()))
    };
    Attempts::new(writer).commit_own(deadline, plan).await.map(drop)
}

/// Removes this replica's record.
async fn withdraw(writer: &Arc<Writer>, deadline: Duration) -> Result<(), Problem> {
    let (Some(_), Some(key)) = (writer.advertise, own_key(writer)) else { return Ok(()) };
    Attempts::new(writer)
        .commit_own(deadline, |_| Ok(WritePlan::commit(vec![], vec![Op::delete(&key)], ())))
        .await
        .map(drop)
}

fn own_key(writer: &Arc<Writer>) -> Option<Key> {
    tenant_range(RECORDS, "", &writer.store.replica.id().0.to_string())
}

/// Removes the records of all replicas that are not in `alive`.
async fn remove_other_records(
    writer: &Arc<Writer>,
    alive: &BTreeSet<String>,
    deadline: Duration,
) -> Result<(), Problem> {
    let view = writer.store.replica.read(Consistency::Stale, deadline).await?;
    let mut expired = Vec::new();
    each_record(&view, |key, _| {
        if !alive.contains(key.parts().name) {
            expired.push(key.clone());
        }
    })?;

    for key in expired {
        let replica = key.parts().name;
        tracing::info!(
            replica,
            "the replica does not respond or left: removing its address from the Endpoints of the API"
        );
        Attempts::new(writer)
            .commit_own(deadline, |_| Ok(WritePlan::commit(vec![], vec![Op::delete(&key)], ())))
            .await?;
    }
    Ok(())
}

/// Writes the Endpoints and EndpointSlices of a cluster where they differ from `objects`. Deletes the EndpointSlices
/// that were written here earlier and are not in `objects`.
async fn publish_in(
    writer: &Arc<Writer>,
    view: &View,
    cluster: &Cluster,
    objects: &[(ResourceKind, String, Value)],
    deadline: Duration,
) -> Result<(), Problem> {
    for (resource, name, wanted) in objects {
        match resource.get(view, &cluster.id, NAMESPACE, name) {
            Ok(Some(stored)) if with_wanted(&stored.value, wanted) == stored.value => {}
            // The cluster was deleted in the meantime.
            Err(ReadError::Dropped) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => put_object(writer, cluster, *resource, name, wanted, deadline).await?,
        }
    }

    let slices = match ENDPOINT_SLICES.list(view, &cluster.id, may_be_ours) {
        Err(ReadError::Dropped) => return Ok(()),
        slices => slices?,
    };
    let stale = slices
        .into_iter()
        .filter(|slice| slice.namespace() == NAMESPACE)
        .filter(|slice| field::text(&slice.value, &["metadata", "labels", MANAGED_BY.0]) == Some(MANAGED_BY.1))
        .filter(|slice| {
            !objects.iter().any(|(resource, name, _)| *resource == ENDPOINT_SLICES && name == slice.name())
        });

    for slice in stale {
        let attempts = Attempts::new(writer);
        let object = ObjectWrite::own(&attempts, cluster, ENDPOINT_SLICES.kind(), NAMESPACE, slice.name());
        let options = DeleteOptions::background(slice.uid());
        let plan = |view: &View| Ok(delete::plan(&object, view, &options)?.map(drop));
        attempts.commit_own(deadline, plan).await?;
    }
    Ok(())
}

/// Whether a record can be one of the EndpointSlices that are written here. It does not parse the record.
fn may_be_ours(record: &quilt_proto::Record) -> bool {
    contains(&record.value, MANAGED_BY.1.as_bytes())
}

/// Returns `old` with the fields and labels of `wanted`. Labels and annotations that other writers have set stay.
fn with_wanted(old: &Value, wanted: &Value) -> Value {
    let mut new = old.clone();
    for (field, value) in wanted.as_object().into_iter().flatten().filter(|(field, _)| *field != "metadata") {
        new[field] = value.clone();
    }
    for (label, value) in field::map(wanted, &["metadata", "labels"]).into_iter().flatten() {
        field::set(&mut new, &["metadata", "labels", label], value.clone());
    }

    new
}

/// Creates or updates the Endpoints or one EndpointSlice.
async fn put_object(
    writer: &Arc<Writer>,
    cluster: &Cluster,
    resource: ResourceKind,
    name: &str,
    wanted: &Value,
    deadline: Duration,
) -> Result<(), Problem> {
    let attempts = Attempts::new(writer);
    let object = ObjectWrite::own(&attempts, cluster, resource.kind(), NAMESPACE, name);
    let plan = |view: &View| {
        // A user may have deleted the Service, or the cluster is being deleted.
        if SERVICES.get(view, &cluster.id, NAMESPACE, SERVICE)?.is_none_or(|service| service.is_terminating()) {
            return Ok(WritePlan::Unchanged(()));
        }

        let plan = if view.get(&object.key(name)?)?.is_some() {
            update::plan(&object, view, Part::Main, &|old| Ok(with_wanted(old, wanted)))?
        } else {
            create::plan(&object, view, wanted, None)?
        };
        Ok(plan.map(drop))
    };
    attempts.commit_own(deadline, plan).await.map(drop)
}

#[cfg(test)]
mod tests {
    use quilt_proto::Txn;

    use http::HeaderMap;
    use quilt_raft::Replica;

    use super::*;
    use crate::access::authn::Digest;
    use crate::access::limits::Settings;
    use crate::gate::{Gate, Parsers};
    use crate::store::api_addresses::SKIP_MIRROR;
    use crate::store::api_addresses::add_replicas_header;
    use crate::store::seal::RootKey;
    use crate::store::{ENDPOINTS, Store};
    use crate::write::ServingCa;
    use crate::write::bootstrap::{ControlPlane, control_plane};

    const DEADLINE: Duration = Duration::from_secs(10);

    async fn plane(address: &str) -> Arc<Writer> {
        let replica = Replica::memory(ReplicaId(1)).await;
        let first = ControlPlane {
            admin_key: Digest::from_plain("qa_x"),
            tenant_key: None,
            pod_cidr: "10.244.0.0/16".into(),
            service_cidr: "10.96.0.0/12".into(),
            serving_ca_pem: String::new(),
            limits: Settings::default(),
        };
        control_plane(&replica, &first, DEADLINE).await.expect("bootstrap");
        let store =
            Store::new(replica.clone(), RootKey::new([7; 32]), DEADLINE, Parsers::new(Gate::for_test(None), replica));
        writer_at(Arc::new(store), address)
    }

    fn writer_at(store: Arc<Store>, address: &str) -> Arc<Writer> {
        Writer::new(store, ServingCa::default(), Some(address.parse().expect("an address")), Default::default(), None)
    }

    /// The replica's address appears in the Endpoints and the EndpointSlice, and a second check writes nothing. A
    /// changed address replaces the old one, the record of a replica that is not a member is removed, and a shutdown
    /// removes the address.
    #[tokio::test]
    async fn endpoints_follow_the_members() {
        let writer = plane("192.0.2.1:6443").await;
        let former = tenant_range(RECORDS, "", "9").expect("key");
        let record = put_record(&former, &json!({"address": "192.0.2.9:6443"}));
        writer.store.replica.propose(Txn::new(vec![], vec![record]), DEADLINE).await.expect("proposed");

        let check = async |writer: &Arc<Writer>| {
            let mut publisher = Publisher::default();
            publisher.check(writer).await.expect("checked");
            publisher.rounds.finish_checks().await;
            writer.store.replica.read(Consistency::Linearizable, DEADLINE).await.expect("view")
        };

        let view = check(&writer).await;
        assert!(view.get(&former).expect("read").is_none());

        let endpoints =
            |view: &View| ENDPOINTS.get(view, "default", NAMESPACE, SERVICE).expect("read").expect("exists");
        let found = endpoints(&view);
        assert_eq!(
            found.value["subsets"],
            json!([{"addresses": [{"ip": "192.0.2.1"}], "ports": [{"name": "https", "port": 6443, "protocol": "TCP"}]}])
        );
        assert_eq!(found.value["metadata"]["labels"][SKIP_MIRROR], "true");
        let slice = ENDPOINT_SLICES.get(&view, "default", NAMESPACE, SERVICE).expect("read").expect("exists");
        assert_eq!(slice.value["endpoints"][0]["addresses"], json!(["192.0.2.1"]));

        let before = view.revision();
        assert_eq!(check(&writer).await.revision(), before, "nothing has changed");

        let moved = writer_at(Arc::clone(&writer.store), "192.0.2.2:7443");
        let view = check(&moved).await;
        assert_eq!(endpoints(&view).value["subsets"][0]["addresses"], json!([{"ip": "192.0.2.2"}]));
        assert_eq!(ENDPOINT_SLICES.list(&view, "default", |_| true).expect("read").len(), 1);

        run(moved, std::future::ready(())).await;
        let view = writer.store.replica.read(Consistency::Linearizable, DEADLINE).await.expect("view");
        assert_eq!(recorded_addresses(&view, |_| true).expect("read"), ApiAddresses::default());
    }

    /// The response header that lists the replicas has every member, with its address once that is recorded, and no
    /// replica that has left.
    #[tokio::test]
    async fn clients_are_told_the_members() {
        let writer = plane("[fd00::1]:6443").await;
        let header = || {
            let mut headers = HeaderMap::new();
            add_replicas_header(&writer.store.replica, &mut headers);
            headers["x-quilt-replicas"].clone()
        };
        assert_eq!(header(), "1=");

        let former = put_record(&tenant_range(RECORDS, "", "9").expect("key"), &json!({"address": "192.0.2.9:6443"}));
        writer.store.replica.propose(Txn::new(vec![], vec![former]), DEADLINE).await.expect("proposed");
        advertise(&writer, DEADLINE).await.expect("recorded");
        assert_eq!(header(), "1=[fd00::1]:6443");
    }

    /// A lease starts with the member's last response, but never before this replica was elected.
    #[test]
    fn leases_expire_without_responses() {
        let contacts = [(1, Some(0)), (2, Some(9_999)), (3, Some(10_000)), (4, None)];
        let ids = |led_for| {
            let contacts = contacts.into_iter().map(|(id, contact)| (ReplicaId(id), contact));
            find_responsive(contacts, Duration::from_secs(led_for)).into_iter().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(ids(60), "1 2");
        assert_eq!(ids(9), "1 2 3 4");
    }
}
