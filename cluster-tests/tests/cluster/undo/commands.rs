//! Tests that `quiltd undo` takes back commands of kubectl, Helm and quiltd itself.

use cluster_tests::kubectl::Kubectl;
use cluster_tests::programs::Programs;

use super::*;

const OBJECTS: &str = r"
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: one}, data: {k: v}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: two}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: ClusterRole, metadata: {name: three}}
";

/// A manifest that changes the ConfigMap `one`, and then adds a webhook without a server. That webhook makes every
/// later update of a ConfigMap fail.
const BROKEN_WEBHOOK: &str = r"
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: one}, data: {k: changed}}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {name: broken}
webhooks:
- name: broken.example.com
  clientConfig: {service: {namespace: kube-system, name: none}}
  rules: [{operations: [UPDATE], apiGroups: [''], apiVersions: [v1], resources: [configmaps]}]
  admissionReviewVersions: [v1]
  sideEffects: None
";

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_succeeds_only_if_it_has_done_what_was_meant() -> Result<()> {
    let cluster = start(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    let admin = cluster.admin(1)?;
    let key = cluster.directory().join("ann.key");

    for name in ["one", "two"] {
        cli.run(&format!("workload create {name} --image none")).await?;
    }
    let programs = cli.run("undo --limit 2 -o jsonpath={.commands[*].program}").await?;
    ensure!(programs == "quiltd workload create quiltd workload create", "{programs}");

    fs::write(&key, cli.run("operator keys create ann").await?)?;
    let id = cli.run("undo -o jsonpath={.commands[0].id}").await?;
    expect(&cli.with_key(&key), "undo last --yes", 5, &format!("quiltd undo {id};")).await?;
    expect(&cli.with_key(&key), "undo last --dry-run", 0, "warning: the last command is of quilt:admin, and you")
        .await?;
    expect(&cli, "undo last --yes", 0, "deleted 1 object;").await?;
    expect(&cli, &format!("undo {id} --yes"), 0, "is undone already").await?;

    cli.with_key(&key).run("workload create three --image none").await?;
    expect(&cli, "undo last --yes", 5, "the last command is of quilt:admin (ann)").await?;
    expect(&cli.with_key(&key), "undo last --yes", 0, "deleted 1 object;").await?;

    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "gone"});
    admin.post(claims, &json!({"metadata": {"name": "data"}, "spec": spec})).await?.expect(201)?;
    admin.patch(&format!("{claims}/data/status"), &json!({"status": {"phase": "Bound"}})).await?.expect(200)?;
    admin.delete(&format!("{claims}/data")).await?.expect(200)?;
    admin.wait_for(&format!("{claims}/data"), 404).await?;

    let (output, errors) = cli.exits("undo last --yes -o json", 1).await?;
    ensure!(errors.contains("not everything came back:\n  persistentvolumeclaims default/data"), "{errors}");
    ensure!(serde_json::from_str::<Value>(&output)?["incomplete"][0].is_string(), "{output}");

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn commands_of_kubectl_are_taken_back() -> Result<()> {
    let cluster = start(1).await?;
    let cli = Cli::of(&cluster, 1)?;
    let kubectl = Kubectl::new(&cluster)?;
    let read_uids = async || kubectl.run_with(&["get", "-f", "-", "-o", "jsonpath={..uid}"], OBJECTS).await;

    kubectl.run_with(&["apply", "-f", "-"], OBJECTS).await?;
    let created = cli.run("undo -o jsonpath={.commands[0].id}").await?;
    let before = read_uids().await?;
    kubectl.run_with(&["delete", "-f", "-"], OBJECTS).await?;
    let deleted = cli.run("undo -o jsonpath={.commands[0].id}").await?;
    expect(&cli, "undo", 0, "kubectl delete   deleted configmap/one, deleted serviceaccount/two, deleted clusterrole")
        .await?;

    let part = format!("restore -n default --at {} --dry-run", deleted.parse::<u64>()? - 1);
    expect(&cli, &part, 0, "outside of namespaces stays: deleted clusterrole").await?;

    let binding =
        ["create", "clusterrolebinding", "oops", "--clusterrole=cluster-admin", "--group=system:authenticated"];
    for undo in ["undo last", "restore clusterrolebinding/oops"] {
        kubectl.run(&binding).await?;
        expect(&cli, "history clusterrolebindings --limit 1", 0, "cluster-admin").await?;
        expect(&cli, undo, 5, "delete 1 object in cluster").await?;
        expect(&cli, &format!("{undo} --yes"), 0, "deleted 1 object;").await?;
        cluster.admin(1)?.get("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings/oops").await?.expect(404)?;
    }

    expect(&cli, &format!("undo {deleted} --yes"), 0, "restored 3 objects;").await?;
    ensure!(read_uids().await? == before);

    kubectl.run_with(&["apply", "-f", "-"], BROKEN_WEBHOOK).await?;
    expect(&cli, "undo last --yes", 0, "waiting for the webhooks of 1 object\nrestored 1 object").await?;
    ensure!(kubectl.run(&["get", "configmap", "one", "-o", "jsonpath={.data.k}"]).await? == "v");

    kubectl.run(&["label", "configmap", "one", "a=b"]).await?;
    expect(&cli, &format!("undo {created} --yes"), 1, "configmaps default/one: quilt:admin has changed it since")
        .await?;
    ensure!(read_uids().await? == before);
    expect(&cli, &format!("undo {created} --yes --force"), 0, "deleted 3 objects;").await?;

    for (line, code, error) in [
        ("first", 2, "expected last, or an ID"),
        ("--yes", 2, "needs a command"),
        ("--force", 2, "<COMMAND>"),
        ("7 -n default", 2, "cannot be used with an ID"),
        ("99999999", 3, "no change that you may see"),
        ("last -n none", 3, "no command to undo"),
    ] {
        expect(&cli, &format!("undo {line}"), code, error).await?;
    }

    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs clients"]
async fn helm_goes_on_after_an_undo_of_its_commands() -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 1, agents: 1 }).await?;
    cluster.wait_for_features().await?;
    let replica = cluster.replica(1)?;
    let manifest = cluster.manifest();
    let key = cluster.directory().join("undo.key");
    fs::write(&key, &manifest.api_key)?;
    let key = key.display().to_string();
    let arguments = ["chart_undo.py", "--address", &replica.api, "--ca", &manifest.ca, "--token-file", &key];

    Programs::new(&cluster, replica)?.run("python", &arguments).await?;
    cluster.passed();
    Ok(())
}
