"""`allot-htcondor`: enables the layer for a program and its child processes."""

import argparse
import os
import sys

from . import MODULES


def main() -> None:
    """Replace this process with the given command."""
    parser = argparse.ArgumentParser(
        prog="allot-htcondor",
        description="Run a command whose Python processes import htcondor and classad from Allotment.",
        epilog="Example: allot-htcondor snakemake --executor htcondor --jobs 10",
    )
    parser.add_argument("--path", action="store_true", help="print the directory to put first in PYTHONPATH")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="program and its arguments")
    args = parser.parse_args()
    command = args.command[1:] if args.command[:1] == ["--"] else args.command
    if args.path == bool(command):
        parser.error("give either a command or --path")
    if args.path:
        print(MODULES)
        return
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(MODULES), os.environ.get("PYTHONPATH")]))
    try:
        os.execvp(command[0], command)
    except OSError as error:
        sys.exit(f"allot-htcondor: cannot run {command[0]}: {error.strerror}")
