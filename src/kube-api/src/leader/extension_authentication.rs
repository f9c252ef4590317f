//! Maintains the ConfigMap `extension-apiserver-authentication`, from which the servers of APIServices learn which
//! certificates and headers to trust.

use quilt_objects::rules::system_objects::EXTENSION_AUTHENTICATION;
use quilt_proto::Compare;
use quilt_raft::View;
use quilt_values::field;
use serde_json::json;

use crate::access::authn::certificate_authority::{ClientAuthority, certificates};
use crate::access::authn::der::pem;
use crate::access::authn::secret::fresh_id;
use crate::http::problem::Problem;
use crate::outbound::aggregation::front_proxy::{CLIENT, EXTRA, GROUP, UID, USER, authorities_pem};
use crate::store::commit::WritePlan;
use crate::store::{CONFIG_MAPS, Store, put, records};

/// Builds the transaction that the ConfigMap needs. For a cluster without a client certificate authority, it also creates
/// that authority. Other keys of the ConfigMap are kept.
pub(super) fn plan(store: &Store, view: &View, cluster: &str) -> Result<WritePlan<()>, Problem> {
    let internal = |error: &dyn std::error::Error| Problem::internal(&error.to_string());
    let (namespace, name) = EXTENSION_AUTHENTICATION;
    let Some(key) = CONFIG_MAPS.key(cluster, namespace, name) else { return Ok(WritePlan::Unchanged(())) };

    let mut authorities = certificates(view, cluster)?;
    let mut compares = Vec::new();
    let mut ops = Vec::new();
    if authorities.is_empty() {
        let authority = ClientAuthority::read(view, &store.root_key, cluster, store.replica.wall_ms() / 1000);
        let authority = authority.map_err(|error| internal(&error))?;
        authorities.push(authority.certificate);
        compares = authority.compares;
        ops = authority.ops;
    }

    let stored = CONFIG_MAPS.get(view, cluster, namespace, name)?;
    let metadata = json!({"name": name, "namespace": namespace, "uid": fresh_id(), "creationTimestamp": store.now()});
    let mut map = stored.as_ref().map_or_else(|| json!({"metadata": metadata}), |stored| stored.value.clone());

    let list = |only: &str| json!([only]).to_string();
    for (field, text) in [
        ("client-ca-file", authorities.iter().map(|der| pem("CERTIFICATE", der)).collect()),
        ("requestheader-client-ca-file", authorities_pem(store, view, cluster).map_err(|error| internal(&error))?),
        ("requestheader-allowed-names", list(CLIENT)),
        ("requestheader-username-headers", list(USER)),
        ("requestheader-uid-headers", list(UID)),
        ("requestheader-group-headers", list(GROUP)),
        ("requestheader-extra-headers-prefix", list(EXTRA)),
    ] {
        field::set(&mut map, &["data", field], text);
    }

    let unchanged = match stored {
        Some(stored) if records::same(&stored.value, &map) => return Ok(WritePlan::Unchanged(())),
        Some(stored) => Compare::at(&key, stored.revision),
        None => Compare::absent(&key),
    };
    compares.push(unchanged);
    ops.push(put(&key, &map));
    Ok(WritePlan::commit(compares, ops, ()))
}
