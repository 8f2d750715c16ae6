"""Lists the public paths of a release, and checks that they still exist. .ci/semver.sh runs it.

A list has one line for each path that a program can import. The item's members follow the path:
`.name` is a field, `Name{}` a variant with fields, and a plain name a method, constant or variant.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

# The generated code names generic items without their arguments. Rust reports these errors only
# after it has found the item.
INFERENCE_ERRORS = {"E0034", "E0282", "E0283", "E0284", "E0790"}


class Release:
    """The rustdoc JSON of a release's crates."""

    def __init__(self, directory: Path) -> None:
        files = sorted(directory.glob("*.json"))
        self.crates: dict[str, Json] = {file.stem: json.loads(file.read_bytes()) for file in files}
        self.definitions = {
            (tuple(summary["path"]), summary["kind"]): (name, crate["index"][key])
            for name, crate in self.crates.items()
            for key, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and key in crate["index"]
        }

    def find(self, crate: str, key: int | None) -> tuple[str, Json | None]:
        """Returns the item's crate and the item, or no item if a dependency defines it."""
        described = self.crates[crate]
        if item := described["index"].get(str(key)):
            return crate, item
        summary = described["paths"].get(str(key), {"path": [], "kind": ""})
        return self.definitions.get((tuple(summary["path"]), summary["kind"]), (crate, None))

    def exports(self, crate: str, module: Json) -> Iterator[tuple[str, str, Json | None]]:
        """Yields the name, crate and item of everything that the module makes public."""
        for key in module["inner"]["module"]["items"]:
            item = self.crates[crate]["index"][str(key)]
            use = item["inner"].get("use")
            if item["visibility"] != "public":
                continue
            if use is None:
                yield item["name"], crate, item
                continue
            owner, target = self.find(crate, use["id"])
            if not use["is_glob"]:
                yield use["name"], owner, target
            elif target and "module" in target["inner"]:
                yield from self.exports(owner, target)

    def walk(self, crate: str, module: Json, path: str) -> Iterator[tuple[str, str, Json | None]]:
        """Yields every path below the module. Another crate's modules are listed with that crate."""
        for name, owner, item in self.exports(crate, module):
            if name == "_":
                continue
            yield f"{path}::{name}", owner, item
            if item and "module" in item["inner"] and owner == crate:
                yield from self.walk(crate, item, f"{path}::{name}")

    def members(self, crate: str, item: Json) -> set[str]:
        index = self.crates[crate]["index"]

        def items(keys: list[int | None]) -> list[Json]:
            return [index[str(key)] for key in keys if str(key) in index]

        def public(keys: list[int | None]) -> list[str]:
            return [found["name"] for found in items(keys) if found["visibility"] == "public"]

        ((kind, inner),) = item["inner"].items()
        if kind == "trait":
            return {it["name"] for it in items(inner["items"]) if "assoc_type" not in it["inner"]}
        if kind == "enum":
            # A constant can stand for a unit variant, but only under its plain name.
            names = {
                it["name"] + ("" if it["inner"]["variant"]["kind"] == "plain" else "{}")
                for it in items(inner["variants"])
            }
        elif kind == "struct":
            shape = inner["kind"] if inner["kind"] != "unit" else {"tuple": []}
            fields = shape["plain"]["fields"] if "plain" in shape else shape["tuple"]
            names = {f".{name}" for name in public(fields)}
        else:
            return set()
        for block in items(inner["impls"]):
            if block["inner"]["impl"]["trait"] is None:
                names.update(public(block["inner"]["impl"]["items"]))
        return names

    def paths(self) -> dict[str, set[str]]:
        """Maps each path to the item's members. Only an item's first path in its crate has them."""
        listed: dict[str, set[str]] = {}
        for name, crate in self.crates.items():
            seen = set()
            for path, owner, item in self.walk(name, crate["index"][str(crate["root"])], name):
                members = listed.setdefault(path, set())
                if item and owner == name and item["id"] not in seen:
                    seen.add(item["id"])
                    members.update(self.members(name, item))
        return listed


def read(file: Path) -> dict[str, set[str]]:
    lines = (line.split() for line in file.read_text().splitlines() if not line.startswith("#"))
    return {path: set(members) for path, *members in lines}


def escape(path: str) -> str:
    """Writes each name as a raw identifier, because some are keywords."""
    return "::".join(name if name.isdigit() else f"r#{name}" for name in path.split("::"))


