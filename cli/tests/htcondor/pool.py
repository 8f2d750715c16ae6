"""Starts a personal HTCondor pool."""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import host
import package

MOUNT_POINT = host.ROOT / "htcondor"


@contextmanager
def started(cores: int, settings: str = "") -> Iterator[host.Environment]:
    """Yields the environment in which the user reaches the pool."""
    MOUNT_POINT.mkdir()
    host.run("mount", "--bind", "-o", "ro", str(package.ROOT), str(MOUNT_POINT))
    state = host.ROOT / "htcondor-state"
    for name in ("bin", "execute", "lock", "log", "run", "spool"):
        (state / name).mkdir(parents=True)
    config = Path(__file__).with_name("pool.config").read_text()
    (state / "config").write_text(
        f"PACKAGE = {MOUNT_POINT}\nLOCAL_DIR = {state}\nNUM_CPUS = {cores}\n{config}{settings}"
    )
    host.give_to_user(state)
    for pattern in ("usr/bin/condor_*", "usr/libexec/condor/condor_chirp"):
        for program in MOUNT_POINT.glob(pattern):
            (state / "bin" / program.name).symlink_to(program)
    variables = {**host.environment(state / "bin"), "CONDOR_CONFIG": str(state / "config")}
    master = host.as_user(variables, f"{MOUNT_POINT}/usr/sbin/condor_master", "-foreground")
    # SIGQUIT is the fast shutdown, which does not wait for jobs.
    with host.daemon("htcondor", master, lambda: host.has_machine(variables), signal.SIGQUIT):
        yield variables


def version(variables: host.Environment) -> str:
    return host.run(*host.as_user(variables, "condor_version")).split()[1]
