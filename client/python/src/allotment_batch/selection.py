"""Turns job IDs or a constraint into command-line arguments."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Union

from .values import Expression

Jobs = Union[int, str, Expression, Iterable[Union[int, str]]]
"""A cluster (`12`), a job (`"12.3"`), a list of those, or a constraint (`"JobStatus == 5"`)."""

_ID = re.compile(r"([0-9]+)(?:\.([0-9]+))?")

# Far below the kernel's limit on the size of a command line.
_IDS_PER_COMMAND = 5000


def ids(jobs: Jobs) -> list[str] | None:
    """Return the distinct IDs in `jobs`, or `None` if it is a constraint."""
    if isinstance(jobs, Expression) or (isinstance(jobs, str) and not _ID.fullmatch(jobs.strip())):
        return None
    if isinstance(jobs, bytes):
        raise TypeError(f"name jobs with a string, not with bytes: {jobs!r}")
    return list(dict.fromkeys(map(_id, [jobs] if isinstance(jobs, (int, str)) else jobs)))


def _id(job: int | str) -> str:
    # The commands take any other word for a user name or an option.
    match = _ID.fullmatch(str(job).strip()) if isinstance(job, (int, str)) else None
    numbers = [int(part) for part in match.groups() if part] if match else []
    if not numbers or max(numbers) >= 2**32:
        raise ValueError(f"{job!r} is not a job ID: use 12 or '12.3'")
    return ".".join(map(str, numbers))


def arguments(jobs: Jobs, per_command: int = _IDS_PER_COMMAND) -> list[list[str]]:
    """Return the arguments of each command to run. An empty list of jobs needs none."""
    named = ids(jobs)
    if named is None:
        return [["-constraint", str(jobs)]]
    return [named[at : at + per_command] for at in range(0, len(named), per_command)]
