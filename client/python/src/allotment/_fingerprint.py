"""Says what counts as the same call, by a digest that is equal in every process.

A pickle would not do. It has line numbers, random ids of classes, and sets in the order of this process's hashes.
"""

from __future__ import annotations

import dis
import functools
import hashlib
import importlib.util
import os
import pickle
import sys
import time
import types
from pathlib import Path
from typing import Any

import cloudpickle

from ._sources import is_installed, source_file

_INCIDENTAL_ATTRIBUTES = {"__dict__", "__weakref__", "__doc__", "__firstlineno__", "__slotnames__", "_abc_impl"}
"""These attributes of a class change without any effect on its behaviour."""
_CODE_FIELDS = (
    "code consts names varnames freevars argcount posonlyargcount kwonlyargcount flags exceptiontable".split()
)


@functools.lru_cache(1024)
def _references(code: types.CodeType) -> tuple[set[str], set[str]]:
    """Return the globals that code reads, and the modules that it may import."""
    names, modules, level, module = set(), set(), 0, ""
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for at, step in enumerate(steps):
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME"):
            names.add(step.argval)
        elif step.opname == "IMPORT_NAME":
            level = steps[at - 2].argval
            modules.add(module := "." * level + step.argval)
        elif step.opname == "IMPORT_FROM":
            modules.add(module + ("" if module.endswith(".") else ".") + step.argval)
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            names |= _references(inner)[0]
            modules |= _references(inner)[1]
    return names, modules


def _find_source(name: str) -> Path | None:
    """Find one of the user's modules without importing it."""
    if loaded := source_file(sys.modules.get(name)):
        return Path(loaded)
    stems = [Path(directory, *name.split(".")) for directory in sys.path if not is_installed(str(directory))]
    return next((it for stem in stems for it in (stem / "__init__.py", Path(f"{stem}.py")) if it.is_file()), None)


def _describe_module(started: float, name: str) -> bytes:
    """Hash the source of a user's module, and of the user's other modules that it imports."""
    sources, unread = dict[str, bytes](), [name]
    while unread:
        if not (name := unread.pop()) or name in sources:
            continue
        path, parent = _find_source(name), name.rpartition(".")[0]
        sources[name] = path.read_bytes() if path else b""
        # Workers may have the module from before this edit, so no later run can trust their results.
        if path and started < path.stat().st_mtime <= time.time():
            return os.urandom(32)
        unread.append(parent)
        if path and path.suffix == ".py":
            package = name if path.stem == "__init__" else parent
            try:
                imports = _references(compile(sources[name], path, "exec"))[1]
            except SyntaxError:
                continue  # Importing it fails in the same way.
            depth = len(package.split(".")) if package else 0
            unread += [
                importlib.util.resolve_name(it, package) for it in imports if not it.startswith("." * (depth + 1))
            ]
    return hashlib.sha256(repr(sorted(sources.items())).encode()).digest()


def _is_importable(value: Any) -> bool:
    found = None if value.__module__ == "__main__" else sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        found = getattr(found, name, None)
    return found is value or value.__module__ == "builtins" and isinstance(value, type)


class Fingerprints:
    """An executor's workers keep the modules that they have imported, so each is read once."""

    def __init__(self) -> None:
        self.of_module = functools.cache(functools.partial(_describe_module, time.time()))

    def of(self, value: object) -> bytes:
        return hashlib.sha256(_Walk(self).describe(value)).digest()


class _Walk:
    def __init__(self, fingerprints: Fingerprints) -> None:
        self._of_module = fingerprints.of_module
        self._seen: dict[int, tuple[bytes, object]] = {}
        """Each entry keeps its object alive, so that the id is not reused."""
        self._depth = 0

    def describe(self, value: Any) -> bytes:
        kind = type(value)
        if kind in (types.NoneType, bool, float, complex, str):
            return repr(value).encode() + b";"
        if kind is int:
            return b"%#x;" % value
        if kind in (bytes, bytearray, pickle.PickleBuffer):
            return kind.__name__.encode() + hashlib.sha256(pickle.PickleBuffer(value).raw()).digest()
        if id(value) not in self._seen:
            self._seen[id(value)] = b"ancestor %d;" % self._depth, value
            self._depth += 1
            digest = hashlib.sha256(kind.__name__.encode())
            parts = map(self.describe, self._parts(value))
            for part in sorted(parts) if kind in (set, frozenset) else parts:
                digest.update(part)
            self._depth -= 1
            self._seen[id(value)] = b"#" + digest.digest(), value
        return self._seen[id(value)][0]

    def _parts(self, value: Any) -> Any:
        kind = type(value)
        if kind in (tuple, list, set, frozenset):
            return value
        if kind is dict:
            return (part for item in value.items() for part in item)
        if kind is types.CodeType:
            return [getattr(value, f"co_{name}", None) for name in _CODE_FIELDS]
        if kind is types.CellType:
            try:
                return [value.cell_contents]
            except ValueError:
                return []
        if isinstance(value, types.ModuleType):
            return self._module(value.__name__)
        if isinstance(value, type | types.FunctionType):
            return self._definition(value)
        reduce = cloudpickle.Pickler.dispatch_table.get(kind)
        reduced = repr(value) if kind.__name__ == "TypeVar" else reduce(value) if reduce else value.__reduce_ex__(5)
        if isinstance(reduced, str):
            module = getattr(value, "__module__", None) or "builtins"
            return reduced, getattr(value, "__wrapped__", None) if module == "__main__" else self._module(module)
        return *reduced[:3], *(list(items or ()) for items in reduced[3:5])

    def _module(self, name: str) -> tuple[str, bytes]:
        return name, self._of_module(name)

    def _definition(self, value: type | types.FunctionType) -> tuple[object, ...]:
        if _is_importable(value):
            return value.__qualname__, *self._module(value.__module__)
        if isinstance(value, type):
            names = sorted(vars(value).keys() - _INCIDENTAL_ATTRIBUTES)
            return value.__qualname__, value.__bases__, {name: vars(value)[name] for name in names}
        read, imported = map(sorted, _references(value.__code__))
        known = {name: value.__globals__[name] for name in read if name in value.__globals__}
        # A function reaches `package.module` through the global `package`, or by a relative import.
        packages = {it.__name__ for it in known.values() if isinstance(it, types.ModuleType)}
        modules = [value.__module__ if name.startswith(".") else name for name in imported]
        modules += _submodules(sorted(packages), value.__code__)
        defaults = value.__defaults__, value.__kwdefaults__
        return value.__code__, defaults, value.__closure__, vars(value), known, list(map(self._module, modules))


def _submodules(packages: list[str], code: types.CodeType) -> list[str]:
    names = [f"{package}.{name}" for package in packages for name in code.co_names]
    found = [name for name in names if source_file(sys.modules.get(name))]
    inner = [name for it in code.co_consts if isinstance(it, types.CodeType) for name in _submodules(packages, it)]
    return found + inner + (_submodules(found, code) if found else [])
