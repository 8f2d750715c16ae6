"""Compares Allotment's answers with HTCondor's, given the deliberate differences."""

import difflib
import re
import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from observations import Observations

_KNOWN = Path(__file__).with_name("differences.toml")
_ABSENT = ["(absent)"]


@dataclass(frozen=True)
class Difference:
    case: str
    key: str
    htcondor: list[str]
    allotment: list[str]

    def describe(self) -> list[str]:
        sides = self.htcondor or ["(empty)"], self.allotment or ["(empty)"]
        changes = difflib.unified_diff(*sides, n=2, lineterm="")
        return [self.key, *(f"  {line}" for line in list(changes)[2:] if not line.startswith("@@"))]


@dataclass(frozen=True)
class Known:
    """An entry of `differences.toml`, which explains the fields."""

    reason: str
    cases: list[str]
    keys: list[str]
    value: list[str] | None = None
    missing: str | None = None
    extra: str | None = None

    def applied_to(self, difference: Difference) -> Difference:
        """What remains of the difference."""
        case, key = difference.case, difference.key
        if not (_matches(case, self.cases) and _matches(key, self.keys)):
            return difference
        if difference.allotment == self.value:
            return Difference(case, key, [], [])
        htcondor = _without(difference.htcondor, self.missing)
        return Difference(case, key, htcondor, _without(difference.allotment, self.extra))


class Comparison:
    def __init__(self) -> None:
        entries = tomllib.loads(_KNOWN.read_text()).get("difference", [])
        self._known = [Known(**entry) for entry in entries]
        self._used: set[tuple[str, str]] = set()

    def unlisted(
        self, case: str, htcondor: Observations, allotment: Observations
    ) -> list[Difference]:
        found = (
            self._remainder(
                Difference(case, k, htcondor.get(k, _ABSENT), allotment.get(k, _ABSENT))
            )
            for k in htcondor | allotment
        )
        return [difference for difference in found if difference.htcondor != difference.allotment]

    def obsolete(self) -> list[str]:
        """Reports the listed differences that no case has shown."""
        return [
            f"{_KNOWN.name}: this does not occur in {pattern}: {entry.reason}"
            for entry in self._known
            for pattern in entry.cases
            if not any(r == entry.reason and fnmatchcase(case, pattern) for r, case in self._used)
        ]

    def _remainder(self, difference: Difference) -> Difference:
        for entry in self._known:
            if difference.htcondor == difference.allotment:
                break
            remainder = entry.applied_to(difference)
            if remainder != difference:
                self._used.add((entry.reason, difference.case))
            difference = remainder
        return difference


def _matches(name: str, patterns: list[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def _without(lines: list[str], pattern: str | None) -> list[str]:
    return [line for line in lines if pattern is None or not re.match(pattern, line)]
