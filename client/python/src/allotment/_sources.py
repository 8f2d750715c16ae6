"""Tells the user's own code from installed packages."""

import functools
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
