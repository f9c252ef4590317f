"""Installs the chart under the given name, and uninstalls it again, using Helm's own code."""

import os
import pathlib
import sys

from helm_python import Config

name = sys.argv[1]
with Config(kubeconfig_path=os.environ["KUBECONFIG"], namespace="default") as helm:
    helm.install(pathlib.Path(__file__).parent / "chart", name, wait="watcher", timeout=120)
    assert len(helm.history(name)) == 1
    helm.uninstall(name, wait="watcher", timeout=120)
print("done")
