"""Stores Docker's answers in `docker.json`, as changes to the answers of the first case."""

import json
import shlex
from pathlib import Path

from arguments import docker_arguments
from cases import CASES, Case
from observations import Observations

_PATH = Path(__file__).with_name("docker.json")


def write(version: str, answers: dict[str, Observations]) -> None:
    base = answers[CASES[0].name]
    cases = {}
    for case in CASES:
        seen = answers[case.name]
        entry: dict[str, object] = {"run": _command(case)}
        # Only the cases that run the probe have its keys.
        if case is not CASES[0] and "umask" in seen:
            keys = sorted(base.keys() | seen.keys())
            entry["changes"] = {k: seen.get(k) for k in keys if seen.get(k) != base.get(k)}
        else:
            entry["answers"] = dict(sorted(seen.items()))
        cases[case.name] = entry
    _PATH.write_text(json.dumps({"docker": version, "cases": cases}, indent=1) + "\n")


def read() -> dict[str, Observations]:
    cases = json.loads(_PATH.read_text())["cases"]
    if {name: entry["run"] for name, entry in cases.items()} != {
        c.name: _command(c) for c in CASES
    }:
        raise RuntimeError(f"the cases differ from those in {_PATH.name}: run `record`")
    base = cases[CASES[0].name]["answers"]
    answers = {}
    for name, entry in cases.items():
        seen = entry.get("answers") or {**base, **entry["changes"]}
        answers[name] = {key: value for key, value in seen.items() if value is not None}
    return answers


def _command(case: Case) -> str:
    return shlex.join(docker_arguments(case))
