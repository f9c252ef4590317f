//! Tests of the *hooks* of each kind: the functions that set an object's defaults and prepare it for a create or an
//! update.

use serde_json::{Value, json};

use super::{UpdatedPart, for_kind, prepare_for_create, prepare_for_update};
use crate::kinds::Kind;
use crate::kinds::registry::registry;
use crate::rules::hooks::scale;

fn kind(group: &str, version: &str, name: &str) -> &'static Kind {
    registry().kind(group, version, name).expect("a built-in kind")
}

fn defaulted(kind: &Kind, mut object: Value) -> Value {
    (for_kind(kind).defaults)(&mut object);
    object
}

/// A minimal Deployment gets the defaults of Kubernetes; setting them twice changes nothing more.
#[test]
fn deployment_defaults() {
    let deployments = kind("apps", "v1", "Deployment");
    let object = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"app": "web"}},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [
            {"name": "a", "image": "nginx", "ports": [{"containerPort": 80}], "livenessProbe": {"httpGet": {"port": 80}}},
            {"name": "b", "image": "r:5000/x:1.2", "resources": {"limits": {"cpu": "1000m", "memory": "1024Mi"}}},
            {"name": "c", "image": "x@sha256:00"}],
            "volumes": [{"name": "v"}, {"name": "s", "secret": {"secretName": "s"}}]}}}});

    let object = defaulted(deployments, object);
    let spec = &object["spec"];
    assert_eq!(spec["replicas"], json!(1));
    assert_eq!(
        spec["strategy"],
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%", "maxUnavailable": "25%"}})
    );
    assert_eq!(spec["revisionHistoryLimit"], json!(10));
    assert_eq!(spec["progressDeadlineSeconds"], json!(600));

    let pod = &spec["template"]["spec"];
    assert_eq!(pod["restartPolicy"], json!("Always"));
    assert_eq!(pod["dnsPolicy"], json!("ClusterFirst"));
    assert_eq!(pod["schedulerName"], json!("default-scheduler"));
    assert_eq!(pod["terminationGracePeriodSeconds"], json!(30));
    assert!(pod.get("enableServiceLinks").is_none(), "only pods themselves get it");

    let containers = pod["containers"].as_array().expect("list");
    let policies: Vec<&Value> = containers.iter().map(|container| &container["imagePullPolicy"]).collect();
    assert_eq!(policies, [&json!("Always"), &json!("IfNotPresent"), &json!("IfNotPresent")]);
    assert_eq!(containers[0]["ports"][0]["protocol"], json!("TCP"));
    assert_eq!(
        containers[0]["livenessProbe"],
        json!({"httpGet": {"port": 80, "path": "/", "scheme": "HTTP"}, "timeoutSeconds": 1, "periodSeconds": 10,
               "successThreshold": 1, "failureThreshold": 3})
    );
    assert_eq!(
        containers[1]["resources"],
        json!({"limits": {"cpu": "1", "memory": "1Gi"}}),
        "templates get no requests"
    );

    assert_eq!(
        pod["volumes"],
        json!([{"name": "v", "emptyDir": {}}, {"name": "s", "secret": {"secretName": "s", "defaultMode": 420}}])
    );

    assert_eq!(defaulted(deployments, object.clone()), object);

    let recreate = defaulted(deployments, json!({"spec": {"strategy": {"type": "Recreate"}, "replicas": 0}}));
    assert_eq!(recreate["spec"]["strategy"], json!({"type": "Recreate"}));
    assert_eq!(recreate["spec"]["replicas"], json!(0));
}

/// A Pod in the host's network gets host ports, but a template does not.
#[test]
fn host_ports() {
    let spec =
        json!({"hostNetwork": true, "containers": [{"name": "a", "image": "a", "ports": [{"containerPort": 80}]}]});
    let pod = defaulted(kind("", "v1", "Pod"), json!({"spec": spec}));
    assert_eq!(pod["spec"]["containers"][0]["ports"][0]["hostPort"], 80);

    let deployment = defaulted(kind("apps", "v1", "Deployment"), json!({"spec": {"template": {"spec": spec}}}));
    let port = &deployment["spec"]["template"]["spec"]["containers"][0]["ports"][0];
    assert_eq!(*port, json!({"containerPort": 80, "protocol": "TCP"}));
}

