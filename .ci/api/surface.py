"""Records the public names of a release with their shapes, and checks a checkout. .ci/semver.sh runs it.

A list has a line for each path that a program can import, under a heading `[MODULE]`. `~Name` is a
public type that signatures mention, but that has no path. These words follow the name:

    :DIGEST        the item's signature, as signatures.py writes it
    =PATH          the same type, trait or module as PATH, whose line describes it
    name:DIGEST    a method, constant, trait item or variant; `Name{}` has fields, and `.name` is a field
    +Trait:DIGEST  an impl; it has no digest if it has no parameters and no associated types
    @NUMBER        the impls on the line that starts with this word

The lists of 0.1.0 and 0.2.0 have only names.
"""

import argparse
import base64
import gc
import hashlib
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from signatures import Printer
from workspace import INTERNAL, MASTER_INTERNALS, UNDESCRIBED, Item, Workspace, is_internal

# Maps each path to the words of its line.
Listing = dict[str, set[str]]
Namer = Callable[[Item], str]
# Each impl, with the items in its header.
Impls = list[tuple[Item, list[Item]]]

# Programs can tell two of these apart, even if they have the same shape.
NOMINAL = ("struct", "enum", "union", "trait")
AUTO_TRAITS = {"+Send", "+Sync", "+Unpin"}

ADVICE = {
    "missing": "keep each released name as an alias",
    "changed": "keep the released item, with its aliases and impls, in `compat`, and give the product one of its own",
    "new": f"fix any changed item first; then make each new name private, or move it to the module `{INTERNAL}`",
    "not hidden": f"declare it as `#[doc(hidden)] pub mod {INTERNAL}`",
    "not offered": f"an offered item must not mention a type that only `{INTERNAL}` exports",
}


def digest(text: str) -> str:
    """Four characters miss one change in 16 million."""
    return base64.urlsafe_b64encode(hashlib.sha256(text.encode()).digest()[:3]).decode()


def name_in(word: str) -> str:
    return word.partition(":")[0]


class Surface:
    """The items that a program outside the workspace can use without naming `internal`."""

    def __init__(self, workspace: Workspace, api_crates: Iterable[str] = ()) -> None:
        self.workspace = workspace
        self.api_crates = set(api_crates)
        self.all_paths = workspace.paths()
        self.paths = {
            item: sorted(public, key=lambda it: (it.split("::")[0] != item.crate, it.count("::"), it))
            for item, paths in self.all_paths.items()
            if (public := [path for path in paths if not is_internal(path)])
        }
        self.impls: dict[Item, Impls] = defaultdict(list)
        for impl in workspace.impls():
            self._attach(impl)
        self.reachable = self._reach(self.paths)
        self.offered = self._reach(item for item in self.paths if any(map(self.is_offered, self.paths[item])))

    def is_offered(self, path: str) -> bool:
        names = path.split("::")
        return names[0] in self.api_crates and names[:2] not in MASTER_INTERNALS

    def is_only_internal(self, item: Item) -> bool:
        if not item.crate or item in self.paths:
            return False
        return item in self.all_paths or self.workspace.definition(item)[1:2] == [INTERNAL]

    def _attach(self, impl: Item) -> None:
        """Files an impl under the first of the workspace's types or traits in its header."""
        header: list[Item] = []

        def note(item: Item) -> str:
            header.extend([item] if item.crate else [])
            return ""

        printer = Printer(self.workspace, impl.crate, note, {})
        printer.type(impl.inner["for"])
        if impl.inner["trait"]:
            printer.path(impl.inner["trait"])
        if header:
            self.impls[header[0]].append((impl, header))

    def _reach(self, start: Iterable[Item]) -> set[Item]:
        """Adds the types without a path that the items' signatures lead to."""
        reached = set(start)
        while True:
            found = {
                it
                for item in reached
                for it in self.mentions(item, reached)
                if it.crate and it.is_public and it not in self.paths
            }
            if found <= reached:
                return reached
            reached |= found

    def mentions(self, item: Item, visible: set[Item]) -> set[Item]:
        mentioned: set[Item] = set()

        def note(item: Item) -> str:
            mentioned.add(item)
            return ""

        # No program can use the impls of the types that tonic's servers declare inside a function.
        impls = [it for it in self.impls.get(item, []) if not self._is_for_local_type(it[0])]
        list(self._signatures(item, impls, note, visible))
        return mentioned

    def _is_for_local_type(self, impl: Item) -> bool:
        path = impl.inner["for"].get("resolved_path")
        return bool(path) and self.workspace.find(impl.crate, path["id"]).key == UNDESCRIBED

    def _signatures(self, item: Item, impls: Impls, name_of: Namer, visible: set[Item]) -> Iterator[tuple[str, str]]:
        """Yields the name and signature of the item, of each member, and of each impl among visible items."""
        yield from Printer(self.workspace, item.crate, name_of, {}).shape(item).items()
        for impl, in_header in impls:
            if not all(it in visible or it in self.paths for it in in_header):
                continue
            children = self.workspace.children(impl, impl.inner["items"])
            trait = impl.inner["trait"]
            if not trait and not any(child.is_public for child in children):
                continue
            printer, header = Printer(self.workspace, impl.crate, name_of, {}).impl(impl)
            if not trait:
                for child in children:
                    if child.is_public:
                        yield child.name, f"{printer.shape(child)['']} in {header}"
                continue
            implemented = self.workspace.find(impl.crate, trait["id"])
            # A workspace's trait may be renamed, so it appears under its released name.
            word = "+" + name_of(implemented).rpartition("::")[2]
            types = [f"{it.name}: {printer.shape(it)['']}" for it in children if it.kind == "assoc_type"]
            if impl.inner["is_synthetic"]:
                yield from [(word, "")] if word in AUTO_TRAITS else []
            elif not types and not implemented.crate and header == f"impl {implemented.key} for {name_of(item)}":
                # The compiler derives this marker, and programs cannot name it.
                yield from [(word, "")] if word != "+StructuralPartialEq" else []
            else:
                yield word, "; ".join([header, *sorted(types)])

    def words(self, item: Item, name_of: Namer) -> dict[str, str]:
        """Maps each word that describes the item in a list to its signature."""
        signatures = self._signatures(item, self.impls.get(item, []), name_of, self.reachable)
        return {f"{name}:{digest(text)}" if text else name: text for name, text in signatures}

    def name(self, item: Item) -> str:
        """Returns the name under which a release made now would list the item."""
        return self.paths[item][0] if item in self.paths else f"~{item.name}"

    def label(self, item: Item) -> str:
        """Returns a name at which a reader finds the item."""
        return (self.paths.get(item) or self.all_paths.get(item) or ["::".join(self.workspace.definition(item))])[0]

    def resolve(self, path: str) -> list[Item]:
        if path.startswith("~"):
            # An API crate may have given the type a path since.
            named = [item for item in self.reachable if item.kind in NOMINAL and item.name == path[1:]]
            return [item for item in named if item not in self.paths] or named
        return self.workspace.resolve(path)


