"""The machine that both systems see: private namespaces with loopback and one ordinary user."""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path("/run/pool")
USER = "tester"
HOME = ROOT / "home"
DEADLINE = 300
"""Seconds after which a wait fails. Only a broken run reaches it."""

Environment = dict[str, str]

_ID = 4321
_DIRECTORY = "ALLOT_POOL_DIRECTORY"


def is_isolated() -> bool:
    return _DIRECTORY in os.environ


def isolate() -> None:
    """Runs this program again in new namespaces, and returns only there.

    The end of the PID namespace kills every remaining process, which removes mounts and networks.
    """
    if is_isolated():
        _prepare(Path(os.environ[_DIRECTORY]))
        return
    if os.geteuid() != 0:
        sys.exit("this test needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="allot-pool-") as directory:
        namespaces = ["--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        reaper = ["sh", "-c", '"$@"; exit $?', "sh"]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": str(ROOT)}
        status = subprocess.call(
            ["unshare", *namespaces, *reaper, sys.executable, "-B", *sys.argv],
            env={**environment, _DIRECTORY: directory},
        )
    sys.exit(status)


def _prepare(directory: Path) -> None:
    os.umask(0o022)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    socket.sethostname("localhost")
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    directory.chmod(0o755)
    ROOT.mkdir()
    run("mount", "--bind", str(directory), str(ROOT))
    run("mount", "-o", "remount,bind,exec", str(ROOT))
    accounts = {"passwd": f"{USER}:x:{_ID}:{_ID}::{HOME}:/bin/sh\n", "group": f"{USER}:x:{_ID}:\n"}
    for name, line in accounts.items():
        (ROOT / name).write_text(line + Path("/etc", name).read_text())
        run("mount", "--bind", str(ROOT / name), f"/etc/{name}")
    HOME.mkdir()
    give_to_user(HOME)


def give_to_user(directory: Path) -> None:
    for path in [directory, *directory.rglob("*")]:
        os.chown(path, _ID, _ID)


def environment(commands: Path) -> Environment:
    """The user's environment, with the `condor_*` commands of one system."""
    return {"PATH": f"{commands}:/usr/bin:/bin", "HOME": str(HOME), "USER": USER, "LC_ALL": "C"}


def as_user(variables: Environment, *command: str) -> list[str]:
    identity = ["setpriv", f"--reuid={_ID}", f"--regid={_ID}", "--clear-groups"]
    return [*identity, "env", "-i", *(f"{k}={v}" for k, v in variables.items()), *command]


def run(*command: str, directory: Path | None = None) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, cwd=directory)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


@contextmanager
def daemon(
    name: str, command: list[str], ready: Callable[[], bool], stop: signal.Signals = signal.SIGTERM
) -> Iterator[None]:
    """Runs a server for the duration of the block."""
    log = ROOT / f"{name}.log"
    with log.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, cwd=ROOT
        )
    try:
        deadline = time.monotonic() + DEADLINE
        while not ready():
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{name} did not start")
            time.sleep(0.2)
        yield
    except Exception as error:
        error.add_note(f"end of the log of {name}:\n{log.read_text()[-1500:]}")
        raise
    finally:
        process.send_signal(stop)
        # The end of the namespace kills a server that is slow to stop.
        with suppress(subprocess.TimeoutExpired):
            process.wait(30)


def has_machine(variables: Environment) -> bool:
    """Whether the queue answers and a machine has joined."""
    command = as_user(variables, "sh", "-c", "condor_q >/dev/null && condor_status -af Name")
    done = subprocess.run(command, capture_output=True, cwd=ROOT)
    return done.returncode == 0 and bool(done.stdout.strip())
