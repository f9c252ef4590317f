"""Forwards a port of the Pod `server` with the official client, and runs a command in it. Takes the port."""

import sys

from kubernetes import client, config
from kubernetes.stream import portforward, stream

config.load_kube_config()
core = client.CoreV1Api()
port = int(sys.argv[1])

forward = portforward(core.connect_get_namespaced_pod_portforward, "server", "default", ports=str(port))
connection = forward.socket(port)
connection.setblocking(True)
connection.sendall(b"GET /numbers HTTP/1.0\r\n\r\n")
answer = b"".join(iter(lambda: connection.recv(65536), b""))
assert answer.startswith(b"HTTP/1.0 200") and answer.endswith(b"\n99999\n100000\n"), (answer[:80], answer[-80:])
assert forward.error(port) is None

printed = stream(core.connect_get_namespaced_pod_exec, "server", "default", command=["echo", "hello"], stdout=True)
assert printed == "hello\n", printed
print("done")
