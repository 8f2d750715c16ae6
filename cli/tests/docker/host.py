"""The host that both runtimes see: private namespaces with a fixed name, resolver and directories."""

import os
import resource
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

NAME = "probe-host"
ROOT = Path("/run/probe")
VOLUMES = ROOT / "volumes"
DEADLINE = 120
"""Seconds after which a wait fails. Only a broken run reaches it."""

_DIRECTORY = "ALLOT_PROBE_DIRECTORY"
_FILES = {
    "/etc/hosts": f"127.0.0.1 localhost\n127.0.1.1 {NAME}\n192.0.2.7 known-to-host\n",
    "/etc/hostname": f"{NAME}\n",
    "/etc/resolv.conf": "nameserver 192.0.2.53\nsearch host.test\noptions ndots:2\n",
}


def isolate() -> None:
    """Runs this program again in new namespaces, and returns only there.

    The end of the PID namespace kills every remaining process, which removes mounts and networks.
    """
    if _DIRECTORY in os.environ:
        _prepare(Path(os.environ[_DIRECTORY]))
        return
    if os.geteuid() != 0:
        sys.exit("this test needs root")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="allot-probe-") as directory:
        namespaces = ["--net", "--mount", "--uts", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        reaper = ["sh", "-c", '"$@"; exit $?', "sh"]
        environment = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": str(ROOT)}
        status = subprocess.call(
            ["unshare", *namespaces, *reaper, sys.executable, *sys.argv],
            env={**environment, _DIRECTORY: directory},
        )
    sys.exit(status)


def _prepare(directory: Path) -> None:
    os.umask(0o022)
    os.setgroups([])
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        signal.signal(number, signal.SIG_DFL)
    socket.sethostname(NAME)
    run("ip", "link", "set", "lo", "up")
    run("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    # Containers with the host's IPC see this size, which would otherwise depend on the machine's memory.
    run("mount", "-t", "tmpfs", "-o", "size=24681188k", "tmpfs", "/dev/shm")
    directory.chmod(0o755)
    ROOT.mkdir()
    run("mount", "--bind", str(directory), str(ROOT))
    run("mount", "-o", "remount,bind,suid,dev,exec", str(ROOT))
    VOLUMES.mkdir()
    for name, text in _FILES.items():
        source, target = ROOT / Path(name).name, Path(name).resolve()
        source.write_text(text)
        if target.is_relative_to("/run"):
            target.parent.mkdir(parents=True, exist_ok=True)
            target.touch()
        run("mount", "--bind", str(source), str(target))


def create_volumes(case: str) -> None:
    """Creates the host paths that a case can mount: `directory` and `file`."""
    directory = VOLUMES / case / "directory"
    directory.mkdir(parents=True)
    (directory / "from-host").write_text("host\n")
    os.chown(directory / "from-host", 1000, 1000)
    (VOLUMES / case / "file").write_text("a single file\n")


def run(*command: str) -> str:
    """Runs a command that must succeed, and returns its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(command)} failed: {done.stderr.strip()}")
    return done.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.05)


@contextmanager
def daemon(name: str, command: list[str], ready: str, umask: int = 0o022) -> Iterator[subprocess.Popen[bytes]]:
    """Runs a server for the duration of the block, which starts once its log contains `ready`."""
    log = ROOT / f"{name}.log"
    with log.open("w") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, umask=umask
        )
    try:
        wait_until(name, lambda: ready in log.read_text() or process.poll() is not None)
        if process.poll() is not None:
            raise RuntimeError(f"{name} exited with status {process.returncode}")
        yield process
    except Exception as error:
        error.add_note(f"end of the log of {name}:\n{log.read_text()[-1500:]}")
        raise
    finally:
        process.terminate()
        process.wait(DEADLINE)