def mention(path: str, member: str) -> str:
    """Returns a statement that compiles only if the member is public."""
    if member.startswith("."):
        # Rust would check a field's privacy in a pattern only if there were no inference errors.
        return f"let it @ {escape(path)} {{ .. }} = loop {{}}; let _ = it.{escape(member[1:])};"
    if member.endswith("{}"):
        return f"if let {escape(f'{path}::{member[:-2]}')} {{ .. }} = loop {{}} {{}}"
    return f"let _ = {escape(f'{path}::{member}')};"


def library_flags(messages: Path) -> list[str]:
    """Returns rustc's flags for the workspace's libraries in Cargo's JSON messages."""
    flags = set()
    for message in map(json.loads, messages.read_text().splitlines()):
        if message["reason"] != "compiler-artifact" or "lib" not in message["target"]["kind"]:
            continue
        file = Path(message["filenames"][0])
        flags.add(f"-Ldependency={file.parent}")
        if message["package_id"].startswith("path+"):
            flags.add(f"--extern={message['target']['name']}={file}")
    return sorted(flags)


def rejected(statements: dict[str, str], flags: list[str]) -> set[str]:
    """Compiles each statement in a function of its own, and returns the keys of those that fail."""
    keys = list(statements)
    source = "".join(f"fn f{n}() {{ {code} }}\n" for n, code in enumerate(statements.values()))
    with tempfile.TemporaryDirectory() as directory:
        command = ["rustc", "-", "--edition=2024", "--crate-type=lib", "--emit=metadata"]
        command += ["--cap-lints=allow", "--error-format=json", "--out-dir", directory, *flags]
        ended = subprocess.run(command, input=source, capture_output=True, text=True, check=False)
    if ended.returncode not in (0, 1):
        sys.exit(f"rustc failed with {ended.returncode}:\n{ended.stderr}")
    failed: set[str] = set()
    for error in map(json.loads, ended.stderr.splitlines()):
        if error["level"] != "error" or error["message"].startswith("aborting due to"):
            continue
        if error["code"] and error["code"]["code"] in INFERENCE_ERRORS:
            continue
        lines = [span["line_start"] for span in error["spans"] if span["is_primary"]]
        if not lines:
            sys.exit(error["rendered"])
        failed.update(keys[line - 1] for line in lines)
    return failed


def missing(listed: dict[str, set[str]], flags: list[str]) -> set[str]:
    """Returns `PATH` or `PATH MEMBER` for everything that the libraries lack."""
    imports = {path: f"use {escape(path)} as _;" for path in listed}
    gone: set[str] = set()
    # An unresolved import hides other errors, such as those of private items and of members.
    while failed := rejected({key: imports[key] for key in imports if key not in gone}, flags):
        gone |= failed
    mentions = {
        f"{path} {member}": mention(path, member)
        for path, members in listed.items()
        for member in sorted(members)
        if path not in gone
    }
    while failed := rejected({key: mentions[key] for key in mentions if key not in gone}, flags):
        gone |= failed
    return gone


def record(described: Path, flags: list[str]) -> None:
    """Prints a release's list. What the checkout already lacks goes to stderr instead."""
    listed = Release(described).paths()
    gone = missing(listed, flags)
    print("# Written by `bash .ci/semver.sh --record`. Never remove a line or a name.")
    for path in sorted(listed.keys() - gone):
        print(path, *sorted(member for member in listed[path] if f"{path} {member}" not in gone))
    for name in sorted(gone):
        print(f"not listed, because it no longer exists: {name}", file=sys.stderr)


def check(files: list[Path], flags: list[str]) -> int:
    listed: dict[str, set[str]] = {}
    for file in files:
        for path, members in read(file).items():
            listed.setdefault(path, set()).update(members)
    if gone := missing(listed, flags):
        for name in sorted(gone):
            print(f"missing: {name}", file=sys.stderr)
        print("released names are missing; keep them as aliases (CONTRIBUTING.md)", file=sys.stderr)
        return 1
    n_members = sum(map(len, listed.values()))
    print(f"all {len(listed)} released paths and their {n_members} members exist")
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("messages", type=Path, help="the JSON messages of `cargo check`")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--record", type=Path, help="the directory of a release's rustdoc JSON")
    action.add_argument("--check", type=Path, nargs="+", help="the lists to check")
    arguments = parser.parse_args()
    flags = library_flags(arguments.messages)
    if arguments.check:
        return check(arguments.check, flags)
    record(arguments.record, flags)
    return 0


if __name__ == "__main__":
    sys.exit(main())
