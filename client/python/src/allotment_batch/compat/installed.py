"""Makes the `dags` package of an installed HTCondor importable below the layer's modules.

That package is pure Python and only writes files. The other submodules would load HTCondor's own bindings.
"""

import importlib.util
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType


class DagsFinder:
    """A finder for `sys.meta_path`."""

    def __init__(self, parent: str) -> None:
        self.parent = parent

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name != f"{self.parent}.dags":
            return None
        for directory in sys.path:
            file = Path(directory, self.parent, "dags", "__init__.py")
            if file.is_file():
                return importlib.util.spec_from_file_location(name, file)
        raise ImportError(f"{name} is not installed; it comes with HTCondor's package `htcondor`", name=name)


def expose_dags(module: str) -> list[str]:
    """Return the `__path__` that makes a module a package whose only submodule is `dags`."""
    sys.meta_path.append(DagsFinder(module))
    return []
