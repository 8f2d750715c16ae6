"""Tells the user's own code from installed packages."""

import functools
import hashlib
import os
import sys
import sysconfig
from pathlib import Path


@functools.cache
def is_installed(path: str) -> bool:
    if {"site-packages", "dist-packages"} & set(path.split(os.sep)) or path.endswith(".zip"):
        return True
    return any(Path(path).is_relative_to(it) for it in (sysconfig.get_path("stdlib"), os.path.dirname(__file__)))


def source_file(module: object) -> str | None:
    """Return a module's file if it is the user's own. A lazy module stays unloaded."""
    try:
        path = object.__getattribute__(module, "__dict__").get("__file__")
    except AttributeError:
        return None
    return path if isinstance(path, str) and not is_installed(path) and os.path.isfile(path) else None


def imported_source_files() -> list[str]:
    return [os.path.abspath(path) for module in list(sys.modules.values()) if (path := source_file(module))]


class ImportedSources:
    """Notices when the file of an imported module of the user changes."""

    def __init__(self) -> None:
        self._n_modules = 0
        self._digests: dict[str, bytes | None] = {}

    def update(self) -> None:
        """Remember the modules that were imported since the last time."""
        if self._n_modules != len(sys.modules):
            self._n_modules = len(sys.modules)
            # The functions of `__main__` travel with each call.
            paths = (source_file(module) for name, module in list(sys.modules.items()) if name != "__main__")
            self._digests.update({it: _digest(it) for it in paths if it and it not in self._digests})

    def changed(self) -> list[str]:
        return [path for path, digest in self._digests.items() if _digest(path) != digest]


def _digest(path: str) -> bytes | None:
    try:
        status = os.stat(path)
        return _digest_of_version(path, status.st_ino, status.st_size, status.st_ctime_ns)
    except OSError:
        return None


@functools.lru_cache(4096)
def _digest_of_version(path: str, *_stamp: int) -> bytes:
    return hashlib.sha256(Path(path).read_bytes()).digest()
