"""Takes back commands of Helm with `quiltd undo`. The arguments are those that connect quiltd."""

import os
import pathlib
import subprocess
import sys

from helm_python import Config
from kubernetes import client, config

config.load_kube_config()
chart = pathlib.Path(__file__).parent / "chart"
caches = {"group": "example.com", "version": "v1", "namespace": "default", "plural": "caches"}
core = client.CoreV1Api()


def undo():
    subprocess.run([os.environ["QUILTD_BIN"], "undo", "last", "--yes", *sys.argv[1:]], check=True)


def expect(greeting, replicas, versions):
    cache = client.CustomObjectsApi().get_namespaced_custom_object(**caches, name="shop")
    deployment = client.AppsV1Api().read_namespaced_deployment("shop", "default")
    records = core.list_namespaced_secret("default", label_selector="owner=helm").items
    found = (
        core.read_namespaced_config_map("shop", "default").data["greeting"],
        deployment.spec.template.metadata.annotations["greeting"],
        cache["spec"]["replicas"],
        deployment.spec.replicas,
        [record.metadata.labels["status"] for record in records],
    )
    assert found == (greeting, greeting, replicas, replicas, versions), found


with Config(kubeconfig_path=os.environ["KUBECONFIG"], namespace="default") as helm:
    helm.install(chart, "shop", wait="watcher", timeout=120)
    # Its Pods take longer to become ready than the pause that ends the command of another program.
    helm.upgrade(chart, "shop", {"replicas": 1, "greeting": "oops", "minReadySeconds": 6}, wait="watcher", timeout=120)
    expect("oops", 1, ["superseded", "deployed"])
    undo()
    expect("hello", 2, ["deployed"])
    helm.upgrade(chart, "shop", {"replicas": 1, "greeting": "good morning"}, wait="watcher", timeout=120)
    expect("good morning", 1, ["superseded", "deployed"])
    helm.uninstall("shop", wait="watcher", timeout=120)
    assert not client.AppsV1Api().list_namespaced_deployment("default").items
    undo()
    expect("good morning", 1, ["superseded", "deployed"])
    helm.upgrade(chart, "shop", {"replicas": 1, "greeting": "good night"}, wait="watcher", timeout=120)
    expect("good night", 1, ["superseded", "superseded", "deployed"])
print("done")
