"""Notices the paths that a call gets, and that are outside the project or left out of it.

A worker reports whether it has such a path after the call, and the caller compares that with its own machine.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import PurePath

_MARK = "\0"
"""Starts a report among the notes of a worker."""
_PATHS_MAX = 16
"""How many directories a worker reports on."""
_KINDS_MAX = 64
"""How many pairs of a directory and an extension it looks up in the project."""
_ITEMS_MAX = 4
_DEPTH_MAX = 3
"""The first items of lists and tuples are searched to this depth, which covers a map's chunks."""
_MACHINE_DIRECTORIES = ("/bin/", "/dev/", "/etc/", "/lib/", "/proc/", "/run/", "/sbin/", "/sys/", "/usr/")


class OutsidePaths:
    def __init__(self, *roots: str) -> None:
        self._inside = (*_MACHINE_DIRECTORIES, *(os.path.join(it, "") for it in roots))
        self._directories: set[str] = set()
        self._found: list[str] = []
        self._roots = tuple(os.path.join(it, "") for it in roots)
        self._kinds: set[tuple[str, str]] = set()
        self._missing: list[str] = []

    def search(self, values: Collection[object], depth: int = 0) -> None:
        for value in values:
            if type(value) is str:
                if value.startswith(("/", "../")):
                    self._add(value)
                if len(self._kinds) < _KINDS_MAX and len(value) < 4096 and ("/" in value or "." in value):
                    self._look_up(value)
            elif isinstance(value, PurePath):
                self.search([str(value)])
            elif depth < _DEPTH_MAX and (type(value) is list or type(value) is tuple):
                self.search(value[:_ITEMS_MAX], depth + 1)

    def take_reports(self) -> list[str]:
        found, self._found = self._found, []
        reports = [f"{_MARK}{int(os.path.lexists(path))}{path}" for path in found]
        if self._missing:
            missing, self._missing = self._missing, []
            reports += [f"{_MARK}2{path}" for path in missing if not os.path.lexists(path)]
        return reports

    def _look_up(self, path: str) -> None:
        directory, _, name = path.rpartition("/")
        kind = (directory, name.rpartition(".")[2] if "." in name else "")
        if kind not in self._kinds:
            self._kinds.add(kind)
            if path.isprintable() and os.path.abspath(path).startswith(self._roots) and not os.path.lexists(path):
                self._missing.append(path)

    def _add(self, path: str) -> None:
        directory = path.rpartition("/")[0]
        if len(self._directories) < _PATHS_MAX and directory not in self._directories:
            absolute = os.path.join(os.path.abspath(path), "")
            if not absolute.startswith(self._inside) and len(path) < 4096 and path.isprintable():
                self._directories.add(directory)
                self._found.append(path)


def explain(note: str) -> str | None:
    """Turn a worker's report into a note for the user, if they need one. Any other note stays as it is."""
    if not note.startswith(_MARK):
        return note
    is_on_worker, path = note[1] == "1", note[2:]
    if is_on_worker == os.path.lexists(path):
        return None
    if note[1] == "2":
        return f"a call gets {path}, which was not sent; if it is ignored, name it in .allotignore"
    if is_on_worker:
        return f"a call has {path} on its worker, but that is outside the project and does not come back"
    return f"a call gets {path}, which its worker does not have; move it into the project, or send a larger one"
