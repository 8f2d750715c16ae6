"""Starts the `allot` processes of an executor. Discovery, TLS, logins and projects exist only in that program."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from typing import IO, Any

from allotment_batch.program import CommandError, find_program

from . import _records as records
from ._errors import ClusterError

USAGE_EXIT_CODE = 2
UNREACHABLE_EXIT_CODE = 4

# The shell stops the cluster when its stdin ends, which also happens if the caller is killed.
_LOCAL_SCRIPT = """
data=$(mktemp -d -t allot-local-XXXXXX) && chmod 711 "$data" || exit
"$0" local --port=0 --data="$data" "$@" &
exec > /dev/null
read -r _
kill $! 2> /dev/null; wait; rm -rf "$data"
"""


def program() -> str:
    try:
        return find_program()
    except CommandError as error:
        raise ClusterError(str(error)) from None


def _standard_error() -> int:
    """Where the relay says that this process was killed. If that was closed, another file may have its number."""
    with contextlib.suppress(OSError):
        if os.get_inheritable(2):
            return 2
    return subprocess.DEVNULL


class ChildProcess:
    """A process that ends when its socket does. It has its own session, so that Ctrl-C in a notebook spares it."""

    def __init__(self, command: Sequence[str], variables: Mapping[str, str] | None, stdout: int) -> None:
        self.socket, theirs = socket.socketpair()
        self._stderr: IO[bytes] = tempfile.TemporaryFile("a+b")
        self._read_len = 0
        with theirs:
            self._process = subprocess.Popen(
                command,
                stdin=theirs.fileno(),
                stdout=stdout,
                stderr=self._stderr,
                env=variables,
                start_new_session=True,
            )

    def take_messages(self) -> str:
        text = os.pread(self._stderr.fileno(), 1 << 16, self._read_len)
        self._read_len += len(text)
        return text.decode(errors="replace").strip()

    def stop(self) -> str:
        """Wait for the process to exit, and return its last words."""
        if self._stderr.closed:
            return ""
        with self.socket, self._stderr:
            self.socket.shutdown(socket.SHUT_RDWR)
            self._process.communicate()
            return self.take_messages().removeprefix("error: ") or f"allot exited with {self._process.returncode}"

    def _start_error(self) -> Exception:
        message = self.stop()
        if self._process.returncode == UNREACHABLE_EXIT_CODE:
            message = f"cannot reach the cluster; set master, or start one with Executor.local()\n{message}"
        return (ValueError if self._process.returncode == USAGE_EXIT_CODE else ClusterError)(message)


class LocalCluster(ChildProcess):
    def __init__(self, resources: str | None) -> None:
        # The user's settings and login are for another cluster.
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith("ALLOT_")}
        self.variables["XDG_CONFIG_HOME"] = "/nonexistent"
        flags = [f"--resources={resources}"] if resources else []
        super().__init__(["/bin/sh", "-c", _LOCAL_SCRIPT, program(), *flags], self.variables, subprocess.PIPE)
        for line in self._process.stdout or ():
            match line.decode().split():
                case ["ready", "master", url]:
                    self.variables["ALLOT_MASTER"] = url
                case ["ready", "functions", _]:
                    return
        raise self._start_error()


class Relay(ChildProcess):
    """`allot function executor`."""

    def __init__(self, flags: Mapping[str, object], settings: Mapping[str, object], cluster: LocalCluster | None):
        command = [program(), "function", "executor"]
        for name, values in flags.items():
            command += [f"--{name}={it}" for it in (values if isinstance(values, list) else [values]) if it is not None]
        first = records.record(records.READY, json.dumps(settings).encode())
        super().__init__(command, cluster.variables if cluster else None, _standard_error())
        self.cluster = cluster
        self._flags = flags
        self.link = records.RecordSocket(self.socket)
        try:
            self.link.send(first)
            self.greeting: dict[str, Any] = json.loads(self.link.receive(records.CONNECTED))
        except ConnectionError:
            raise self._start_error() from None
        except BaseException:
            self._process.kill()
            self.stop()
            raise

    def _nodes(self) -> Any:
        master = [f"--master={self._flags['master']}"] if self._flags["master"] else []
        variables = self.cluster.variables if self.cluster else None
        listed = subprocess.run([program(), "node", "list", "-ojson", *master], env=variables, capture_output=True)
        if listed.returncode:
            raise ClusterError(listed.stderr.decode(errors="replace").strip())
        return json.loads(listed.stdout)

    @functools.cached_property
    def capacity(self) -> int:
        """How many workers the cluster's agents could hold if they were empty."""
        while not (nodes := self._nodes()) and self.cluster:
            time.sleep(0.05)  # The local agent has yet to register.
        size = {name: float(str(self._flags[name])) for name in ("cpus", "gpus")} | {"mem": self.greeting["memory_mib"]}
        n_workers = 0
        for node in nodes:
            totals = {name: sum(it["value"] for it in node["total"]["scalars"] if it["name"] == name) for name in size}
            n_workers += min(int(totals[name] / amount + 1e-6) for name, amount in size.items() if amount)
        return n_workers
