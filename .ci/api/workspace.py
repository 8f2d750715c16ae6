"""Reads the rustdoc JSON of a workspace's libraries, and resolves paths as a program that uses them would."""

import json
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# Each crate may have a top-level module of this name, whose contents are not offered to other programs.
INTERNAL = "internal"
# The master's modules that only the simulator and the tests use. Its entry point is the rest.
MASTER_INTERNALS = [["allotment_master", name] for name in ("access", "core", "edge", "replica")]

# The key of an item that rustdoc leaves out, such as a type inside a function.
UNDESCRIBED = "unknown"
NAMESPACES = {"function": "value", "constant": "value", "static": "value", "macro": "macro"}


@dataclass(frozen=True)
class Item:
    """An item of the workspace. One of a dependency has no crate, and its path is its key."""

    crate: str
    key: str
    json: Json = field(compare=False, repr=False)

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Any:
        return self.json["inner"][self.kind]

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def is_public(self) -> bool:
        return bool(self.json["visibility"] == "public")

    @property
    def is_hidden(self) -> bool:
        return {"other": "#[doc(hidden)]"} in self.json["attrs"]

    @property
    def is_exhaustive(self) -> bool:
        return "non_exhaustive" not in self.json["attrs"]


def external(path: list[str]) -> Item:
    # The standard library moves items between its crates and its private modules.
    if path[0] in ("core", "alloc", "std"):
        path = ["std", *path[1:-1][:1], *path[1:][-1:]]
    return Item("", "::".join(path), {"name": path[-1], "inner": {"external": None}, "attrs": []})


class Workspace:
    def __init__(self, directory: Path) -> None:
        files = sorted(directory.glob("*.json"))
        self.crates: dict[str, Json] = {file.stem: json.loads(file.read_bytes()) for file in files}
        self.roots = {name: self.find(name, crate["root"]) for name, crate in self.crates.items()}
        self._definitions = {
            (tuple(summary["path"]), summary["kind"]): Item(name, key, crate["index"][key])
            for name, crate in self.crates.items()
            for key, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and key in crate["index"]
        }
        self._exports: dict[Item, dict[str, list[Item]]] = {}

    def find(self, crate: str, key: int) -> Item:
        """Returns the item that an id in the crate's JSON refers to."""
        described = self.crates[crate]
        item = described["index"].get(str(key))
        if item and item["crate_id"] == 0:
            return Item(crate, str(key), item)
        summary = described["paths"].get(str(key))
        if summary is None:
            return external([item["name"] if item else UNDESCRIBED])
        return self._definitions.get((tuple(summary["path"]), summary["kind"])) or external(summary["path"])

    def children(self, parent: Item, keys: list[int | None]) -> list[Item]:
        index = self.crates[parent.crate]["index"]
        return [Item(parent.crate, str(key), index[str(key)]) for key in keys if str(key) in index]

    def definition(self, item: Item) -> list[str]:
        """Returns the path at which the item is defined, which may lead through private modules."""
        summary = self.crates[item.crate]["paths"].get(item.key)
        return list(summary["path"]) if summary else [item.crate, item.name]

    def impls(self) -> Iterator[Item]:
        """Yields the impls in the sources, and those that rustdoc derives for auto traits."""
        for name, crate in self.crates.items():
            for key, item in crate["index"].items():
                impl = item["inner"].get("impl")
                if impl and item["crate_id"] == 0 and not impl["blanket_impl"] and not impl["is_negative"]:
                    yield Item(name, key, item)

    def exports(self, module: Item) -> dict[str, list[Item]]:
        """Maps each public name of a module to its items, of which each namespace can have one."""
        if module not in self._exports:
            self._exports[module] = {}
            for (name, _), item in self._bindings(module, frozenset()).items():
                self._exports[module].setdefault(name, []).append(item)
        return self._exports[module]

    def _bindings(self, module: Item, importers: frozenset[Item]) -> dict[tuple[str, str], Item]:
        if module.kind == "external":
            return {(f"*{module.key.replace('::', '.')}", "type"): module}
        if module.kind == "enum":
            return {(it.name, "type"): it for it in self.children(module, module.inner["variants"])}
        globbed: dict[tuple[str, str], Item] = {}
        named: dict[tuple[str, str], Item | None] = {}
        for child in self.children(module, module.inner["items"]):
            name, item = child.json["name"], child
            if child.kind == "use":
                name, key = child.inner["name"], child.inner["id"]
                item = external([child.inner["source"]]) if key is None else self.find(module.crate, key)
            elif child.kind == "extern_crate":
                item = self.roots.get(child.inner["name"]) or external([child.inner["name"]])
            if child.kind == "use" and child.inner["is_glob"]:
                if child.is_public and item not in importers:
                    globbed |= self._bindings(item, importers | {module})
            elif name not in (None, "_"):
                # Even a private item hides one that a glob imports under the same name.
                binding = name, NAMESPACES.get(item.kind, "type")
                named[binding] = item if child.is_public else named.get(binding)
        return {binding: item for binding, item in {**globbed, **named}.items() if item}

    def resolve(self, path: str) -> list[Item]:
        crate, *names = path.split("::")
        items = [self.roots[crate]] if crate in self.roots else []
        for name in names:
            items = [found for it in items if it.kind == "module" for found in self.exports(it).get(name, [])]
        return items

    def paths(self) -> dict[Item, list[str]]:
        """Maps each item to the paths that a program can import, including those below `internal`.

        A module that its own crate offers is not listed again where another crate re-exports it.
        """
        found = {root: [name] for name, root in self.roots.items()}
        foreign: list[tuple[Item, str]] = []

        def walk(module: Item, prefix: str, parents: frozenset[Item]) -> None:
            for name, items in self.exports(module).items():
                for item in items:
                    path = f"{prefix}::{name}"
                    found.setdefault(item, []).append(path)
                    if item.kind != "module" or item in parents:
                        continue
                    if item.crate == module.crate:
                        walk(item, path, parents | {item})
                    elif (item, path) not in foreign and not is_internal(path):
                        foreign.append((item, path))

        for name, root in self.roots.items():
            walk(root, name, frozenset([root]))
        for module, path in foreign:
            own = [it for it in found[module] if it.split("::")[0] == module.crate]
            is_cycle = any(path.startswith(f"{it}::") for it in found[module])
            if all(map(is_internal, own)) and not is_cycle:
                walk(module, path, frozenset([module]))
        return found


def is_internal(path: str) -> bool:
    return path.split("::")[1:2] == [INTERNAL]
