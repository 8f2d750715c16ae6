"""Compares containers under Allotment with containers under Docker. See docs/testing.md."""

import argparse
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import allotment
import compare
import dockerd
import fixture
import host
import image
from cases import CASES, Case
from observations import Run, observe


def run_all(run: Callable[[Case], Run], parallel: int) -> list[Run]:
    def last_run(case: Case) -> Run:
        host.create_volumes(case.name)
        return [run(case) for _ in range(case.runs)][-1]

    with ThreadPoolExecutor(parallel) as pool:
        return list(pool.map(last_run, CASES))


def record() -> int:
    with image.served(), dockerd.started():
        version = dockerd.version()
        runs = run_all(dockerd.run, parallel=4)
    fixture.write(version, {case.name: observe(case, run) for case, run in zip(CASES, runs)})
    print_failed_starts(runs)
    print(f"recorded {len(CASES)} cases under Docker {version}")
    return 0


def check(allot: Path) -> int:
    expected = fixture.read()
    with image.served(), allotment.started(allot):
        runs = run_all(allotment.run, parallel=16)
    answers = {case.name: observe(case, run) for case, run in zip(CASES, runs)}
    problems = compare.problems(expected, answers)
    if problems:
        print(*problems, sep="\n")
        print_failed_starts(runs)
    print(f"compared {len(CASES)} cases with Docker: {len(problems)} problems")
    return 1 if problems else 0


def print_failed_starts(runs: list[Run]) -> None:
    for case, run in zip(CASES, runs):
        if not run.outcome.startswith("exit"):
            print(f"note: {case.name} was {run.outcome}: {run.detail}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("record", help="run the cases under dockerd and store its answers")
    checking = commands.add_parser("check", help="compare Allotment with the stored answers")
    checking.add_argument("allot", type=Path, help="the path of the allot binary")
    arguments = parser.parse_args()
    host.isolate()
    return record() if arguments.command == "record" else check(arguments.allot.resolve())


if __name__ == "__main__":
    sys.exit(main())
