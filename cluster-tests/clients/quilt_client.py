"""Generates a client from the OpenAPI document that a replica serves, and uses it as a tenant and as an agent."""

import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path

address, ca, key = sys.argv[1:]
tls = ssl.create_default_context(cafile=ca)
with urllib.request.urlopen(f"{address}/openapi/quilt.json", context=tls) as answer:
    Path("quilt.json").write_bytes(answer.read())
# Its hooks format the code with programs that are not in PATH.
Path("generator.yaml").write_text("post_hooks: []\n")
generate = ["generate", "--path", "quilt.json", "--config", "generator.yaml", "--meta", "none"]
generator = Path(sys.executable).with_name("openapi-python-client")
subprocess.run([generator, *generate, "--output-path", "quilt_api", "--fail-on-warning"], check=True)
sys.path.insert(0, ".")

from quilt_api import AuthenticatedClient, models  # noqa: E402
from quilt_api.api.agents import list_assignments, register_node, report_placement, send_heartbeat  # noqa: E402
from quilt_api.api.clusters import create_cluster, create_join_token, delete_cluster, get_cluster  # noqa: E402
from quilt_api.api.workloads import create_workload, delete_workload, get_workload, list_placements  # noqa: E402


def client(header, credential):
    return AuthenticatedClient(address, credential, prefix="", auth_header_name=header, verify_ssl=tls)


def expect(kind, answer):
    assert isinstance(answer, kind), answer
    return answer


tenant = client("X-Api-Key", key)
new = models.NewCluster(name="generated", pod_cidr="10.42.0.0/16")
cluster = expect(models.Cluster, create_cluster.sync(client=tenant, body=new))
assert (cluster.name, cluster.node_cidr_prefix) == ("generated", 24), cluster
taken = expect(models.Error, create_cluster.sync(client=tenant, body=new))
assert taken.error_code == "NAME_TAKEN", taken

token = expect(models.JoinToken, create_join_token.sync(cluster.id, client=tenant, body=models.NewJoinToken()))
registration = models.Registration(name="a", bridge_name="quilt0", dns_port=53, egress_limit_mbit=0)
joined = register_node.sync(cluster.id, client=client("X-Quilt-Join-Token", token.join_token), body=registration)
node = expect(models.Registered, joined).node
agent = client("X-Quilt-Node-Token", joined.node_token)
ready = models.Heartbeat(state=models.HeartbeatState.READY)
assert expect(models.Success, send_heartbeat.sync(cluster.id, node.id, client=agent, body=ready)).success

spec = models.NewWorkload(name="web", replicas=1, command=["sleep", "60"])
workload = expect(models.Workload, create_workload.sync(cluster.id, client=tenant, body=spec))
[placement] = expect(models.Placements, list_placements.sync(cluster.id, client=tenant)).placements
assert (placement.workload_id, placement.node_id) == (workload.id, node.id), placement
[assignment] = expect(models.Assignments, list_assignments.sync(cluster.id, node.id, client=agent)).assignments
assert assignment.placement.id == placement.id, assignment
running = models.PlacementReport(state=models.PlacementReportState.RUNNING, container_id="web-1")
expect(models.Success, report_placement.sync(cluster.id, node.id, placement.id, client=agent, body=running))
assert expect(models.Workload, get_workload.sync(cluster.id, workload.id, client=tenant)).status.running == 1

expect(models.Success, delete_workload.sync(cluster.id, workload.id, client=tenant))
expect(models.Success, delete_cluster.sync(cluster.id, client=tenant))
assert expect(models.Error, get_cluster.sync(cluster.id, client=tenant)).error_code == "NOT_FOUND"
print("done")
