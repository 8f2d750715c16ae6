"""Compares Allotment's answers with Docker's, given the known differences."""

import re
import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from observations import Observations

_KNOWN = Path(__file__).with_name("differences.toml")
_PAGE = Path(__file__).resolve().parents[3] / "docs/reference/docker-compatibility.md"
_ABSENT = "(absent)"


@dataclass(frozen=True)
class Difference:
    case: str
    key: str
    docker: str
    allotment: str


@dataclass(frozen=True)
class Known:
    row: str
    cases: list[str]
    keys: list[str]
    value: str = "*"

    def covers(self, difference: Difference) -> bool:
        return (
            any(fnmatchcase(difference.case, pattern) for pattern in self.cases)
            and any(fnmatchcase(difference.key, pattern) for pattern in self.keys)
            and fnmatchcase(difference.allotment, self.value)
        )


def problems(docker: dict[str, Observations], allotment: dict[str, Observations]) -> list[str]:
    """Unlisted differences, listed ones that do not occur, and mismatches with the manual."""
    known = [Known(**entry) for entry in tomllib.loads(_KNOWN.read_text())["difference"]]
    found = [d for case in docker for d in _differences(case, docker[case], allotment[case])]
    unlisted = [d for d in found if not any(entry.covers(d) for entry in known)]
    return [*_grouped(unlisted), *_obsolete(known, found), *_undocumented(known)]


def _differences(case: str, docker: Observations, allotment: Observations) -> list[Difference]:
    # A container that did not run has only an outcome.
    both_ran = len(docker) > 1 and len(allotment) > 1
    keys = sorted(docker.keys() | allotment.keys()) if both_ran else ["outcome"]
    pairs = [Difference(case, k, docker.get(k, _ABSENT), allotment.get(k, _ABSENT)) for k in keys]
    return [pair for pair in pairs if pair.docker != pair.allotment]


def _grouped(differences: list[Difference]) -> list[str]:
    groups: dict[tuple[str, str, str], list[str]] = {}
    for d in differences:
        groups.setdefault((d.key, d.docker, d.allotment), []).append(d.case)
    reports = []
    for (key, docker, allotment), cases in sorted(groups.items()):
        more = f" and {len(cases) - 6} more" if len(cases) > 6 else ""
        where = f"{key} differs in {', '.join(cases[:6])}{more}"
        reports.append(f"{where}\n    Docker:    {docker}\n    Allotment: {allotment}")
    return reports


def _obsolete(known: list[Known], found: list[Difference]) -> list[str]:
    reports = []
    for entry in known:
        covered = [d for d in found if entry.covers(d)]
        cases = [p for p in entry.cases if not any(fnmatchcase(d.case, p) for d in covered)]
        keys = [p for p in entry.keys if not any(fnmatchcase(d.key, p) for d in covered)]
        if cases or keys:
            unused = ", ".join(cases + keys)
            reports.append(
                f"{_KNOWN.name}: the difference `{entry.row}` does not occur for {unused}"
            )
    return reports


def _undocumented(known: list[Known]) -> list[str]:
    rows = set(re.findall(r"^\| `([a-z][a-z0-9-]*)` \|", _PAGE.read_text(), re.MULTILINE))
    listed = {entry.row for entry in known}
    return [
        *(f"{_PAGE.name} has no row `{row}`" for row in sorted(listed - rows)),
        *(f"{_KNOWN.name} has no entry for the row `{row}`" for row in sorted(rows - listed)),
    ]
