"""Measures how many short jobs each system completes per second."""

import subprocess
import time
from pathlib import Path

import allotment
import host
import pool

_TUNING = """
# One claim runs all the jobs of a slot, and nothing waits between them.
CLAIM_WORKLIFE = -1
SHADOW_WORKLIFE = 3600
JOB_START_DELAY = 0
# Less work than with the cases' settings: stock intervals, and no probing for Java or plugins.
PERIODIC_EXPR_INTERVAL = 60
SCHEDD_INTERVAL = 300
UPDATE_INTERVAL = 300
JAVA =
FILETRANSFER_PLUGINS =
"""


def compare(binary: Path, jobs: int, slots: int) -> None:
    subprocess.run([binary, "--version"], check=True)
    with pool.started(slots, _TUNING) as variables:
        theirs = _rate(f"HTCondor {pool.version(variables)}", variables, jobs)
    with allotment.started(binary, slots) as variables:
        ours = _rate("Allotment", variables, jobs)
    print(f"ratio with {slots} slots: {ours / theirs:.1f}")


def _rate(system: str, variables: host.Environment, jobs: int) -> float:
    directory = host.HOME / system.split()[0]
    directory.mkdir()
    (directory / "short.sub").write_text(
        f"executable = /bin/true\nrequest_memory = 32\nlog = log\nqueue {jobs}\n"
    )
    host.give_to_user(directory)
    command = host.as_user(variables, "sh", "-c", "condor_submit short.sub && condor_wait log")
    started = time.monotonic()
    host.run(*command, directory=directory)
    seconds = time.monotonic() - started
    succeeded = (directory / "log").read_text().count("Normal termination (return value 0)")
    if succeeded != jobs:
        raise RuntimeError(f"{system} completed {succeeded} of {jobs} jobs")
    print(f"{system}: {jobs} jobs in {seconds:.1f} s, {jobs / seconds:.1f} jobs/s", flush=True)
    return jobs / seconds
