"""Uses the official Python client with built-in and custom kinds, like its examples."""

from kubernetes import client, config, dynamic, watch
from kubernetes.client.exceptions import ApiException

config.load_kube_config()
core, custom = client.CoreV1Api(), client.CustomObjectsApi()
databases = {"group": "example.com", "version": "v1", "namespace": "default", "plural": "databases"}


def refused(status, call, *args, **kwargs):
    try:
        call(*args, **kwargs)
    except ApiException as error:
        assert error.status == status, error
        return error.body
    raise AssertionError(f"{call.__name__} was not refused")


# Deletions return the deleted object, which the client decodes.
core.create_namespaced_service("default", {"metadata": {"name": "py"}, "spec": {"ports": [{"port": 80}]}})
assert core.delete_namespaced_service("py", "default").metadata.name == "py"
core.create_namespaced_service_account("default", {"metadata": {"name": "py"}})
assert core.delete_namespaced_service_account("py", "default").metadata.name == "py"

# An autoscaler without a status from a controller can be listed.
scaling = client.AutoscalingV2Api()
target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "x"}
scaler = {"metadata": {"name": "py"}, "spec": {"maxReplicas": 3, "scaleTargetRef": target}}
scaling.create_namespaced_horizontal_pod_autoscaler("default", scaler)
assert [item.metadata.name for item in scaling.list_namespaced_horizontal_pod_autoscaler("default").items] == ["py"]
scaling.delete_namespaced_horizontal_pod_autoscaler("py", "default")

# Custom objects: defaults, validation, status, scale, watch.
body = {"apiVersion": "example.com/v1", "kind": "Database", "metadata": {"name": "py"}, "spec": {"engine": "mysql"}}
made = custom.create_namespaced_custom_object(**databases, body=body)
assert made["spec"]["replicas"] == 1, made
wrong = {**body, "metadata": {"name": "wrong"}, "spec": {"engine": "paper"}}
assert "Unsupported value" in refused(422, custom.create_namespaced_custom_object, **databases, body=wrong)
assert "cannot change" in refused(
    422, custom.patch_namespaced_custom_object, **databases, name="py", body={"spec": {"engine": "postgres"}}
)
custom.patch_namespaced_custom_object_status(**databases, name="py", body={"status": {"phase": "Ready"}})
custom.patch_namespaced_custom_object_scale(**databases, name="py", body={"spec": {"replicas": 4}})
seen = custom.get_namespaced_custom_object(**databases, name="py")
assert (seen["status"]["phase"], seen["spec"]["replicas"], seen["metadata"]["generation"]) == ("Ready", 4, 2), seen
for event in watch.Watch().stream(custom.list_namespaced_custom_object, **databases, timeout_seconds=30):
    if event["object"]["metadata"]["name"] == "py":
        break
else:
    raise AssertionError("the watch did not show the object")

# Server-side apply through the dynamic client, which finds the kind by discovery.
kind = dynamic.DynamicClient(client.ApiClient()).resources.get(api_version="example.com/v1", kind="Database")
users = [{"name": "ann"}, {"name": "bob", "role": "writer"}]
applied = {**body, "spec": {"users": users}}
kind.server_side_apply(body=applied, namespace="default", field_manager="python")
applied["spec"]["users"] = users[1:]
result = kind.server_side_apply(body=applied, namespace="default", field_manager="python")
assert [user["name"] for user in result.to_dict()["spec"]["users"]] == ["bob"], result
custom.delete_namespaced_custom_object(**databases, name="py")
refused(404, custom.get_namespaced_custom_object, **databases, name="py")
print("done")
