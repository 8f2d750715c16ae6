"""Compose files with deployment settings, and what their containers observe of a deployment."""

import json
from dataclasses import dataclass
from pathlib import Path

import host
import image

Observation = dict[str, object]

# Each container logs its start and its end. The version `fails` exits with 1, and `ends` with 0.
_SCRIPT = """
log() { read -r now _ </proc/uptime; echo "$1 $V $now" >>/out/events; }
trap 'log stop; exit 0' TERM
log start
case $V in fails) sleep 1; log stop; exit 1;; ends) sleep 1; log stop; exit 0;; esac
while :; do sleep 0.2; done
"""


@dataclass(frozen=True)
class SwarmCase:
    name: str
    deploy: dict[str, object]
    versions: tuple[str, ...]
    """The values of `V` that are deployed in turn."""
    compared: tuple[str, ...]
    """The keys of the observation that do not depend on timing."""

    def directory(self) -> Path:
        return host.VOLUMES / self.name

    def write(self, version: str) -> Path:
        service = {
            "image": image.name("plain"),
            "entrypoint": ["/bin/sh", "-c", _SCRIPT.replace("$", "$$")],
            "environment": {"V": version},
            "volumes": [f"{self.directory()}:/out"],
            "networks": ["outside"],
            "deploy": self.deploy,
        }
        networks = {"outside": {"external": True, "name": "host"}}
        self.directory().mkdir(exist_ok=True)
        self.directory().chmod(0o777)
        path = self.directory() / "compose.yml"
        path.write_text(
            json.dumps({"version": "3.9", "services": {"s": service}, "networks": networks})
        )
        return path

    def events(self) -> list[tuple[str, str, float]]:
        path = self.directory() / "events"
        lines = path.read_text().splitlines() if path.exists() else []
        return [(kind, version, float(time)) for kind, version, time in map(str.split, lines)]

    def observe(self, first_event: int) -> Observation:
        """Describes the events from `first_event` on."""
        events = self.events()
        counts = [0]
        for kind, _, _ in events:
            counts.append(counts[-1] + (1 if kind == "start" else -1))
        times = [time for kind, _, time in events[first_event:] if kind == "start"]
        kinds = [kind for kind, version, _ in events if version == "old"]
        observation: Observation = {
            "fewest running": min(counts[first_event:]),
            "most running": max(counts[first_event:]),
            "running at the end": counts[-1],
            "old ones at the end": kinds.count("start") - kinds.count("stop"),
            "old ones started again": kinds.count("start") > counts[first_event],
            "starts": len(times),
            "starts are 3 s apart": all(b - a >= 3 for a, b in zip(times, times[1:])),
        }
        return {key: observation[key] for key in self.compared}


_BOUNDS = ("fewest running", "most running", "old ones at the end", "starts")
_OUTCOME = ("old ones at the end", "old ones started again")
_RESTARTS = ("starts", "running at the end")


def _update(name: str, replicas: int, config: dict[str, object], *compared: str) -> SwarmCase:
    deploy = {"replicas": replicas, "update_config": {"monitor": "1s", **config}}
    return SwarmCase(name, deploy, ("old", "new"), (*_BOUNDS, *compared))


def _failure(action: str, **config: object) -> SwarmCase:
    deploy = {
        "replicas": 3,
        "update_config": {"failure_action": action, "delay": "3s", "monitor": "3s", **config},
        "rollback_config": {"parallelism": 0},
        "restart_policy": {"delay": "1s", "max_attempts": 1},
    }
    return SwarmCase("-".join([action, *config]).replace("_", "-"), deploy, ("old", "fails"), _OUTCOME)


def _restart(name: str, version: str, policy: dict[str, object], *compared: str) -> SwarmCase:
    deploy: dict[str, object] = {"restart_policy": {"delay": "1s", **policy}}
    return SwarmCase(name, deploy, (version,), (*_RESTARTS, *compared))


CASES = [
    _update("default-order", 3, {}),
    _update("two-at-a-time", 4, {"parallelism": 2}),
    _update("all-at-once", 3, {"parallelism": 0}),
    # Swarm does not wait for the old containers to stop, so its peak varies.
    SwarmCase(
        "start-first",
        {"replicas": 3, "update_config": {"monitor": "1s", "order": "start-first"}},
        ("old", "new"),
        ("fewest running", "old ones at the end", "starts"),
    ),
    _update("delay", 3, {"delay": "3s"}, "starts are 3 s apart"),
    _failure("pause"),
    _failure("continue"),
    _failure("rollback"),
    _failure("pause", max_failure_ratio=0.4),
    _restart("never", "fails", {"condition": "none"}),
    _restart("not-after-success", "ends", {"condition": "on-failure"}),
    _restart("attempts", "fails", {"condition": "on-failure", "max_attempts": 2}),
    _restart("restart-delay", "ends", {"delay": "3s", "max_attempts": 2}, "starts are 3 s apart"),
    SwarmCase("per-node", {"replicas": 3, "placement": {"max_replicas_per_node": 2}}, ("old",), _RESTARTS),
    SwarmCase("global", {"mode": "global"}, ("old", "new"), _BOUNDS),
]
