"""Runs cases as the user, each in its own directory."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import host
from case import Case
from observations import Observations, observe

_PRELUDE = Path(__file__).with_name("prelude.sh").read_text()


@dataclass(frozen=True)
class Result:
    observations: Observations
    messages: str
    """The commands' error messages. They are not compared, but often explain a difference."""
    seconds: float


def run_all(
    cases: list[Case], variables: host.Environment, parallel: int, timeout: int
) -> dict[str, Result]:
    with ThreadPoolExecutor(parallel) as pool:
        results = pool.map(lambda case: _run(case, variables, timeout), cases)
        return {case.name: result for case, result in zip(cases, results)}


def _run(case: Case, variables: host.Environment, timeout: int) -> Result:
    started = time.monotonic()
    state = host.HOME / case.name
    directory = state / "work"
    directory.mkdir(parents=True)
    given = {name: text.replace("@DIR@", str(directory)) for name, text in case.files.items()}
    for name, text in given.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755 if text.startswith("#!") else 0o644)
    for name in ("clusters", "messages"):
        (state / name).touch()
    host.give_to_user(state)
    script = f"STATE={state}\nTIMEOUT={timeout}\n{_PRELUDE}\n{case.script}"
    command = host.as_user(variables, "timeout", str(4 * timeout), "bash", "-c", script, "script")
    with (state / "transcript").open("w") as file:
        subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, stdout=file, stderr=file)
    transcript = (state / "transcript").read_text(errors="replace")
    clusters = (state / "clusters").read_text().split()
    observations = observe(transcript, directory, given, clusters)
    if clusters and "timed out" in transcript:
        subprocess.run(host.as_user(variables, "condor_rm", *clusters), capture_output=True)
    messages = (state / "messages").read_text(errors="replace")
    return Result(observations, messages, time.monotonic() - started)
