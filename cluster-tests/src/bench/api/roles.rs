//! Sets up RBAC for a benchmark: a service account that may create `ConfigMaps`, in a namespace with many role bindings
//! of other users.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::client::Client;

const RBAC: &str = "rbac.authorization.k8s.io";
/// The number of bindings of other users in the same namespace.
const BINDINGS: usize = 1_000;
const NAME: &str = "writer";

/// Creates the service account, its role and all bindings. Returns the account's token.
pub(super) async fn user(admin: &Client, namespace: &str) -> Result<String> {
    let role = json!({
        "metadata": {"name": NAME},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"]}],
    });
    admin.post(&format!("/apis/{RBAC}/v1/clusterroles"), &role).await?.expect(201)?;
    let accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
    admin.post(&accounts, &json!({"metadata": {"name": NAME}})).await?.expect(201)?;

    let bindings = format!("/apis/{RBAC}/v1/namespaces/{namespace}/rolebindings");
    let binding = |name: &str, subject: Value| {
        json!({
            "metadata": {"name": name}, "subjects": [subject],
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": NAME},
        })
    };
    for number in 0..BINDINGS {
        let name = format!("user-{number}");
        let subject = json!({"apiGroup": RBAC, "kind": "User", "name": name});
        admin.post(&bindings, &binding(&name, subject)).await?.expect(201)?;
    }

    let own = json!({"kind": "ServiceAccount", "name": NAME, "namespace": namespace});
    admin.post(&bindings, &binding(NAME, own)).await?.expect(201)?;

    let request = json!({"spec": {"expirationSeconds": 86_400}});
    let token = admin.post(&format!("{accounts}/{NAME}/token"), &request).await?.expect(201)?;
    token["status"]["token"].as_str().map(str::to_owned).context("a token")
}
