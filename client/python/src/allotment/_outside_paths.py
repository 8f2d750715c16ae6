"""Notices the paths that a call gets, and that are outside the project or left out of it.

A worker reports whether it has such a path after the call, and the caller compares that with its own machine.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Collection
from itertools import islice
from pathlib import PurePath

_MARK = "\0"
"""Starts a report among the notes of a worker."""
_ABSENT, _PRESENT, _CREATED, _UNSENT = range(4)
"""The next character of a report. An inode, a space and the path follow."""
_PATHS_MAX = 16
"""How many directories a worker reports on."""
_KINDS_MAX = 64
"""How many pairs of a directory and an extension it looks up in the project."""
_ITEMS_MAX = 4
_FIELDS_MAX = 64
_THOROUGH_CALLS = 16
"""A worker also searches the dictionaries and objects of this many calls."""
_DEPTH_MAX = 3
"""The first items of lists and tuples are searched to this depth, which covers a map's chunks."""
_MACHINE_DIRECTORIES = ("/bin/", "/dev/", "/etc/", "/lib/", "/proc/", "/run/", "/sbin/", "/sys/", "/usr/")


class OutsidePaths:
    def __init__(self, *roots: str) -> None:
        self._inside = (*_MACHINE_DIRECTORIES, *(os.path.join(it, "") for it in roots))
        self._directories: set[str] = set()
        self._found: list[tuple[str, bool]] = []
        self._n_calls = 0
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
            elif depth < _DEPTH_MAX and self._n_calls < _THOROUGH_CALLS:
                self.search(_fields(value), depth + 1)

    def take_reports(self) -> list[str]:
        found, self._found = self._found, []
        self._n_calls += 1
        reports = [f"{_MARK}{_state(path, has_existed)}{_inode(path)} {path}" for path, has_existed in found]
        if self._missing:
            missing, self._missing = self._missing, []
            reports += [f"{_MARK}{_UNSENT} {path}" for path in missing if not os.path.lexists(path)]
        return reports

    def _look_up(self, path: str) -> None:
        directory, _, name = path.rpartition("/")
        kind = (directory, name.rpartition(".")[2] if "." in name else "")
        if kind not in self._kinds:
            self._kinds.add(kind)
            if path.isprintable() and os.path.abspath(path).startswith(self._roots) and not os.path.lexists(path):
                self._missing.append(path)

    def _add(self, path: str) -> None:
        if "*" in path:
            path = os.path.dirname(path.partition("*")[0])
        directory = path.rpartition("/")[0]
        if len(self._directories) < _PATHS_MAX and directory not in self._directories:
            absolute = os.path.join(os.path.abspath(path), "")
            if not absolute.startswith(self._inside) and len(path) < 4096 and path.isprintable():
                self._directories.add(directory)
                self._found.append((path, os.path.lexists(path)))


def _fields(value: object) -> list[object]:
    """The first values of a dictionary, of a record of settings, or of a partial function."""
    if type(value) is functools.partial:
        return [*value.args, *value.keywords.values()]
    if type(value).__name__ in ("Namespace", "SimpleNamespace") or "__dataclass_fields__" in vars(type(value)):
        value = getattr(value, "__dict__", None)
    return list(islice(value.values(), _FIELDS_MAX)) if type(value) is dict else []


def _inode(path: str) -> str:
    try:
        return str(os.lstat(path).st_ino)
    except OSError:
        return ""


def _state(path: str, has_existed: bool) -> int:
    if not os.path.lexists(path):
        return _ABSENT
    return _PRESENT if has_existed else _CREATED


def explain(note: str) -> str | None:
    """Turn a worker's report into a note for the user, if they need one. Any other note stays as it is."""
    if not note.startswith(_MARK):
        return note
    state, (inode, _, path) = int(note[1]), note[2:].partition(" ")
    # On a shared file system, the caller has the very file that the call has created.
    is_same = state == _PRESENT or state == _CREATED and inode == _inode(path)
    if is_same if os.path.lexists(path) else state in (_ABSENT, _UNSENT):
        return None
    if state == _UNSENT:
        return f"a call gets {path}, which was not sent; if it is ignored, name it in .allotignore"
    if state != _ABSENT:
        return f"a call has {path} on its worker, but that is outside the project and does not come back"
    return f"a call gets {path}, which its worker does not have; move it into the project, or send a larger one"
