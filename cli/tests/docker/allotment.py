"""Runs the cases on an Allotment cluster, through the REST API of services."""

import json
import re
import signal
import threading
import uuid
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import host
from cases import Case, Json
from observations import Run

_DOCKER_LIKE = [
    "--effective-capabilities=default,NET_RAW,MKNOD",
    "--bounding-capabilities=default,NET_RAW,MKNOD,NET_ADMIN,SYS_NICE",
    "--allow-privilege-escalation",
    "--allow-host-pid",
    "--allowed-devices=/dev/fuse,/dev/zero",
]
AGENTS = {
    "docker-like": _DOCKER_LIKE,
    "cfs": [*_DOCKER_LIKE, "--cgroups-enable-cfs"],
    "umask-027": _DOCKER_LIKE,
    "default": [],
}
"""The flags of each agent."""

_SERVICES = "http://127.0.0.1:8080"
_LIVE = {"TASK_STAGING", "TASK_STARTING", "TASK_RUNNING", "TASK_KILLING"}
_updates: list[Json] = []


@contextmanager
def started(allot: Path) -> Iterator[None]:
    with ExitStack() as stack:

        def start(name: str, component: str, *flags: str) -> None:
            umask = 0o027 if name == "umask-027" else 0o022
            command = [str(allot), component, *flags]
            stack.enter_context(host.daemon(name, command, f"ready {component}", umask))

        start("master", "master", f"--data={host.ROOT}/master")
        for name, flags in AGENTS.items():
            start(
                name,
                "agent",
                "--port=0",
                f"--work-dir={host.ROOT}/agents/{name}",
                "--resources=cpus:64;mem:16384;disk:4096;ports:[31000-31999]",
                f"--attributes=kind:{name}",
                f"--host-path-volumes={host.VOLUMES}",
                "--tasks-end-with-agent",
                *flags,
            )
        start("services", "services")
        request = Request(f"{_SERVICES}/v2/events", headers={"Accept": "text/event-stream"})
        threading.Thread(target=_follow, args=[urlopen(request)], daemon=True).start()
        yield


def run(case: Case) -> Run:
    app = f"/{case.name}-{uuid.uuid4().hex[:8]}"
    placement = {
        "id": app,
        "constraints": [["kind", "IS", case.agent]],
        "backoffSeconds": 3600,
        "maxLaunchDelaySeconds": 3600,
    }
    try:
        _send("POST", "/v2/apps", {"taskKillGracePeriodSeconds": 30, **case.app, **placement})
    except HTTPError as error:
        return Run("rejected", detail=error.read().decode())

    def updates() -> list[Json]:
        return [update for update in _updates if update["appId"] == app]

    host.wait_until(f"{case.name} to launch", updates)
    task = updates()[0]["taskId"]

    def end() -> Json | None:
        ends = (u for u in updates() if u["taskId"] == task and u["taskStatus"] not in _LIVE)
        return next(ends, None)

    def log(stream: str) -> str:
        pattern = f"agents/{case.agent}/*/*/frameworks/*/executors/{task}/runs/latest/{stream}"
        return "".join(path.read_text(errors="replace") for path in host.ROOT.glob(pattern))

    if case.stop:
        host.wait_until(f"{case.name} to be ready", lambda: end() or "ready=yes" in log("stdout"))
    else:
        host.wait_until(f"{case.name} to exit", end)
    _send("DELETE", f"/v2/apps{app}?force=true")
    host.wait_until(f"{case.name} to stop", end)
    message = (end() or {})["message"]
    return Run(_outcome(message), log("stdout"), log("stderr"), message)


def _outcome(message: str) -> str:
    """The result in Docker's terms, where death by a signal is 128 plus its number."""
    if match := re.search(r"exited with status (\d+)", message):
        return f"exit {match[1]}"
    if match := re.search(r"terminated with signal (SIG\w+)", message):
        return f"exit {128 + signal.Signals[match[1]]}"
    return "not started"


def _send(method: str, path: str, body: Json | None = None) -> None:
    data = None if body is None else json.dumps(body).encode()
    request = Request(_SERVICES + path, data, {"Content-Type": "application/json"}, method=method)
    urlopen(request, timeout=host.DEADLINE).close()


def _follow(stream: Iterable[bytes]) -> None:
    # The stream breaks when services stops.
    with suppress(OSError, HTTPException):
        for line in stream:
            if line.startswith(b"data:"):
                event = json.loads(line.removeprefix(b"data:"))
                if event["eventType"] == "status_update_event":
                    _updates.append(event)
