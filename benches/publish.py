"""Runs the benchmarks of published.toml, and writes their tables into the manual and the README.

A table replaces the lines between `<!-- table NAME -->` and `<!-- end -->`. Only a packaged build that
knows its commit is measured, and a page changes only if every row of the table was found.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tomllib
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent


class PublishError(Exception):
    """A benchmark cannot run, or its table cannot be written."""


@dataclass(frozen=True)
class Run:
    """The output of one command, with what it measured."""

    command: str
    commit: str
    cpu: str
    output: str


def commit_of(version: str) -> str:
    """The commit in a line of `allot --version`."""
    found = re.search(r"\(commit (\w{8})\w*, packaged build\)", version)
    if not found:
        raise PublishError(f"`{version.strip()}` is no packaged build with a commit; use packaging/build.sh")
    return found[1]


def cpu() -> str:
    """The number and the model of the usable cores."""
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    name = re.sub(r"\((R|TM)\)| Processor| CPU", "", model[1]) if model else os.uname().machine
    return f"{len(os.sched_getaffinity(0))} cores of {name}"


def measure(command: str, allot: Path, commit: str) -> Run:
    """Runs a command of published.toml."""
    words = command.split()
    words[:1] = [str(allot.with_name(words[0])), "--allot", str(allot)]
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout, flush=True)
    if done.returncode != 0:
        raise PublishError(f"`{command}` exited with {done.returncode}; docs/benchmarks.md lists what it needs")
    # Simulated agents run in the driver's process, and share the cores with the cluster.
    if not re.search(r"^driver: .*packaged build", done.stdout, re.MULTILINE):
        raise PublishError(f"{words[0]} is no packaged build; use `packaging/build.sh --benchmarks`")
    return Run(command, commit, cpu(), done.stdout)


def render(table: dict[str, Any], runs: list[Run]) -> str:
    """A table in Markdown, followed by the origin of its figures."""
    output = re.sub(" +", " ", "".join(run.output for run in runs))
    lines = [f"| {table['header']} |", "|---" * (table["header"].count("|") + 1) + "|"]
    for pattern, template in table["rows"]:
        matches = re.finditer(pattern, output, re.MULTILINE)
        values = [value for match in matches for value in match.groups()]
        if len(values) != len(set(re.findall(r"{\d+}", template))):
            raise PublishError(f"`{pattern}` found {values} for the row `{template}`; correct published.toml")
        lines.append(f"| {template.format(*(re.sub(r'(?<![.0-9])[0-9]{4,}', grouped, it) for it in values))} |")
    lines.append("")
    for commit, model in dict.fromkeys((run.commit, run.cpu) for run in runs):
        commands = ", ".join(f"`{run.command}`" for run in runs if (run.commit, run.cpu) == (commit, model))
        lines.append(f"Commit `{commit}` on {model}" + ("." if "page" in table else f": {commands}"))
    return "\n".join(lines)


def grouped(number: re.Match[str]) -> str:
    """A number with separators of thousands."""
    return f"{int(number[0]):,}"


def with_table(page: str, name: str, text: str) -> str:
    """The page with a new text for one table."""
    found = list(re.finditer(rf"<!-- table {name} -->\n((?:(?!<!--).)*)<!-- end -->", page, re.DOTALL))
    if len(found) != 1:
        raise PublishError(f"the page has {len(found)} places for it; add `<!-- table {name} -->` and `<!-- end -->`")
    return f"{page[: found[0].start(1)]}{text}\n{page[found[0].end(1) :]}"


def run_of(command: str, allot: Path, reuse: bool) -> Run:
    """Runs a command, unless its saved output for the same commit may be reused."""
    commit = commit_of(subprocess.check_output([allot, "--version"], text=True))
    saved = ROOT / "target/benchmarks" / commit / (re.sub(r"\W+", "-", command) + ".json")
    if not (reuse and saved.exists()):
        saved.parent.mkdir(parents=True, exist_ok=True)
        saved.write_text(json.dumps(asdict(measure(command, allot, commit))))
    return Run(**json.loads(saved.read_text()))


def main() -> int:
    """Publishes the selected tables. One that fails does not stop the others."""
    tables = tomllib.loads((ROOT / "benches/published.toml").read_text())
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("allot", type=Path, help="the binary to measure, with allot-bench beside it")
    parser.add_argument("tables", nargs="*", default=list(tables), help=f"some of: {', '.join(tables)}")
    parser.add_argument("--resume", action="store_true", help="reuse this commit's outputs in target/benchmarks")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.tables if name not in tables]:
        parser.error(f"there is no table {unknown[0]}; use some of: {', '.join(tables)}")
    runs: dict[str, Run] = {}
    status = 0
    for name in arguments.tables:
        table = tables[name]
        page = ROOT / table.get("page", "docs/benchmarks.md")
        try:
            for command in table["commands"]:
                if command not in runs:
                    runs[command] = run_of(command, arguments.allot.absolute(), arguments.resume)
            text = render(table, [runs[command] for command in table["commands"]])
            page.write_text(with_table(page.read_text(), name, text))
        except (PublishError, OSError, subprocess.CalledProcessError) as error:
            print(f"cannot publish the table {name}: {error}", file=sys.stderr, flush=True)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
