"""Checks that Clippy can see every use of a `compat` module by the product. CONTRIBUTING.md has the rule.

    compat.py [CHECKOUT]

Each such module must be deprecated for Clippy. Outside those modules, tests and benchmarks, only a
`pub use` or a `pub mod` may silence that lint.
"""

import os
import re
import sys
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

MARK = '#[cfg_attr(clippy, deprecated = "...")]'
SILENCED_LINTS = {"deprecated", "warnings"}

COMMENT_OR_LITERAL = re.compile(
    r"""//[^\n]* | /\*.*?\*/ | \b[bc]?r(\#*)".*?"\1 | "(?:\\.|[^"\\])*" | '(?:\\.|[^'\\])'""",
    re.DOTALL | re.VERBOSE,
)
MODULE = re.compile(r"(?:pub\s*(?:\([^)]*\))?\s*)?mod\s+(\w+)\s*([;{])")
# On `internal`, the attribute would cover the product's own code.
REEXPORT = re.compile(r"pub\s+(?:use\b|mod\s+(?!internal\b))")
ATTRIBUTE = re.compile(r"\s*#(!?)\[")


@dataclass(frozen=True)
class Attributes:
    """A run of attributes, without white space, and the positions of the first one and of the item."""

    texts: list[str]
    is_inner: bool
    start: int
    item: int

    def silence_deprecation(self) -> bool:
        lists = (it for text in self.texts for it in re.findall(r"\b(?:allow|expect)\(([^)]*)\)", text))
        return any(SILENCED_LINTS & set(lints.split(",")) for lints in lists)


def end_of_group(code: str, start: int) -> int:
    """Returns the position after the bracket that closes the one at `start`."""
    depth = 0
    for bracket in re.compile(r"[][{}]").finditer(code, start):
        depth += 1 if bracket[0] in "[{" else -1
        if depth == 0:
            return bracket.end()
    return len(code)


def attribute_runs(code: str) -> Iterator[Attributes]:
    position = 0
    while first := re.compile(r"#(!?)\[").search(code, position):
        texts, position = [], first.start()
        while (found := ATTRIBUTE.match(code, position)) and found[1] == first[1]:
            position = end_of_group(code, found.end() - 1)
            texts.append("".join(code[found.end() : position - 1].split()))
        while code[position : position + 1].isspace():
            position += 1
        yield Attributes(texts, bool(first[1]), first.start(), position)


def check_source(path: Path, source: str) -> Iterator[str]:
    code = COMMENT_OR_LITERAL.sub(lambda found: "\n" * found[0].count("\n"), source)
    runs = list(attribute_runs(code))
    outer = {run.item: run for run in runs if not run.is_inner}
    modules = path.with_suffix("").parts
    exempt = [range(len(code))] if {"compat", "tests", "benches"} & set(modules) else []

    def place(position: int) -> str:
        line = code.count("\n", 0, position) + 1
        return f"{path}:{line}"

    for module in MODULE.finditer(code):
        run = outer.get(module.start(), Attributes([], False, module.start(), module.start()))
        is_marked = any(text.startswith("cfg_attr(clippy,deprecated") for text in run.texts)
        is_test = "cfg(test)" in run.texts or "tests" in modules
        if module[1] == "compat" and not is_marked and not is_test:
            yield f"{place(module.start())}: `mod compat` lacks `{MARK}`; add it"
        if module[1] == "compat" or is_test:
            exempt.append(range(run.start, end_of_group(code, module.end() - 1) if module[2] == "{" else module.end()))
    for run in runs:
        is_reexport = not run.is_inner and REEXPORT.match(code, run.item)
        is_exempt = "cfg(test)" in run.texts or any(run.start in region for region in exempt)
        if run.silence_deprecation() and not is_reexport and not is_exempt:
            yield f"{place(run.start)}: this hides uses of `compat`; only a `pub use` or `pub mod` may allow `deprecated`"


def check_manifest(path: Path, source: str) -> Iterator[str]:
    manifest = tomllib.loads(source)
    for table in (manifest, manifest.get("workspace", {})):
        for lint, setting in table.get("lints", {}).get("rust", {}).items():
            if lint in SILENCED_LINTS and "allow" in str(setting):
                yield f"{path}: allowing `{lint}` hides uses of `compat`; remove it"


def check(checkout: Path) -> list[str]:
    problems: list[str] = []
    for directory, subdirectories, names in os.walk(checkout):
        subdirectories[:] = set(subdirectories) - {".git", "node_modules", "target"}
        for file in (Path(directory, name) for name in names):
            if file.name == "Cargo.toml":
                problems += check_manifest(file.relative_to(checkout), file.read_text())
            elif file.suffix == ".rs" and re.search(r"compat\b|deprecated|warnings", source := file.read_text()):
                problems += check_source(file.relative_to(checkout), source)
    return sorted(problems)


if __name__ == "__main__":
    sys.exit("\n".join(check(Path(sys.argv[1]) if sys.argv[1:] else Path(__file__).parent.parent)) or None)
