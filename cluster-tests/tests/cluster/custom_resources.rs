//! Tests custom resources: a change of a CustomResourceDefinition takes effect on every replica at once, and kubectl
//! works with custom kinds as with built-in kinds.
//!
//! The tests of kubectl replay transcripts. A line with `$` is a command, and the lines after it are its expected
//! output, in which `...` matches any text. `< NAME` passes one of the manifests below.

use anyhow::{Context, Result, ensure};
use cluster_tests::client::Client;
use cluster_tests::cluster::{Cluster, Shape, condition};
use cluster_tests::kubectl::Kubectl;
use cluster_tests::transcript;
use serde_json::{Value, json};

const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

fn definition(plural: &str, fields: &[&str]) -> Value {
    let properties: serde_json::Map<String, Value> =
        fields.iter().map(|field| ((*field).to_owned(), json!({"type": "string"}))).collect();
    let spec = json!({"type": "object", "properties": properties});
    let kind = plural.to_uppercase();
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.com")},
        "spec": {"group": "example.com", "scope": "Namespaced",
            "names": {"plural": plural, "singular": plural, "kind": kind, "listKind": format!("{kind}List")},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}}]}})
}

async fn wait_established(client: &Client, plural: &str) -> Result<()> {
    let path = format!("{DEFINITIONS}/{plural}.example.com");
    client.wait_until("it is established", &path, |definition| condition(definition, "Established")).await.map(drop)
}

/// Once a client has seen on one replica that a definition is established, changed or deleted, every other replica acts
/// accordingly, even right after the death of the leader.
#[tokio::test(flavor = "multi_thread")]
async fn definitions_take_effect_everywhere_at_once() -> Result<()> {
    let mut cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    for round in 0..6 {
        if round == 3 {
            let leader = cluster.leader().await?;
            cluster.kill(leader).await?;
        }

        let ids = cluster.running();
        let client = |n: usize| cluster.admin(ids[n % ids.len()]);
        let here = client(round)?;
        let there = client(round + 1)?;
        let elsewhere = client(round + 2)?;

        let plural = format!("things{round}");
        let objects = format!("/apis/example.com/v1/namespaces/default/{plural}");
        there.get(&objects).await?.expect(404)?;

        here.post(DEFINITIONS, &definition(&plural, &["size"])).await?.expect(201)?;
        wait_established(&here, &plural).await?;
        let object = json!({"metadata": {"name": "a"}, "spec": {"size": "x", "later": "y"}});
        let created = there.post(&objects, &object).await?.expect(201).context("created on another replica")?;
        ensure!(created["spec"] == json!({"size": "x"}), "{created}");
        elsewhere.get(&format!("{objects}/a")).await?.expect(200)?;

        let spec = &definition(&plural, &["size", "later"])["spec"];
        here.patch(&format!("{DEFINITIONS}/{plural}.example.com"), &json!({"spec": spec})).await?.expect(200)?;
        let changed = there.patch(&format!("{objects}/a"), &json!({"spec": {"later": "y"}})).await?.expect(200)?;
        ensure!(changed["spec"] == json!({"size": "x", "later": "y"}), "the new schema has the field: {changed}");

        here.delete(&format!("{DEFINITIONS}/{plural}.example.com")).await?.expect(200)?;
        here.wait_for(&format!("{DEFINITIONS}/{plural}.example.com"), 404).await?;
        there.get(&objects).await?.expect(404)?;
        elsewhere.post(&objects, &object).await?.expect(404)?;
    }

    cluster.passed();
    Ok(())
}