/// A headless Service without a selector may have addresses of both families.
#[test]
fn address_families() {
    let table = [
        (json!({"clusterIP": "None"}), "RequireDualStack", json!(["IPv4", "IPv6"])),
        (json!({"clusterIP": "None", "ipFamilyPolicy": "SingleStack"}), "SingleStack", json!(["IPv4"])),
        (json!({"clusterIP": "None", "selector": {"a": "b"}}), "SingleStack", json!(["IPv4"])),
        (json!({}), "SingleStack", json!(["IPv4"])),
    ];
    for (spec, policy, families) in table {
        let mut service = defaulted(kind("", "v1", "Service"), json!({"spec": spec}));
        (for_kind(kind("", "v1", "Service")).finish)(&mut service, None);

        assert_eq!(service["spec"]["ipFamilyPolicy"], json!(policy), "{spec}");
        assert_eq!(service["spec"]["ipFamilies"], families, "{spec}");
    }
}

/// A new Pod is Pending and has its QoS class, whatever status was sent; requests default to limits.
#[test]
fn new_pods_are_pending() {
    let pods = kind("", "v1", "Pod");
    let table = [
        (json!({}), "BestEffort"),
        (json!({"limits": {"cpu": "1", "memory": "1Gi"}}), "Guaranteed"),
        (json!({"requests": {"cpu": "1"}}), "Burstable"),
        (json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}), "Burstable"),
    ];
    for (resources, class) in table {
        let pod = json!({"metadata": {"name": "a", "resourceVersion": "9", "generation": 7, "deletionTimestamp": "x"},
            "spec": {"serviceAccount": "old", "containers": [{"name": "a", "image": "a", "resources": resources}]},
            "status": {"phase": "Running"}});

        let mut pod = defaulted(pods, pod);
        prepare_for_create(pods, &mut pod);
        assert_eq!(pod["status"], json!({"phase": "Pending", "qosClass": class}), "{resources}");
        assert_eq!(pod["spec"]["serviceAccountName"], json!("old"));
        assert_eq!(pod["spec"]["enableServiceLinks"], json!(true));
        assert!(pod["metadata"].get("deletionTimestamp").is_none());
        assert!(pod["metadata"].get("resourceVersion").is_none());
    }
}

/// A write of the object and one of its status change only their own part; the generation counts changes of the spec.
#[test]
fn parts_and_generation() {
    let deployments = kind("apps", "v1", "Deployment");
    let mut object = json!({"metadata": {"name": "web", "uid": "u", "creationTimestamp": "t"}, "spec": {"replicas": 1},
        "status": {"replicas": 9}});
    prepare_for_create(deployments, &mut object);
    assert_eq!(object["metadata"]["generation"], json!(1));
    assert_eq!(object["status"], json!({}));

    let mut new = json!({"metadata": {"name": "other", "uid": "x", "labels": {"a": "b"}, "generation": 99, "deletionTimestamp": "t"},
        "spec": {"replicas": 2}, "status": {"replicas": 3}});
    prepare_for_update(deployments, &mut new, &object, UpdatedPart::Main);
    assert_eq!(
        new,
        json!({"metadata": {"name": "web", "uid": "u", "creationTimestamp": "t", "labels": {"a": "b"}, "generation": 2},
            "spec": {"replicas": 2}, "status": {}})
    );

    let mut label_only = new.clone();
    label_only["metadata"]["labels"]["a"] = json!("c");
    prepare_for_update(deployments, &mut label_only, &new, UpdatedPart::Main);
    assert_eq!(label_only["metadata"]["generation"], json!(2));

    let mut status = json!({"metadata": {"name": "web", "labels": {}, "managedFields": [{"manager": "m"}]},
        "spec": {"replicas": 7}, "status": {"replicas": 2}});
    prepare_for_update(deployments, &mut status, &new, UpdatedPart::Status);
    assert_eq!(status["spec"], json!({"replicas": 2}));
    assert_eq!(status["status"], json!({"replicas": 2}));
    assert_eq!(status["metadata"]["labels"], json!({"a": "b"}));
    assert_eq!(status["metadata"]["generation"], json!(2));
    assert_eq!(status["metadata"]["managedFields"], json!([{"manager": "m"}]));
}

