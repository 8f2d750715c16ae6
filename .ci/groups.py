"""Chooses the slow groups of `groups.toml` that fit into a run of `test.sh`, and records their times.

    groups.py choose TIER TARGET WORK SECONDS < the JSON of `cargo nextest list`
    groups.py measure TARGET WORK SECONDS THREADS

`choose` gets the seconds that the run has taken so far. It writes three files to WORK: `deferred` has
a line for each group that is left out, `deferred-tests` their nextest filter, and `record` what
TARGET/last-passed becomes if the run passes. TARGET/unfinished-groups lists the chosen groups until then.

`measure` gets the seconds since then, and divides them between the groups and the fixed part.
It keeps the results in TARGET/group-minutes. docs/testing.md states the rules.
"""

import json
import os
import statistics
import subprocess
import sys
import tomllib
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

BUDGET_MINUTES = 40
# Everything after the build that no group contains.
FIXED = "the fixed part"
# The median of three ignores one run with a cold cache or a test that hangs.
N_SAMPLES = 3
# Git does not record which commits landed together, so commits within this time count as one
# landing on a machine that has not seen the previous one.
LANDING_SECONDS = 3 * 60 * 60


class GroupError(Exception):
    """A setting or a row of `groups.toml` is wrong."""


@dataclass(frozen=True)
class Group:
    name: str
    estimated_minutes: float
    inputs: list[str]
    # Each is a nextest binary id and the start of its tests' names.
    tests: list[tuple[str, str]] = field(default_factory=list)
    threads: int = 1
    in_background: bool = False


@dataclass(frozen=True)
class Wait:
    # The runs since the group last passed, including this one.
    n_runs: int
    # Describes a change of its inputs since then, or is empty.
    change: str


def read_table(path: Path) -> tuple[list[Group], dict[str, float]]:
    """Returns the groups, and the estimates for them and for the fixed part."""
    rows = tomllib.loads(path.read_text())
    estimates = {FIXED: rows.pop("estimated_fixed_minutes")}
    groups = []
    for name, row in rows.items():
        row["tests"] = [text.partition(" ")[::2] for text in row.get("tests", [])]
        groups.append(Group(name, **row))
        estimates[name] = groups[-1].estimated_minutes
    return groups, estimates


def read_json(path: Path) -> Any:
    """A file that is missing, cut short or in an earlier format counts as empty."""
    try:
        return json.loads(path.read_text())
    except (FileNotFoundError, ValueError):
        return {}


def number_in(variable: str) -> int | None:
    given = os.environ.get(variable)
    if given and not given.isdecimal():
        raise GroupError(f"{variable} is {given!r}; set it to a whole number")
    return int(given) if given else None


# --- How long each group has waited ----------------------------------------------------------
def git(*arguments: str) -> str | None:
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    return done.stdout if done.returncode == 0 else None


def is_commit(name: str) -> bool:
    return git("rev-parse", "--verify", "--end-of-options", f"{name}^{{commit}}") is not None


def count_landings(times: list[int]) -> int:
    """Counts the landings among commits, oldest first."""
    n_landings, start = 0, 0
    for time in times:
        if time - start > LANDING_SECONDS:
            n_landings, start = n_landings + 1, time
    return n_landings


def changed_since(base: str) -> list[str] | None:
    tracked = git("diff", "--name-only", "--no-renames", "-z", base, "--")
    untracked = git("ls-files", "--others", "--exclude-standard", "-z")
    if tracked is None or untracked is None:
        return None
    return [name for name in (tracked + untracked).split("\0") if name]


def find_waits(groups: list[Group], record: dict[str, Any]) -> dict[str, Wait] | None:
    """Continues the record of this machine's last run that passed. Returns None without a history."""
    log = (git("log", "--first-parent", "--format=%H %ct") or "").splitlines()
    commits = [(commit, int(time)) for commit, time in map(str.split, log)]
    if not commits:
        return None
    landing = number_in("ALLOT_TEST_LANDING")
    if landing is None:
        landing = count_landings([time for _, time in reversed(commits)])
    base = next((commit for commit, time in commits if commits[0][1] - time > LANDING_SECONDS), None)
    if is_commit(record.get("commit", "")):
        base = record["commit"]
    if given := os.environ.get("ALLOT_TEST_BASE"):
        if not is_commit(given):
            raise GroupError(f"ALLOT_TEST_BASE is {given!r}; set it to a commit of this clone")
        base = given
    changed = changed_since(base) if base else None

    waits = {}
    for position, group in enumerate(groups):
        # Without a record, assume that each landing ran the next group. Exactly one is then overdue.
        assumed = {"n_runs": (landing - position - 1) % len(groups), "change": ""}
        earlier = Wait(**record.get("waits", {}).get(group.name, assumed))
        inputs = (f"{name} changed" for name in changed or [] if name.startswith(tuple(group.inputs)))
        change = next(inputs, "there is no earlier landing to compare with" if changed is None else "")
        waits[group.name] = Wait(earlier.n_runs + 1, earlier.change or change)
    return waits


# --- The choice ------------------------------------------------------------------------------
def is_overdue(name: str, waits: dict[str, Wait]) -> bool:
    """Even with room for only one group in each run, all of them fit into this many runs."""
    return waits[name].n_runs >= len(waits)


def in_order(waits: dict[str, Wait]) -> list[str]:
    def rank(name: str) -> tuple[int, int]:
        return 0 if is_overdue(name, waits) else 1 if waits[name].change else 2, -waits[name].n_runs

    return sorted(waits, key=rank)