def describe(surface: Surface) -> Listing:
    def name_of(item: Item) -> str:
        return surface.name(item) if item.crate else item.key

    listing: Listing = defaultdict(set)
    for item in surface.reachable:
        first, *others = surface.paths.get(item, [surface.name(item)])
        words = set() if item.kind == "module" else set(surface.words(item, name_of))
        if item not in surface.workspace.roots.values():
            listing[first] |= words
        for path in others:
            listing[path] |= {f"={first}"} if item.kind in (*NOMINAL, "module") else words
    return listing


def write(listing: Listing) -> Iterator[str]:
    def plain_impls(words: set[str]) -> tuple[str, ...]:
        return tuple(sorted(word for word in words if word.startswith("+") and ":" not in word))

    yield "# Written by `bash .ci/semver.sh --record`. Never edit it. surface.py describes the format."
    counts = Counter(plain_impls(listing[path]) for path in sorted(listing))
    shared = {impls: f"@{n}" for n, (impls, count) in enumerate(counts.most_common()) if impls and count > 1}
    for impls, word in shared.items():
        yield " ".join([word, *impls])
    heading = ""
    for module, _, name in sorted(path.rpartition("::") for path in listing):
        if module != heading:
            heading = module
            yield f"[{module}]"
        words = listing[f"{module}::{name}" if module else name]
        if (impls := plain_impls(words)) in shared:
            words = words - set(impls) | {shared[impls]}
        yield " ".join([name, *sorted(words, key=lambda word: (not word.startswith(":"), word))])


def read(file: Path) -> Listing:
    listing: Listing = {}
    shared: dict[str, list[str]] = {}
    prefix = ""
    for name, *words in (line.split() for line in file.read_text().splitlines() if not line.startswith("#")):
        if name.startswith("@"):
            shared[name] = words
        elif name.startswith("["):
            prefix = f"{name[1:-1]}::"
        else:
            listing[prefix + name] = {it for word in words for it in shared.get(word, [word])}
    return listing


def released_namer(surface: Surface, listing: Listing) -> Namer:
    """Names each type as the release did, wherever it is defined now."""
    names: dict[Item, str] = {}
    for path in sorted(listing):
        if not any(word.startswith("=") for word in listing[path]):
            for item in surface.resolve(path):
                names.setdefault(item, path)

    def name_of(item: Item) -> str:
        if not item.crate:
            return item.key
        return names.get(item) or (surface.label(item) if surface.is_only_internal(item) else surface.name(item))

    return name_of