/// A Namespace gets a label with its name, its finalizer and its phase.
#[test]
fn namespaces() {
    let namespaces = kind("", "v1", "Namespace");
    let mut object = defaulted(namespaces, json!({"metadata": {"name": "a"}}));
    prepare_for_create(namespaces, &mut object);
    assert_eq!(object["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "a"}));
    assert_eq!(object["spec"], json!({"finalizers": ["kubernetes"]}));
    assert_eq!(object["status"], json!({"phase": "Active"}));

    let mut new = json!({"metadata": {"name": "a"}, "spec": {"finalizers": []}});
    prepare_for_update(namespaces, &mut new, &object, UpdatedPart::Main);
    assert_eq!(new["spec"]["finalizers"], json!(["kubernetes"]));
}

/// `stringData` of a Secret becomes `data`; a Node keeps the status it registers with.
#[test]
fn secrets_and_nodes() {
    let secrets = kind("", "v1", "Secret");
    let secret = defaulted(secrets, json!({"data": {"a": "eA==", "b": "eQ=="}, "stringData": {"b": "text", "c": ""}}));
    assert_eq!(secret, json!({"type": "Opaque", "data": {"a": "eA==", "b": "dGV4dA==", "c": ""}}));

    let nodes = kind("", "v1", "Node");
    let mut node = defaulted(nodes, json!({"metadata": {"name": "n"}, "status": {"capacity": {"cpu": "4000m"}}}));
    prepare_for_create(nodes, &mut node);
    assert_eq!(node["status"], json!({"capacity": {"cpu": "4"}, "allocatable": {"cpu": "4"}}));
}

/// The type of a Service implies fields, an update keeps allocated values, and a change of type releases them.
#[test]
fn services() {
    let services = kind("", "v1", "Service");
    let mut service = defaulted(
        services,
        json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}], "type": "LoadBalancer"}}),
    );
    (for_kind(services).finish)(&mut service, None);

    let spec = &service["spec"];
    assert_eq!(spec["ports"], json!([{"port": 80, "protocol": "TCP", "targetPort": 80}]));
    assert_eq!(spec["sessionAffinity"], json!("None"));
    assert_eq!(spec["externalTrafficPolicy"], json!("Cluster"));
    assert_eq!(spec["internalTrafficPolicy"], json!("Cluster"));
    assert_eq!(spec["ipFamilies"], json!(["IPv4"]));
    assert_eq!(spec["allocateLoadBalancerNodePorts"], json!(true));

    let mut old = service.clone();
    old["spec"]["clusterIP"] = json!("10.96.0.9");
    old["spec"]["clusterIPs"] = json!(["10.96.0.9"]);
    old["spec"]["ports"][0]["nodePort"] = json!(30080);
    let mut new =
        defaulted(services, json!({"spec": {"ports": [{"port": 80, "targetPort": 8080}], "type": "NodePort"}}));
    (for_kind(services).finish)(&mut new, Some(&old));
    assert_eq!(new["spec"]["clusterIP"], json!("10.96.0.9"));
    assert_eq!(new["spec"]["ports"][0]["nodePort"], json!(30080));

    let mut cluster_ip = old.clone();
    cluster_ip["spec"]["type"] = json!("ClusterIP");
    (for_kind(services).finish)(&mut cluster_ip, Some(&old));
    assert!(cluster_ip["spec"]["ports"][0].get("nodePort").is_none());

    let external = defaulted(services, json!({"spec": {"type": "ExternalName", "externalName": "a.b"}}));
    assert!(external["spec"].get("internalTrafficPolicy").is_none());
}