def choose(waits: dict[str, Wait], minutes: dict[str, float], room: float, unfinished: list[str]) -> list[str]:
    """Fills the room in order. Two cases ignore it, so that no group starves and no failure is deferred."""
    order = in_order(waits)
    chosen = [name for name in order if name in unfinished]
    if not chosen and (waits[order[0]].change or is_overdue(order[0], waits)):
        chosen = order[:1]
    for name in order:
        if name not in chosen and sum(minutes[it] for it in [*chosen, name]) <= room:
            chosen.append(name)
    return chosen


def record_after(waits: dict[str, Wait], chosen: list[str]) -> dict[str, Any]:
    return {name: asdict(Wait(0, "") if name in chosen else wait) for name, wait in waits.items()}


def samples_in(target: Path, estimates: dict[str, float]) -> dict[str, list[float]]:
    recorded = read_json(target / "group-minutes")
    return {name: recorded.get(name, [estimate]) for name, estimate in estimates.items()}


def count_tests(group: Group, names: dict[str, list[str]]) -> int:
    total = 0
    for binary, prefix in group.tests:
        n_found = sum(name.startswith(prefix) for name in names.get(binary, []))
        if n_found == 0:
            raise GroupError(f"{group.name!r} names no test with '{binary} {prefix}'; update groups.toml")
        total += n_found
    return total


def plan(table: Path, tests: dict[str, list[str]], tier: str, target: Path, work: Path, seconds: int) -> None:
    groups, estimates = read_table(table)
    minutes = {name: statistics.median(samples) for name, samples in samples_in(target, estimates).items()}
    known = find_waits(groups, read_json(target / "last-passed"))
    waits = known or {group.name: Wait(1, "there is no history to compare with") for group in groups}
    chosen = list(waits)
    if tier == "ci" and known:
        budget = number_in("ALLOT_TEST_MINUTES")
        budget = BUDGET_MINUTES if budget is None else budget
        room = budget - seconds / 60 - minutes[FIXED]
        print(f"of {budget} minutes, {seconds / 60:.1f} are spent, and the fixed part takes {minutes[FIXED]:.1f}")
        chosen = choose(waits, minutes, room, read_json(target / "unfinished-groups") or [])
        (target / "unfinished-groups").write_text(json.dumps(chosen))

    deferred, filters = [], ["none()"]
    by_name = {group.name: group for group in groups}
    for name in in_order(waits):
        n_tests, wait = count_tests(by_name[name], tests), waits[name]
        size = f"{n_tests} test(s), " if n_tests else ""
        line = f"{name}: {size}{minutes[name]:.1f} min, {wait.change or 'unchanged inputs'}, waited {wait.n_runs} run(s)"
        print(f"{'run' if name in chosen else 'deferred':8} {line}")
        if name not in chosen:
            deferred.append(f"{line}\n")
            filters += [f"(binary_id(={binary}) & test(/^{prefix}/))" for binary, prefix in by_name[name].tests]
    (work / "deferred").write_text("".join(deferred))
    (work / "deferred-tests").write_text(" | ".join(filters))
    # Uncommitted changes could hide a failure of the commit itself.
    if known and changed_since("HEAD") == []:
        record = {"commit": (git("rev-parse", "HEAD") or "").strip(), "waits": record_after(waits, chosen)}
        (work / "record").write_text(json.dumps(record, indent=1))


# --- The times -------------------------------------------------------------------------------
def rows_of(path: Path) -> list[list[str]]:
    return [line.split("\t") for line in path.read_text().splitlines()] if path.exists() else []


def added_seconds(group: Group, work: Path, n_threads: int) -> float:
    """Returns how much longer the group made the run, or 0 if it did not run."""
    if group.tests:
        prefixes = tuple(prefix for _, prefix in group.tests)
        total = sum(float(seconds) for seconds, _, _, name in rows_of(work / "times") if name.startswith(prefixes))
        return total * min(group.threads / n_threads, 1)
    for seconds, user, system, name in rows_of(work / "step-times"):
        if name == group.name:
            # A step in the background mostly waits for the CPU, so only its own work counts.
            return (int(user) + int(system)) / (n_threads - 1) if group.in_background else int(seconds)
    return 0


def measure(table: Path, target: Path, work: Path, seconds: int, n_threads: int) -> None:
    groups, estimates = read_table(table)
    deferred = {line.partition(":")[0] for line, in rows_of(work / "deferred")}
    measured = {group.name: added_seconds(group, work, n_threads) for group in groups if group.name not in deferred}
    measured[FIXED] = max(seconds - sum(measured.values()), 0)
    samples = samples_in(target, estimates)
    for name, taken in measured.items():
        print(f"{taken / 60:5.1f} min  {name}")
        samples[name] = [*samples[name], round(taken / 60, 1)][-N_SAMPLES:]
    (target / "group-minutes").write_text(json.dumps(samples, indent=1))


def main() -> None:
    table = Path(__file__).with_suffix(".toml")
    match sys.argv[1:]:
        case ["choose", tier, target, work, seconds]:
            suites = json.load(sys.stdin)["rust-suites"]
            tests = {binary: list(suite["testcases"]) for binary, suite in suites.items()}
            plan(table, tests, tier, Path(target), Path(work), int(seconds))
        case ["measure", target, work, seconds, threads]:
            measure(table, Path(target), Path(work), int(seconds), int(threads))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    try:
        main()
    except GroupError as error:
        sys.exit(f"groups.py: {error}")