/// A definition with two versions, each with its own columns.
const GARDENS: &str = r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: gardens.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: gardens, singular: garden, kind: Garden, shortNames: [gd]}
  versions:
  - name: v1
    served: true
    storage: true
    subresources: &subresources
      status: {}
      scale: {specReplicasPath: .spec.beds, statusReplicasPath: .status.dug}
    additionalPrinterColumns:
    - {name: Soil, type: string, jsonPath: .spec.soil.kind}
    - {name: Beds, type: integer, jsonPath: .spec.beds}
    - {name: Dug, type: integer, jsonPath: .status.dug, priority: 1}
    schema: &schema
      openAPIV3Schema:
        type: object
        description: A garden with beds.
        properties:
          spec:
            type: object
            required: [beds]
            properties:
              beds: {type: integer, minimum: 0, maximum: 9}
              plants: {type: array, items: {type: string}}
              soil:
                type: object
                description: What the beds are filled with.
                properties:
                  kind: {type: string, enum: [clay, loam, sand], default: loam, description: The texture of the soil.}
                  ph: {type: number}
          status:
            type: object
            properties: {dug: {type: integer}, phase: {type: string}}
  - name: v1beta1
    served: true
    storage: false
    deprecated: true
    subresources: *subresources
    additionalPrinterColumns:
    - {name: Plants, type: string, jsonPath: .spec.plants}
    schema: *schema
";

const HERBS: &str = r"
apiVersion: example.com/v1
kind: Garden
metadata: {name: herbs}
spec: {beds: 2, soil: {}, plants: [thyme]}
";

/// The garden of [`HERBS`] with another number of beds.
const MORE_HERBS: &str = r"
apiVersion: example.com/v1
kind: Garden
metadata: {name: herbs}
spec: {beds: 3, soil: {}, plants: [thyme]}
";

/// What kubectl shows about a custom kind and its objects.
const SHOWING: &str = r#"
$ kubectl apply -f - < gardens
customresourcedefinition.apiextensions.k8s.io/gardens.example.com created
$ kubectl wait --for=condition=Established crd/gardens.example.com --timeout=60s
customresourcedefinition.apiextensions.k8s.io/gardens.example.com condition met
$ kubectl explain garden.spec.soil
GROUP:      example.com
KIND:       Garden
VERSION:    v1

FIELD: soil <Object>


DESCRIPTION:
    What the beds are filled with.

FIELDS:
  kind <string>
  enum: clay, loam, sand
    The texture of the soil.

  ph <number>
    <no description>

$ kubectl explain gardens.spec --api-version=example.com/v1beta1 --recursive
GROUP:      example.com
KIND:       Garden
VERSION:    v1beta1

FIELD: spec <Object>


DESCRIPTION:
    <empty>
FIELDS:
  beds <integer> -required-
  plants <[]string>
  soil <Object>
    kind <string>
    enum: clay, loam, sand
    ph <number>

$ kubectl explain garden.spec.water
GROUP:      example.com
KIND:       Garden
VERSION:    v1

error: field "water" does not exist
exit status: 1

$ kubectl diff -f - < herbs
@@ -0,0 +1,14 @@
+apiVersion: example.com/v1
+kind: Garden
+metadata:
+  generation: 1
+  name: herbs
+  namespace: default
+spec:
+  beds: 2
+  plants:
+  - thyme
+  soil:
+    kind: loam
exit status: 1

$ kubectl apply --server-side -f - < herbs
garden.example.com/herbs serverside-applied
$ kubectl diff --server-side -f - < herbs
$ kubectl diff --server-side -f - < more-herbs
@@ -2,13 +2,13 @@
 kind: Garden
 metadata:
-  generation: 1
+  generation: 2
   name: herbs
   namespace: default
 spec:
-  beds: 2
+  beds: 3
   plants:
   - thyme
   soil:
exit status: 1

$ kubectl get gardens
NAME    SOIL   BEDS
herbs   loam   2

$ kubectl get gd -o wide
NAME    SOIL   BEDS   DUG
herbs   loam   2

$ kubectl get gardens.v1beta1.example.com
NAME    PLANTS
herbs   ["thyme"]
Warning: example.com/v1beta1 Garden is deprecated; use example.com/v1 Garden

$ kubectl get garden herbs -o yaml
apiVersion: example.com/v1
kind: Garden
metadata:
  generation: 1
  name: herbs
  namespace: default
spec:
  beds: 2
  plants:
  - thyme
  soil:
    kind: loam

$ kubectl get gardens.v1beta1.example.com herbs -o yaml
apiVersion: example.com/v1beta1
kind: Garden
metadata:
  generation: 1
  name: herbs
  namespace: default
spec:
  beds: 2
  plants:
  - thyme
  soil:
    kind: loam