/// A Job selects its Pods by its uid, also after an update.
#[test]
fn jobs() {
    let jobs = kind("batch", "v1", "Job");
    let mut job = defaulted(
        jobs,
        json!({"metadata": {"name": "j", "uid": "u"}, "spec": {"template": {"spec": {"restartPolicy": "Never"}}}}),
    );
    prepare_for_create(jobs, &mut job);
    assert_eq!(job["spec"]["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}}));
    assert_eq!(job["spec"]["template"]["metadata"]["labels"]["job-name"], json!("j"));
    assert_eq!(job["spec"]["completions"], json!(1));
    assert_eq!(job["spec"]["backoffLimit"], json!(6));

    let mut again =
        defaulted(jobs, json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": {"restartPolicy": "Never"}}}}));
    prepare_for_update(jobs, &mut again, &job, UpdatedPart::Main);
    assert_eq!(again["spec"], job["spec"]);
    for unlabelled in [&job, &again] {
        assert_eq!(unlabelled["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
    }

    again["metadata"]["labels"] = json!({"own": "yes"});
    prepare_for_update(jobs, &mut again, &job, UpdatedPart::Main);
    assert_eq!(again["metadata"]["labels"], json!({"own": "yes"}));
}

/// Every scalable kind can be read and written as a Scale.
#[test]
fn scales() {
    let deployments = kind("apps", "v1", "Deployment");
    let mut object = json!({"metadata": {"name": "web", "namespace": "n", "uid": "u", "resourceVersion": "7", "creationTimestamp": "t"},
        "spec": {"replicas": 3, "selector": {"matchLabels": {"b": "1", "a": "2"}}}, "status": {"replicas": 3, "readyReplicas": 2}});

    assert_eq!(
        scale::read(deployments, &object).expect("built in"),
        json!({"kind": "Scale", "apiVersion": "autoscaling/v1",
            "metadata": {"name": "web", "namespace": "n", "uid": "u", "resourceVersion": "7", "creationTimestamp": "t"},
            "spec": {"replicas": 3}, "status": {"replicas": 3, "readyReplicas": 2, "selector": "a=2,b=1"}})
    );

    scale::write(deployments, &mut object, &json!({"spec": {"replicas": 8}})).expect("valid");
    assert_eq!(object["spec"]["replicas"], json!(8));
    scale::write(deployments, &mut object, &json!({"spec": {}})).expect("absent is zero");
    assert_eq!(object["spec"]["replicas"], json!(0));

    let error = scale::write(deployments, &mut object, &json!({"spec": {"replicas": -1}})).expect_err("negative");
    let message =
        "Scale.autoscaling \"web\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0";
    assert_eq!(error.message, message);

    let scalable = registry().kinds().iter().filter(|kind| kind.subresource("scale").is_some());
    for kind in scalable {
        assert_eq!(scale::read(kind, &json!({})).expect("built in")["kind"], json!("Scale"), "{}", kind.kind);
    }
}

/// Defaults, creation and updates never panic, whatever the shape of the object.
#[test]
fn no_shape_panics() {
    let shapes = [
        json!({}),
        json!({"metadata": null, "spec": null, "status": null}),
        json!({"metadata": [], "spec": [], "status": 1}),
        json!({"metadata": {"labels": 1}, "spec": {"template": [], "containers": {}, "ports": [1], "selector": 3}}),
        json!({"spec": {"template": {"spec": {"containers": [1, {}], "volumes": [[], {}]}}, "ports": [{"port": "x"}]}}),
        json!("text"),
        json!(null),
    ];

    for kind in registry().kinds() {
        for shape in &shapes {
            let mut object = defaulted(kind, shape.clone());
            prepare_for_create(kind, &mut object);
            for part in [UpdatedPart::Main, UpdatedPart::Status] {
                let mut new = shape.clone();
                prepare_for_update(kind, &mut new, &object, part);
            }
        }
    }
}

/// Every kind with hooks exists.
#[test]
fn hooks_are_about_real_kinds() {
    for (group, name, _) in super::HOOKS {
        let known = registry().kinds().iter().any(|kind| kind.group == *group && kind.kind == *name);
        assert!(known, "{group}/{name} is not in the kinds table");
    }
}

/// For every kind with a status, a write through `/status` changes the same parts of the metadata as in Kubernetes.
#[test]
fn metadata_through_status() {
    const ALL: &[&str] = &["annotations", "finalizers", "labels", "ownerReferences"];
    const OTHERS: [(&str, &str, &[&str]); 9] = [
        ("", "Pod", &["annotations", "finalizers", "labels"]),
        ("apps", "Deployment", &["annotations", "finalizers", "ownerReferences"]),
        ("admissionregistration.k8s.io", "ValidatingAdmissionPolicy", &[]),
        ("apiregistration.k8s.io", "APIService", &[]),
        ("flowcontrol.apiserver.k8s.io", "FlowSchema", &[]),
        ("flowcontrol.apiserver.k8s.io", "PriorityLevelConfiguration", &[]),
        ("networking.k8s.io", "ServiceCIDR", &[]),
        ("resource.k8s.io", "ResourceClaim", &[]),
        ("storage.k8s.io", "VolumeAttachment", &[]),
    ];
    let metadata = |word: &str| {
        json!({"name": word, "uid": word, "resourceVersion": word, "annotations": {"a": word}, "labels": {"a": word},
            "finalizers": [format!("example.com/{word}")], "ownerReferences": [{"name": word}]})
    };
    let old = json!({"metadata": metadata("old"), "spec": {"a": "old"}, "status": {"a": "old"}});
    let sent = json!({"metadata": metadata("new"), "spec": {"a": "new"}, "status": {"a": "new"}});

    let mut seen = 0;
    for kind in registry().kinds().iter().filter(|kind| kind.subresource("status").is_some()) {
        let own = OTHERS.iter().find(|(group, name, _)| *group == kind.group && *name == kind.kind);
        let expected = if kind.group == "quilt.sh" { &[] } else { own.map_or(ALL, |(_, _, parts)| parts) };
        let mut new = sent.clone();
        prepare_for_update(kind, &mut new, &old, UpdatedPart::Status);

        assert_eq!(new["status"], sent["status"], "{}", kind.kind);
        assert_eq!(new["spec"], old["spec"], "{}", kind.kind);
        let names = new["metadata"].as_object().expect("metadata").keys();
        let changed: Vec<&str> =
            names.map(String::as_str).filter(|name| new["metadata"][name] != old["metadata"][name]).collect();
        assert_eq!(changed, expected, "{} {}", kind.group, kind.kind);
        seen += usize::from(own.is_some());
    }

    assert_eq!(seen, OTHERS.len(), "every exception is a kind with a status");
}
