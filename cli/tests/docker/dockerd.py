"""Runs the cases under a private Docker daemon."""

import shutil
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import host
from arguments import docker_arguments, sandbox
from cases import Case
from observations import Run

SOCKET = f"unix://{host.ROOT}/docker.sock"
_DOCKER = ("docker", "--host", SOCKET)


@contextmanager
def started() -> Iterator[None]:
    if not shutil.which("dockerd"):
        raise RuntimeError("dockerd is missing: install the package docker.io")
    # Hides the machine's daemon.json, and takes the key that dockerd writes.
    host.run("mount", "-t", "tmpfs", "tmpfs", "/etc/docker")
    cgroup = f"allot-probe-{uuid.uuid4().hex}"
    command = [
        "dockerd",
        f"--host={SOCKET}",
        f"--data-root={host.ROOT}/docker",
        f"--exec-root={host.ROOT}/docker-run",
        f"--pidfile={host.ROOT}/docker.pid",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        f"--cgroup-parent=/{cgroup}",
    ]
    try:
        with host.daemon("dockerd", command, "API listen on"):
            yield
    finally:
        top = Path("/sys/fs/cgroup")
        for path in {path.resolve() for path in [*top.glob(cgroup), *top.glob(f"*/{cgroup}")]}:
            path.rmdir()


def docker(*arguments: str) -> str:
    return host.run(*_DOCKER, *arguments)


def version() -> str:
    return host.run(*_DOCKER, "version", "--format={{.Server.Version}}").strip()


def run(case: Case) -> Run:
    sandbox(case).mkdir(parents=True, exist_ok=True)
    if "user" in case.app:
        shutil.chown(sandbox(case), case.app["user"])
    container = host.run(*_DOCKER, "create", *docker_arguments(case)).strip()

    def logs() -> subprocess.CompletedProcess[str]:
        command = [*_DOCKER, "logs", container]
        return subprocess.run(command, capture_output=True, text=True, check=True)

    try:
        try:
            host.run(*_DOCKER, "start", container)
        except RuntimeError as error:
            return Run("not started", detail=str(error))
        if case.stop:
            host.wait_until(f"{case.name} to be ready", lambda: "ready=yes" in logs().stdout)
            grace = case.app.get("taskKillGracePeriodSeconds", 30)
            host.run(*_DOCKER, "stop", f"--time={grace}", container)
        status = host.run(*_DOCKER, "wait", container).strip()
        output = logs()
        return Run(f"exit {status}", output.stdout, output.stderr)
    finally:
        host.run(*_DOCKER, "rm", "--force", "--volumes", container)
