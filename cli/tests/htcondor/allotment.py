"""Starts an Allotment cluster whose queue and agent share one file system, as a personal pool's do."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import host


@contextmanager
def started(binary: Path, cores: int) -> Iterator[host.Environment]:
    """Yields the environment in which the user reaches the cluster."""
    # The user may have no access to the build directory.
    allot, commands = str(host.ROOT / "allot"), host.ROOT / "allotment-commands"
    shutil.copy(binary, allot)
    host.run(allot, "install-condor", str(commands))
    # The jobs' TMPDIR links are created there.
    host.run("mount", "-t", "tmpfs", "tmpfs", "/var/tmp")
    command = [
        allot,
        "local",
        f"--data={host.ROOT}/allotment-state",
        f"--resources=cpus:{cores};mem:{2048 * cores};disk:{1024 * cores}",
        "--file-system-domain=localhost",
    ]
    variables = host.environment(commands)
    with host.daemon("allotment", command, lambda: host.has_machine(variables)):
        yield variables
