"""Masters and agents as processes in a temporary directory, and the base class of the tests."""

import json
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeVar

DEADLINE = 90
"""Seconds after which a wait fails. Only a failing test reaches it."""

Json = dict[str, Any]
T = TypeVar("T")


def eventually(what: str, look: Callable[[], T | None]) -> T:
    """Waits until `look` returns a true value, and returns it."""
    start = time.monotonic()
    while not (found := look()):
        waited = time.monotonic() - start
        if waited > DEADLINE:
            raise AssertionError(f"timed out waiting until {what}")
        # Most attempts start a process, which takes CPU time from the cluster.
        time.sleep(min(max(waited / 5, 0.02), 0.3))
    return found


class Cluster:
    """Components are named. Each has a directory and a log of that name."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="allot-mesos-"))
        self.directory.chmod(0o755)
        self.admin = self.directory / "master-0/admin.pem"
        self.masters: dict[str, str] = {}
        """The `host:port` of each master."""
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._ports: list[socket.socket] = []
        self._environment = {
            "PATH": os.environ["PATH"],
            "XDG_CONFIG_HOME": "/nowhere",
            "XDG_CACHE_HOME": "/dev/null",
        }

    @property
    def master(self) -> str:
        """The address of the first master."""
        return self.masters["master-0"]

    def start_master(self, name: str = "master-0", *flags: str) -> None:
        """Starts a master, or restarts it on its port and directory."""
        if name not in self.masters:
            self.masters[name] = f"127.0.0.1:{self._reserve_port()}"
        port = self.masters[name].split(":")[1]
        self.start(name, "master", "--port", port, "--data", str(self.directory / name), *flags)
        if "--secure" in flags:
            eventually("the cluster has a CA", self.admin.exists)

    def start_three_masters(self) -> None:
        self.start_master("master-0", "--bootstrap")
        secret = str(self.directory / "master-0/secret")
        for name in ("master-1", "master-2"):
            self.start_master(name, "--join", self.master, "--secret-file", secret)
        self.wait_for_quorum()

    def wait_for_quorum(self) -> None:
        def is_healthy() -> bool:
            check = self.run("master", "check")
            return check.returncode == 0 and "3 voters" in check.stdout

        eventually("three masters vote", is_healthy)

    def leader(self) -> str:
        address = eventually("a master leads", lambda: [m["address"] for m in self.list("master") if m["leader"]])
        return next(name for name, own in self.masters.items() if address[0].endswith(own))

    def follower(self) -> str:
        """The address of a master that does not lead."""
        leader = self.leader()
        return next(address for name, address in self.masters.items() if name != leader)

    def start_agent(self, name: str = "agent-0", resources: str = "cpus:4;mem:2048", flags: Sequence[str] = ()) -> str:
        """Starts an agent, and returns its `host:port` once it is registered."""
        before = {node["id"] for node in self.list("node")}
        join = ["--master", ",".join(self.masters.values())]
        if self.admin.exists():
            join = ["--join", self.allot("token", "add", "agent")]
        address = self.start(
            name,
            *("agent", "--port=0", "--hostname=localhost", "--tasks-end-with-agent", *join, *flags),
            *("--work-dir", str(self.directory / name)),
            *("--resources", f"{resources};disk:1024;ports:[31000-31099]"),
        )
        eventually(f"{name} is registered", lambda: {node["id"] for node in self.list("node")} - before)
        return address

    def kill(self, name: str) -> None:
        process = self._processes.pop(name)
        process.kill()
        process.wait()

    def run(self, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs `allot`, as the administrator if the cluster is secured."""
        environment = {**self._environment, "ALLOT_MASTER": ",".join(self.masters.values())}
        if self.admin.exists():
            environment["ALLOT_CREDENTIALS"] = str(self.admin)
        command = [os.environ["ALLOT_PROGRAM"], *arguments]
        return subprocess.run(command, env=environment, input=stdin, capture_output=True, text=True, timeout=DEADLINE)

    def allot(self, *arguments: str, stdin: str = "") -> str:
        """The output of a command that must succeed."""
        done = self.run(*arguments, stdin=stdin)
        assert done.returncode == 0, f"allot {' '.join(arguments)}: {done.stderr}"
        return done.stdout.strip()

    def list(self, kind: str) -> "tuple[Json, ...]":
        """The rows of `allot KIND list`, or none during an election."""
        return tuple(json.loads(self.run(kind, "list", "--output=json").stdout or "[]"))

    def logs(self) -> dict[str, str]:
        return {log.stem: log.read_text() for log in sorted(self.directory.glob("*.log"))}

    def stop(self) -> None:
        # SIGUSR1 makes an agent kill its tasks and remove their cgroups and mounts.
        agents = [process for name, process in self._processes.items() if name.startswith("agent")]
        try:
            for agent in agents:
                agent.send_signal(signal.SIGUSR1)
            for agent in agents:
                agent.wait(DEADLINE)
        finally:
            for name in [*self._processes]:
                self.kill(name)
            for port in self._ports:
                port.close()
            shutil.rmtree(self.directory, ignore_errors=True)

    def _reserve_port(self) -> int:
        """A bound socket that never listens keeps other tests off the port while its master is down."""
        port = socket.socket()
        port.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        port.bind(("127.0.0.1", 0))
        self._ports.append(port)
        return int(port.getsockname()[1])

    def start(self, name: str, *arguments: str) -> str:
        output, log = self.directory / f"{name}.out", self.directory / f"{name}.log"
        with output.open("w") as stdout, log.open("a") as stderr:
            command = [os.environ["ALLOT_PROGRAM"], "--log-level=info", *arguments]
            process = subprocess.Popen(
                command, env=self._environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr
            )
        self._processes[name] = process

        def ready() -> str | None:
            assert process.poll() is None, f"{name} exited: {log.read_text()}"
            lines = output.read_text().split("\n")[:-1]
            return next((line.split("://")[1] for line in lines if line.startswith("ready ")), None)

        return eventually(f"{name} is ready", ready)


class ClusterTest(unittest.TestCase):
    """Gives each test an empty cluster, and prints the end of its logs if the test fails."""

    maxDiff = None

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult | None:
        result = result or self.defaultTestResult()
        n_problems = len(result.errors) + len(result.failures)
        self.cluster = Cluster()
        try:
            return super().run(result)
        finally:
            if len(result.errors) + len(result.failures) > n_problems:
                for name, log in self.cluster.logs().items():
                    print(f"--- {name}\n{log[-3000:]}")
            self.cluster.stop()
