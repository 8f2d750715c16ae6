"""Splits the text of a `Submit` into commands and queue arguments. `condor_submit` gives them their meaning."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from .errors import unsupported


@dataclass(frozen=True)
class QueueArguments:
    """What follows the word `queue`."""

    line: str = ""
    rows: str = ""
    """The remaining lines of an item list that `line` opens."""

    def _parts(self) -> tuple[str, str, str] | None:
        match = re.fullmatch(r"(?i)(.*?)(?<!\S)((?:[a-z_][\w.]*[\s,]+)*?)((?:in|from|matching)(?![\w.]).*)", self.line)
        return (match[1], match[2], match[3]) if match else None

    def variables(self) -> list[str]:
        """Return the names of the item's values, or none if there is no item list."""
        parts = self._parts()
        return [] if parts is None else parts[1].replace(",", " ").split() or ["Item"]

    def text(self, count: int = 0) -> str:
        """Return the arguments, with `count` in place of their own count unless it is 0."""
        parts = self._parts()
        line = self.line if count == 0 else f"{count:d} {parts[1] + parts[2] if parts else ''}"
        return line + self.rows


def parse(text: str) -> tuple[list[tuple[str, str]], QueueArguments]:
    """Return the assignments in order, and the arguments of the only `queue` statement."""
    lines = iter(re.split(r"\r?\n", text))
    assignments: list[tuple[str, str]] = []
    queue = None
    for line in _logical(lines):
        if queue is not None:
            unsupported(f"a statement after `queue` in a Submit ({line!r})")
        if match := re.fullmatch(r"(?i)queue(?:\s+(.*))?", line):
            arguments = match[1] or ""
            queue = QueueArguments(arguments, _rows(lines) if arguments.count("(") > arguments.count(")") else "")
        elif match := re.match(r"(?i)(if|elif|else|endif|include)(?![^\s:])", line):
            unsupported(f"`{match[1]}` in a Submit ({line!r})")
        elif match := re.fullmatch(r"([^\s=@]+)\s*(@?)=\s*(.*)", line):
            assignments.append((match[1], _until(f"@{match[3]}", lines) if match[2] else match[3]))
        else:
            raise ValueError(f"expected `name = value` or `queue`, found {line!r}")
    return assignments, queue or QueueArguments()


def _logical(lines: Iterator[str]) -> Iterator[str]:
    """Join continued lines, and drop comments and empty lines."""
    whole = ""
    for line in map(str.strip, lines):
        if line.endswith("\\") and not line.startswith("#"):
            whole += line[:-1]
        elif whole + line and not line.startswith("#"):
            yield (whole + line).strip()
            whole = ""
    if whole:
        yield whole.strip()


def _until(end: str, lines: Iterator[str]) -> str:
    taken: list[str] = []
    for line in lines:
        if line.strip() == end:
            return "\n".join(taken)
        taken.append(line)
    raise ValueError(f"a multi-line value or item list has no closing line {end!r}")


def _rows(lines: Iterator[str]) -> str:
    return f"\n{_until(')', lines)}\n)"