def broken_aliases(surface: Surface, listing: Listing, path: str, first: str) -> Iterator[tuple[str, str]]:
    if not any(item.kind == "module" for item in surface.resolve(first)):
        if not set(surface.resolve(path)) & set(surface.resolve(first)):
            yield "changed", f"{path} is no longer the same as {first}"
        return
    for below in listing:
        if below.startswith(f"{first}::"):
            alias = path + below.removeprefix(first)
            if not surface.resolve(alias):
                yield "missing", alias
            elif not any(item.kind == "module" for item in surface.resolve(below)):
                yield from broken_aliases(surface, listing, alias, below)


def broken_promises(surface: Surface, listing: Listing) -> Iterator[tuple[str, str]]:
    name_of = released_namer(surface, listing)
    for path, released in listing.items():
        items = surface.resolve(path)
        if not items:
            yield "missing", path
        if not items or not released:
            continue
        words = {word: text for item in items for word, text in surface.words(item, name_of).items()}
        # Rustdoc does not work out the auto traits of a hidden type.
        unknown = AUTO_TRAITS if any(item.is_hidden for item in items) else set()
        for word in released - words.keys() - unknown:
            name = name_in(word)
            now = sorted(words[it] for it in words.keys() - released if name_in(it) == name)
            if word.startswith("="):
                yield from broken_aliases(surface, listing, path, word[1:])
            elif not now:
                yield "missing", f"{path} {name.replace('+', 'impl ')}"
            elif ":" in word or word.startswith("+"):
                yield "changed", f"{f'{path} {name}'.strip()} is now: {' | '.join(now)}"


def new_names(surface: Surface, listings: list[Listing]) -> Iterator[tuple[str, str]]:
    released_paths = set(surface.workspace.roots).union(*listings)
    released_members: dict[Item, set[str]] = defaultdict(set)
    for listing in listings:
        for path, words in listing.items():
            for item in surface.resolve(path):
                released_members[item].update(map(name_in, words))
    for item in surface.reachable:
        for path in surface.paths.get(item, []):
            if path not in released_paths and not surface.is_offered(path):
                yield "new", path
        if item in surface.offered or not item.crate or item.kind == "module" or surface.is_only_internal(item):
            continue
        if item not in released_members:
            # This is a second item under a released path, or a type that only a signature exposes.
            yield "new", surface.label(item)
            continue
        for name in set(map(name_in, surface.words(item, lambda _: ""))) - released_members[item]:
            if name and not name.startswith("+"):
                yield "new", f"{surface.label(item)} {name}"


def exposed_internals(surface: Surface) -> Iterator[tuple[str, str]]:
    for crate, root in surface.workspace.roots.items():
        for item in surface.workspace.exports(root).get(INTERNAL, []):
            if item.kind != "module" or not item.is_hidden:
                yield "not hidden", f"{crate}::{INTERNAL}"
    # A conversion from an internal type is not offered, because nobody can use it without that type.
    offered = {item for item in surface.offered if not surface.is_only_internal(item)}
    for item in offered:
        for mentioned in filter(surface.is_only_internal, surface.mentions(item, offered)):
            yield "not offered", f"{surface.label(item)} mentions {surface.label(mentioned)}"


def check(surface: Surface, files: list[Path]) -> int:
    listings = [read(file) for file in files]
    findings = {*new_names(surface, listings), *exposed_internals(surface)}
    for listing in listings:
        findings.update(broken_promises(surface, listing))
    for kind, advice in ADVICE.items():
        if lines := sorted(f"{kind}: {text}" for found, text in findings if found == kind):
            print(*lines, f"-> {advice} (CONTRIBUTING.md)", sep="\n", file=sys.stderr)
    if not findings:
        print(f"all {len(set().union(*listings))} released paths keep their shapes, and only API crates add names")
    return 1 if findings else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("described", type=Path, help="the directory of the libraries' rustdoc JSON")
    action = parser.add_mutually_exclusive_group(required=True)
    action.add_argument("--record", action="store_true", help="print the list of these libraries")
    action.add_argument("--check", type=Path, nargs="+", help="the lists of the releases")
    parser.add_argument("--api", nargs="*", default=[], help="the crates that may gain names, without `allotment-`")
    arguments = parser.parse_args()
    # Looking for cycles in the JSON would take most of the time.
    gc.disable()
    api_crates = [f"allotment_{crate.replace('-', '_')}" for crate in arguments.api]
    surface = Surface(Workspace(arguments.described), api_crates)
    if arguments.check:
        return check(surface, arguments.check)
    print(*write(describe(surface)), sep="\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
