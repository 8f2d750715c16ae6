"""Prints the crate, package and metadata file of each library in the workspace. .ci/semver.sh runs it.

Usage: cargo check --message-format=json ... | libraries.py
"""

import json
import sys


def main() -> None:
    for message in map(json.loads, sys.stdin):
        if message["reason"] != "compiler-artifact" or not message["package_id"].startswith("path+"):
            continue
        crate, file = message["target"]["name"], message["filenames"][0]
        # A library that a build script uses appears a second time, fully compiled.
        if file.endswith(".rmeta") and crate != "allotment_workspace_hack":
            print(crate, message["package_id"].rpartition("#")[2].partition("@")[0], file)


if __name__ == "__main__":
    main()
