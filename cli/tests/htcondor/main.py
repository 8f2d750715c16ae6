"""Compares batch jobs under Allotment with batch jobs under HTCondor. See docs/testing.md."""

import argparse
import re
import sys
from pathlib import Path

import allotment
import bench
import case
import fixture
import host
import macros
import package
import pool
import runner
from case import Case
from compare import Comparison, Difference

_CORES = 96
"""More than the concurrent cases request, so that no case waits for another."""


def record(pattern: str) -> int:
    cases = _selected(pattern)
    with pool.started(_CORES) as variables:
        version = pool.version(variables)
        results = runner.run_all(cases, variables, parallel=24, timeout=120)
    answers = {name: result.observations for name, result in results.items()}
    fixture.write(version, _selected(""), answers)
    unfinished = [name for name, answer in answers.items() if "$ stopped" in answer]
    for name in unfinished:
        print(f"{name} stopped early: {answers[name]['$ stopped']}\n{results[name].messages}")
    print(f"recorded {len(cases)} cases under HTCondor {version}")
    return 1 if unfinished else 0


def check(allot: Path, pattern: str, timeout: int) -> int:
    cases = _selected(pattern)
    expected = fixture.read(cases)
    # Read first: the cluster hides /var/tmp, where the checkout may be.
    comparison = Comparison()
    with allotment.started(allot, _CORES) as variables:
        results = runner.run_all(cases, variables, parallel=24, timeout=timeout)
    failed = 0
    for each in cases:
        result = results[each.name]
        if differences := comparison.unlisted(each.name, expected[each.name], result.observations):
            failed += 1
            _report(each, differences, result.messages)
    obsolete = [] if pattern else comparison.obsolete()
    slowest = max(results, key=lambda name: results[name].seconds)
    print(*obsolete, f"slowest case: {slowest}, {results[slowest].seconds:.0f} s", sep="\n")
    print(f"compared {len(cases)} cases with HTCondor (-) and Allotment (+): {failed} differ")
    return 1 if failed or obsolete else 0


def _selected(pattern: str) -> list[Case]:
    cases = [c for c in [*case.read_all(), *macros.generate()] if re.search(pattern, c.name)]
    if not cases:
        sys.exit(f"no case matches {pattern}")
    return cases


def _report(failed: Case, differences: list[Difference], messages: str) -> None:
    stopped = [difference for difference in differences if difference.key == "$ stopped"]
    lines = [line for difference in stopped or differences for line in difference.describe()]
    if failed.topic == macros.TOPIC:
        lines += [f"submit file: {line}" for line in failed.files["j.sub"].splitlines()]
    lines += [f"stderr: {line}" for line in messages.splitlines()[:6] if line.strip()]
    print(f"=== {failed.name}", *lines, sep="\n    ")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    recording = commands.add_parser(
        "record", help="run the cases on HTCondor and store its answers"
    )
    checking = commands.add_parser("check", help="compare Allotment with the stored answers")
    measuring = commands.add_parser("bench", help="run short jobs on both and print their rates")
    for command in (checking, measuring):
        command.add_argument("allot", type=Path, help="the path of the allot binary")
    for command in (recording, checking):
        command.add_argument(
            "pattern", nargs="?", default="", help="a regular expression that selects cases by name"
        )
    checking.add_argument(
        "--timeout", type=int, default=60, help="seconds that a case waits for a state (default 60)"
    )
    measuring.add_argument("--jobs", type=int, default=2000, help="jobs per system (default 2000)")
    measuring.add_argument("--slots", type=int, default=8, help="jobs at a time (default 8)")
    arguments = parser.parse_args()
    if arguments.command != "check" and not host.is_isolated():
        package.unpack(pool.MOUNT_POINT)
    host.isolate()
    if arguments.command == "record":
        return record(arguments.pattern)
    if arguments.command == "check":
        return check(arguments.allot.resolve(), arguments.pattern, arguments.timeout)
    bench.compare(arguments.allot.resolve(), arguments.jobs, arguments.slots)
    return 0


if __name__ == "__main__":
    sys.exit(main())
