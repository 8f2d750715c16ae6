"""Prints the hosts of a Ray cluster that has one core on each."""

import socket

import ray


@ray.remote(num_cpus=1)
class Probe:
    def host(self):
        return socket.gethostname()


ray.init()
probes = [Probe.remote() for _ in range(int(ray.cluster_resources()["CPU"]))]
print(*sorted(ray.get([probe.host.remote() for probe in probes])))
