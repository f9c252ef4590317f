//! Tests that a field which is removed from a manifest is removed from the object, and that fields added by other
//! clients stay.

use quilt_values::field;
use quilt_values::well_known::LAST_APPLIED;

use super::*;

const SECRET: &str = "/api/v1/namespaces/default/secrets/a";
const WEB: &str = "/apis/apps/v1/namespaces/default/deployments/web";

fn secret(keys: &[&str]) -> Value {
    let data: Value = keys.iter().map(|key| (*key, "1")).collect();
    json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": data})
}

fn deployment() -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"}, "spec": {
        "selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "a", "image": "a:1"}]}}}})
}

impl World {
    /// Creates an object in the way of the client whose field manager is `tool`.
    async fn create_with(&self, tool: &str, path: &str, object: &Value) {
        let (collection, _) = path.rsplit_once('/').expect("a name");
        let mut sent = object.clone();
        if tool == "kubectl-client-side-apply" {
            field::set(&mut sent, &["metadata", "annotations", LAST_APPLIED], object.to_string());
        }

        let (method, path) =
            if matches!(tool, "kubectl" | "quilt-apply") { ("APPLY", path) } else { ("POST", collection) };
        self.write(method, &format!("{path}?fieldManager={tool}"), &sent).await;
    }

    async fn apply_one(&self, object: &Value) {
        let report = self.apply_objects(&json!([object]), json!({})).await;
        assert_eq!(report["status"], "succeeded", "{report}");
    }

    async fn keys_of_secret(&self) -> Vec<String> {
        let secret = self.object(SECRET).await;
        field::map(&secret, &["data"]).into_iter().flatten().map(|(key, _)| key.clone()).collect()
    }
}

/// Here, creating the Secret as the field manager `quilt-apply` simulates a manifest that an earlier release has
/// applied. That release recorded this manager as the owner of `stringData` instead of `data`.
#[tokio::test]
async fn a_key_of_a_secret_is_removed_whoever_has_created_it() {
    for tool in ["quilt-apply", "kubectl-client-side-apply", "kubectl", "kubectl-create"] {
        let world = World::start().await;
        world.create_with(tool, SECRET, &secret(&["first", "new", "old"])).await;
        world.write("PATCH", SECRET, &json!({"stringData": {"patched": "1"}})).await;

        world.apply_one(&secret(&["new", "old"])).await;
        world.apply_one(&secret(&["new"])).await;

        // An apply removes only fields that an earlier apply has set. `kubectl create` is no apply, so the key `first`
        // that it has set stays.
        let expected = ["first", "new", "patched"];
        assert_eq!(world.keys_of_secret().await, expected[usize::from(tool != "kubectl-create")..], "{tool}");
        assert!(world.object(SECRET).await["metadata"]["annotations"][LAST_APPLIED].is_null());

        let again = world.apply_objects(&json!([secret(&["new"])]), json!({})).await;
        assert_eq!(again["summary"]["unchanged"], 1, "{tool} {again}");
    }
}

#[tokio::test]
async fn a_secret_of_an_earlier_release_is_unchanged() {
    let world = World::start().await;
    let mut stored = secret(&["a"]);
    stored["metadata"]["labels"] = json!({"quilt.sh/application": "shop"});
    world.create_with("quilt-apply", SECRET, &stored).await;

    let before = world.object(SECRET).await;
    let again = world.apply_objects(&json!([secret(&["a"])]), json!({})).await;
    assert_eq!(again["summary"]["unchanged"], 1, "{again}");
    assert_eq!(world.object(SECRET).await, before, "{again}");
}

/// After a manifest with fewer fields is applied, the object's spec is the same as if that manifest had created it. So
/// the defaults of the removed fields are removed too.
#[tokio::test]
async fn fields_go_with_their_defaults() {
    let mut full = deployment();
    full["metadata"]["annotations"] = json!({"mine": "1"});
    full["spec"]["minReadySeconds"] = json!(5);
    full["spec"]["template"]["spec"] = json!({
        "serviceAccountName": "robot", "nodeSelector": {"a": "b"}, "volumes": [{"name": "v", "configMap": {"name": "c"}}],
        "containers": [
            {"name": "a", "image": "a:1", "args": ["x"], "env": [{"name": "A", "value": "1"}], "ports": [{"containerPort": 80}],
                "livenessProbe": {"httpGet": {"port": 80}}, "resources": {"limits": {"cpu": "1"}}},
            {"name": "b", "image": "b:1"}]});

    let mut plain = deployment();
    plain["spec"]["strategy"] = json!({"type": "Recreate"});
    let fresh = World::start().await;
    fresh.apply_one(&plain).await;
    let expected = fresh.object(WEB).await;

    for tool in ["quilt-apply", "kubectl-client-side-apply", "kubectl", "helm"] {
        let world = World::start().await;
        world.create_with(tool, WEB, &full).await;
        world.write("PATCH", WEB, &json!({"metadata": {"annotations": {"theirs": "1"}}})).await;

        world.apply_one(&full).await;
        world.apply_one(&plain).await;

        let stored = world.object(WEB).await;
        assert_eq!(stored["spec"], expected["spec"], "{tool}");
        assert_eq!(stored["metadata"]["annotations"], json!({"theirs": "1"}), "{tool}");
    }
}

/// A field that another field manager also owns stays when it is removed from the manifest. That is how `replicas` is
/// handed to an autoscaler, or a field to a Kubernetes operator.
#[tokio::test]
async fn a_field_stays_while_an_autoscaler_or_another_applier_has_it() {
    let world = World::start().await;
    world.apply_one(&deployment()).await;
    world.write("PATCH", &format!("{WEB}/scale"), &json!({"spec": {"replicas": 5}})).await;
    let theirs = json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"minReadySeconds": 7}});
    world.write("APPLY", &format!("{WEB}?fieldManager=operator"), &theirs).await;

    let mut both = deployment();
    both["spec"]["replicas"] = json!(5);
    both["spec"]["minReadySeconds"] = json!(7);
    world.apply_one(&both).await;
    world.apply_one(&deployment()).await;

    let spec = &world.object(WEB).await["spec"];
    assert_eq!(spec["replicas"], 5);
    assert_eq!(spec["minReadySeconds"], 7);
}
