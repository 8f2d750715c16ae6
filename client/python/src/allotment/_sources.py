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
        self._loaded: dict[str, tuple[object, bytes | None]] = {}
        """The spec and the file's digest of each module. A reload gives it another spec."""

    def update(self) -> None:
        """Remember the modules that were imported since the last time."""
        if self._n_modules != len(sys.modules):
            self._n_modules = len(sys.modules)
            self._read_loaded()

    def changed(self) -> list[str]:
        """Return the files that differ from what was last imported or reloaded."""
        return [path for path in self._read_loaded() if _digest(path) != self._loaded[path][1]]

    def _read_loaded(self) -> list[str]:
        # The functions of `__main__` travel with each call.
        modules = {source_file(module): module for name, module in list(sys.modules.items()) if name != "__main__"}
        specs = {path: object.__getattribute__(it, "__dict__").get("__spec__") for path, it in modules.items() if path}
        for path, spec in specs.items():
            if path not in self._loaded or self._loaded[path][0] is not spec:
                self._loaded[path] = (spec, _digest(path))
        return list(specs)


def _digest(path: str) -> bytes | None:
    try:
        status = os.stat(path)
        return _digest_of_version(path, status.st_ino, status.st_size, status.st_ctime_ns)
    except OSError:
        return None


@functools.lru_cache(4096)
def _digest_of_version(path: str, *_stamp: int) -> bytes:
    return hashlib.sha256(Path(path).read_bytes()).digest()
