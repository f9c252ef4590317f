"""Runs in a Pod and counts in a ConfigMap, with the in-cluster configuration of the official client."""

import os
import time
from pathlib import Path

from kubernetes import client
from kubernetes.client.exceptions import ApiException
from kubernetes.config.incluster_config import InClusterConfigLoader
from urllib3.exceptions import HTTPError

# `quiltd agent` runs containers without a file system of their own: what is mounted at a path is below this directory.
files = Path(os.environ["QUILT_ROOT"] + "/var/run/secrets/kubernetes.io/serviceaccount")
configuration = client.Configuration()
InClusterConfigLoader(token_filename=files / "token", cert_filename=files / "ca.crt").load_and_set(configuration)
core = client.CoreV1Api(client.ApiClient(configuration))
namespace = (files / "namespace").read_text()

count = 0
while True:
    try:
        core.patch_namespaced_config_map("counter", namespace, {"data": {"count": str(count + 1)}})
        count += 1
    except (ApiException, HTTPError) as error:
        print(error, flush=True)
    time.sleep(0.1)
