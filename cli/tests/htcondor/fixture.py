"""Stores HTCondor's answers in `answers/`, in one file per topic."""

import sys
from dataclasses import dataclass
from pathlib import Path

from case import Case
from observations import Observations

_DIRECTORY = Path(__file__).with_name("answers")
_INDENT = "    |"


@dataclass(frozen=True)
class _Answer:
    digest: str
    observations: Observations


def read(cases: list[Case]) -> dict[str, Observations]:
    answers = _stored()
    for case in cases:
        if case.name not in answers or answers[case.name].digest != case.digest():
            sys.exit(f"{case.name} has changed since its answer was recorded: run `record`")
    return {case.name: answers[case.name].observations for case in cases}


def write(version: str, cases: list[Case], recorded: dict[str, Observations]) -> None:
    """Cases that are not in `recorded` keep their answers."""
    answers = _stored()
    topics: dict[str, list[str]] = {}
    for case in cases:
        if case.name in recorded:
            answers[case.name] = _Answer(case.digest(), recorded[case.name])
        if answer := answers.get(case.name):
            heading = f"# Recorded from HTCondor {version} by `main.py record`."
            lines = topics.setdefault(case.topic, [heading])
            lines.append(f"=== {case.name} {answer.digest}")
            for key, values in answer.observations.items():
                lines += [key, *(_INDENT + value for value in values)]
    for path in _DIRECTORY.glob("*.txt"):
        path.unlink()
    for topic, lines in topics.items():
        (_DIRECTORY / f"{topic}.txt").write_text("\n".join(lines) + "\n")


def _stored() -> dict[str, _Answer]:
    answers = {}
    observations: Observations = {}
    values: list[str] = []
    for path in _DIRECTORY.glob("*.txt"):
        for line in path.read_text().split("\n")[1:-1]:
            if line.startswith("=== "):
                _, name, digest = line.split()
                observations = {}
                answers[name] = _Answer(digest, observations)
            elif line.startswith(_INDENT):
                values.append(line.removeprefix(_INDENT))
            else:
                observations[line] = values = []
    return answers