Warning: example.com/v1beta1 Garden is deprecated; use example.com/v1 Garden
"#;

/// What kubectl prints when it changes a custom object, or when the API refuses a change.
const CHANGING: &str = r#"
$ kubectl apply -f - < gardens
customresourcedefinition.apiextensions.k8s.io/gardens.example.com created
$ kubectl wait --for=condition=Established crd/gardens.example.com --timeout=60s
customresourcedefinition.apiextensions.k8s.io/gardens.example.com condition met
$ kubectl apply -f - < herbs
garden.example.com/herbs created
$ kubectl apply -f - < herbs
garden.example.com/herbs unchanged
$ kubectl diff -f - < herbs
$ kubectl apply -f - < more-herbs
garden.example.com/herbs configured
$ kubectl edit garden herbs
garden.example.com/herbs edited
$ kubectl edit garden herbs
Edit cancelled, no changes made.
$ kubectl get garden herbs -o jsonpath={.spec}
{"beds":3,"plants":["mint"],"soil":{"kind":"loam"}}
$ kubectl apply --server-side --field-manager=gardener -f - < herbs
error: Apply failed with 2 conflicts: conflicts with "kubectl-client-side-apply" using example.com/v1:
- .spec.beds
conflicts with "kubectl-edit" using example.com/v1:
- .spec.plants
...
exit status: 1

$ kubectl apply --server-side --field-manager=gardener --force-conflicts -f - < herbs
garden.example.com/herbs serverside-applied
$ kubectl patch gardens.v1beta1.example.com herbs --type merge -p {"spec":{"soil":{"ph":6.5}}}
garden.example.com/herbs patched
Warning: example.com/v1beta1 Garden is deprecated; use example.com/v1 Garden

$ kubectl patch garden herbs --type merge -p {"spec":{"beds":10,"soil":{"kind":"rock"}}}
The Garden "herbs" is invalid:
* spec.beds: Invalid value: 10: spec.beds in body should be less than or equal to 9
* spec.soil.kind: Unsupported value: "rock": supported values: "clay", "loam", "sand"
exit status: 1

$ kubectl patch garden herbs --type merge --subresource=status -p {"status":{"dug":2,"phase":"Ready"}}
garden.example.com/herbs patched
$ kubectl wait --for=jsonpath={.status.phase}=Ready garden/herbs --timeout=60s
garden.example.com/herbs condition met
$ kubectl scale garden herbs --replicas=5
garden.example.com/herbs scaled
$ kubectl scale garden herbs --replicas=6 --current-replicas=2
error: Expected replicas to be 2, was 5
exit status: 1

$ kubectl scale garden herbs --replicas=10
The Garden "herbs" is invalid: spec.beds: Invalid value: 10: spec.beds in body should be less than or equal to 9
exit status: 1

$ kubectl get garden herbs --subresource=scale
NAME    DESIRED   AVAILABLE   AGE
herbs   5         2           ...

$ kubectl label garden herbs season=spring
garden.example.com/herbs labeled
$ kubectl label garden herbs season=summer
error: 'season' already has a value (spring), and --overwrite is false
exit status: 1

$ kubectl get gardens -l season=spring -L season -o wide
NAME    SOIL   BEDS   DUG   SEASON
herbs   loam   5      2     spring

$ kubectl delete garden herbs
garden.example.com "herbs" deleted...
$ kubectl get gardens
No resources found in default namespace.
$ kubectl delete garden herbs
Error from server (NotFound): gardens.example.com "herbs" not found
exit status: 1
"#;

async fn replay(transcript: &str) -> Result<()> {
    let cluster = Cluster::start(Shape { replicas: 3, agents: 0 }).await?;
    let kubectl = Kubectl::new(&cluster)?.with_editor("sed -i s/thyme/mint/");
    let inputs = [("gardens", GARDENS), ("herbs", HERBS), ("more-herbs", MORE_HERBS)];

    transcript::replay(&cluster, &kubectl, transcript, &inputs).await?;
    cluster.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_shows_custom_objects() -> Result<()> {
    replay(SHOWING).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs kubectl"]
async fn kubectl_changes_custom_objects() -> Result<()> {
    replay(CHANGING).await
}
