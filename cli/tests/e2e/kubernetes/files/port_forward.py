"""Prints the last line of a pod's web page, through the Python client's port forwarding."""

import sys

from kubernetes import client, config, stream

namespace, pod, port = sys.argv[1:]
config.load_kube_config()
connect = client.CoreV1Api().connect_get_namespaced_pod_portforward
connection = stream.portforward(connect, pod, namespace, ports=port).socket(int(port))
connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
page = b""
while piece := connection.recv(65536):
    page += piece
print(page.split()[-1].decode())
