"""Chooses the slow groups of `groups.toml` that a run of `test.sh` includes.

    groups.py TIER LAST_PASSED DIRECTORY < the JSON of `cargo nextest list`

It writes three files to DIRECTORY: `deferred` has a line for each group that is left out,
`deferred-tests` their nextest filter, and `record` what LAST_PASSED becomes if the run passes.
docs/testing.md states the rules.
"""

import json
import os
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

# Every group runs once in this many turns.
N_TURNS = 4
# Git does not record which commits landed together, so commits within this time count as one
# landing on a machine that has not seen the previous one.
LANDING_SECONDS = 3 * 60 * 60


class GroupError(Exception):
    """A setting or a row of `groups.toml` is wrong."""


@dataclass(frozen=True)
class Group:
    name: str
    turn: int
    inputs: list[str]
    # Each is a nextest binary id and the start of its tests' names.
    tests: list[tuple[str, str]]


@dataclass(frozen=True)
class Landing:
    head: str
    turn: int
    # The files that differ from the previous landing. None if they are unknown.
    changed: list[str] | None


def read_groups(path: Path) -> list[Group]:
    groups = []
    for name, row in tomllib.loads(path.read_text()).items():
        tests = [text.partition(" ")[::2] for text in row.get("tests", [])]
        if row["turn"] not in range(N_TURNS):
            raise GroupError(f"{name!r} has turn {row['turn']}; use 0 to {N_TURNS - 1}")
        groups.append(Group(name, row["turn"], row["inputs"], tests))
    return groups


def git(*arguments: str) -> str | None:
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    return done.stdout if done.returncode == 0 else None


def turn_of_history(times: list[int]) -> int:
    """Counts the landings among commits, oldest first. One landing never adds more than one."""
    turn, start = 0, times[0]
    for time in times:
        if time - start > LANDING_SECONDS:
            turn, start = turn + 1, time
    return turn


def changed_since(base: str) -> list[str] | None:
    tracked = git("diff", "--name-only", "--no-renames", "-z", base, "--")
    untracked = git("ls-files", "--others", "--exclude-standard", "-z")
    if tracked is None or untracked is None:
        return None
    return [name for name in (tracked + untracked).split("\0") if name]


def find_landing(last_passed: Path) -> Landing:
    """The checked-out landing, from its history and this machine's last run that passed."""
    log = (git("log", "--first-parent", "--format=%H %ct") or "").splitlines()
    commits = [(commit, int(time)) for commit, time in map(str.split, log)]
    if not commits:
        return Landing("", 0, None)
    head, now = commits[0]
    turn = turn_of_history([time for _, time in reversed(commits)])
    base = next((commit for commit, time in commits if now - time > LANDING_SECONDS), None)

    record = last_passed.read_text() if last_passed.exists() else ""
    passed, _, passed_turn = record.partition(" ")
    if passed in dict(commits) and passed_turn.strip().isdecimal():
        turn = max(turn, int(passed_turn) + (passed != head))
        base = passed

    if given := os.environ.get("ALLOT_TEST_TURN"):
        if not given.isdecimal():
            raise GroupError(f"ALLOT_TEST_TURN is {given!r}; set it to the number of the run")
        turn = int(given)
    if given := os.environ.get("ALLOT_TEST_BASE"):
        if git("rev-parse", "--verify", "--end-of-options", f"{given}^{{commit}}") is None:
            raise GroupError(f"ALLOT_TEST_BASE is {given!r}; set it to a commit of this clone")
        base = given
    return Landing(head, turn, changed_since(base) if base else None)


def reason_to_run(group: Group, landing: Landing) -> str | None:
    if landing.changed is None:
        return "there is no earlier landing to compare with"
    for name in landing.changed:
        if name.startswith(tuple(group.inputs)):
            return f"{name} changed"
    return "it is its turn" if landing.turn % N_TURNS == group.turn else None


def count_tests(group: Group, names: dict[str, list[str]]) -> int:
    total = 0
    for binary, prefix in group.tests:
        n_found = sum(name.startswith(prefix) for name in names.get(binary, []))
        if n_found == 0:
            raise GroupError(f"{group.name!r} names no test with '{binary} {prefix}'; update groups.toml")
        total += n_found
    return total


def main(tier: str, last_passed: Path, directory: Path) -> None:
    suites = json.load(sys.stdin)["rust-suites"]
    names = {binary: list(suite["testcases"]) for binary, suite in suites.items()}
    landing = find_landing(last_passed)
    deferred, filters = [], ["none()"]
    print(f"turn {landing.turn % N_TURNS} of 0 to {N_TURNS - 1}")
    for group in read_groups(Path(__file__).with_suffix(".toml")):
        n_tests = count_tests(group, names)
        if reason := reason_to_run(group, landing) if tier == "ci" else f"--{tier} runs all":
            print(f"run      {group.name}: {reason}")
            continue
        size = f"{n_tests} test(s), " if n_tests else ""
        wait = (group.turn - landing.turn) % N_TURNS
        deferred.append(f"{group.name}: {size}unchanged inputs, due in {wait} landing(s)\n")
        filters += [f"(binary_id(={binary}) & test(/^{prefix}/))" for binary, prefix in group.tests]
        print(f"deferred {deferred[-1]}", end="")
    (directory / "deferred").write_text("".join(deferred))
    (directory / "deferred-tests").write_text(" | ".join(filters))
    # Uncommitted changes could hide a failure of the commit itself.
    if landing.head and changed_since(landing.head) == []:
        (directory / "record").write_text(f"{landing.head} {landing.turn}\n")


if __name__ == "__main__":
    try:
        main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
    except GroupError as error:
        sys.exit(f"groups.py: {error}")
