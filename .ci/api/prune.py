"""Removes from rustdoc's JSON files what no check reads. .ci/semver.sh runs it.

Usage: prune.py [--offered] FILE...

With --offered, it makes the internal modules private, so that cargo-semver-checks ignores them.
It then also writes FILE.sum, which does not change when code only moves within its files.
"""

import gc
import hashlib
import json
import sys
from pathlib import Path

from workspace import INTERNAL, MASTER_INTERNALS, Json


def hide_internals(crate: Json) -> None:
    for key, summary in crate["paths"].items():
        is_internal = summary["path"][1:] == [INTERNAL] or summary["path"] in MASTER_INTERNALS
        if summary["kind"] == "module" and is_internal and key in crate["index"]:
            crate["index"][key]["visibility"] = "crate"


def drop_blanket_impls(crate: Json) -> None:
    """Rustdoc repeats the dependencies' blanket impls for every type, which is most of a file."""
    index = crate["index"]
    own_items = {key for key, item in index.items() if item["crate_id"] == 0}
    dropped = set()
    for item in index.values():
        impl = item["inner"].get("impl")
        if impl and impl["blanket_impl"] and str(impl["trait"]["id"]) not in own_items:
            dropped.add(item["id"])
    for key in dropped:
        del index[str(key)]
    for item in index.values():
        (inner,) = item["inner"].values()
        for field in ("impls", "implementations"):
            if isinstance(inner, dict) and field in inner:
                inner[field] = [key for key in inner[field] if key not in dropped]


def main() -> None:
    # The data has no cycles, and looking for them would take most of the time.
    gc.disable()
    only_offered = sys.argv[1] == "--offered"
    for file in map(Path, sys.argv[1 + only_offered :]):
        crate = json.loads(file.read_bytes())
        drop_blanket_impls(crate)
        for item in crate["index"].values():
            item.update(docs=None, links={})
        if only_offered:
            hide_internals(crate)
        file.write_text(json.dumps(crate, separators=(",", ":")))
        if not only_offered:
            continue
        # The reports need the positions, but the result does not depend on them.
        for item in crate["index"].values():
            item["span"] = None
        content = json.dumps([crate["index"], crate["paths"]], sort_keys=True)
        Path(f"{file}.sum").write_text(hashlib.sha256(content.encode()).hexdigest())


if __name__ == "__main__":
    main()
