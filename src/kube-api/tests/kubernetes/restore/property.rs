//! A property test of the *restore*, which brings objects back to an earlier state: after any writes, a restore to
//! revision R gives the objects that users had at R.

use quilt_test_support::Rng;

use super::*;

/// Draws the path of a collection and an object for it. Some of the fields that vary are immutable.
fn draw_object(rng: &mut Rng, namespace: &str, name: &str) -> (String, Value) {
    let n = rng.below(3);
    let flag = rng.percent(30);
    let (at, mut object) = match rng.below(8) {
        0 | 1 => (0, json!({"data": {format!("k{n}"): "v"}, "immutable": flag})),
        2 => (1, json!({"stringData": {"k": n.to_string()}, "type": if flag { "a/b" } else { "Opaque" }})),
        3 => (2, json!({"spec": {"ports": [{"port": 80 + n}], "clusterIP": if flag { "None" } else { "" }}})),
        4 => (3, deployment(if flag { "x" } else { "y" }, u32::try_from(n).expect("small"))),
        5 => (4, json!({"spec": {"replicas": n}})),
        6 => (5, json!({"roleRef": {"kind": "Role", "name": format!("r{n}")}})),
        _ => (6, json!({"spec": {"name": name, "replicas": n + 1, "command": ["true"]}})),
    };

    object["metadata"] = json!({"name": name, "labels": {format!("l{}", rng.below(2)): "v"}});
    if at == 4 && flag {
        object["metadata"]["finalizers"] = json!(["example.com/hold"]);
    }
    (format!("{}/namespaces/{namespace}/{}", COLLECTIONS[at].0, COLLECTIONS[at].1), object)
}

/// Sends a random write. The API refuses some of these writes.
async fn write_anything(plane: &Plane, rng: &mut Rng) {
    let namespace = *rng.one(&["default", "one", "two"]);
    let name = *rng.one(&["a", "b"]);
    let (collection, object) = draw_object(rng, namespace, name);
    let path = format!("{collection}/{name}");

    let response = match rng.below(20) {
        0 if namespace != "default" => return plane.wipe(namespace, rng.percent(50)).await,
        0..=2 => plane.post(NAMESPACES, &json!({"metadata": {"name": namespace}})).await,
        3..=5 => plane.delete(&path, &Value::Null).await,
        6..=10 => plane.patch(&path, MERGE, &object).await,
        _ => {
            plane.delete(&path, &Value::Null).await;
            plane.post(&collection, &object).await
        }
    };
    assert!(response.status < 500, "{}", response.body);
}

/// Removes the uid, the finalizers and the cluster IPs before a comparison. If an object was deleted and created again,
/// a restore does not change these fields of the new object.
fn without_identity(mut objects: Objects) -> Objects {
    for object in objects.values_mut() {
        for path in [["metadata", "uid"], ["metadata", "finalizers"], ["spec", "clusterIPs"]] {
            field::remove(object, &path);
        }
        if object["spec"]["clusterIP"] != "None" {
            field::remove(object, &["spec", "clusterIP"]);
        }
    }

    objects
}

async fn check(seeds: std::ops::Range<u64>) {
    let mut seen = std::collections::BTreeSet::new();
    for seed in seeds {
        let plane = Plane::defined().await;
        let mut rng = Rng::new(seed);
        let mut points = Vec::new();
        for _ in 0..6 {
            for _ in 0..2 {
                for _ in 0..rng.between(1, 40) {
                    write_anything(&plane, &mut rng).await;
                }
                points.push((plane.revision(), plane.objects("").await));
            }

            let (at, wanted) = rng.one(&points);
            let before = plane.objects("").await;
            let mut request = json!({"at": at, "prune": true});
            if rng.percent(30) {
                let export = plane.get(&format!("/quilt/export?at={at}")).await.expect(200);
                request = json!({"objects": export["items"], "prune": true});
            }

            let done = plane.restore(request.clone()).await;
            seen.extend(done.changes.iter().flat_map(|change| [format!("{:?}", change.action), change.kind.clone()]));

            let after = plane.objects("").await;
            assert_eq!(without_identity(after.clone()), without_identity(wanted.clone()), "seed {seed}");
            for change in done.changes.iter().filter(|change| change.action == Action::Create) {
                let path = format!(
                    "{}/{}/{}",
                    change.resource.split('.').next().expect("a plural"),
                    change.namespace,
                    change.name
                );
                assert!(!before.contains_key(&path), "seed {seed}: {path}");
                assert_eq!(after[&path]["metadata"], wanted[&path]["metadata"], "seed {seed}");
            }

            assert_eq!(lines(&plane.plan(&request).await), [""; 0], "seed {seed}: a second restore has nothing to do");
        }
        plane.replica.shutdown().await;
    }

    assert_eq!(seen.len(), 4 + COLLECTIONS.len(), "every action and kind occurs: {seen:?}");
}

#[tokio::test]
async fn a_restore_gives_the_objects_of_its_revision() {
    check(0..8).await;
}

#[tokio::test]
#[ignore = "takes minutes"]
async fn many_restores_give_the_objects_of_their_revisions() {
    check(8..100).await;
}
