"""The batch queue: submit, query, change and wait for jobs."""

from __future__ import annotations

import enum
import os
import re
import time
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Literal

from . import program, selection, submit_file, values
from .selection import Jobs
from .values import Ad, Expression


@dataclass(frozen=True)
class Cluster:
    """The jobs of one submission, numbered from 0."""

    id: int
    n_jobs: int


class Action(enum.Enum):
    """A change to the state of jobs."""

    HOLD = "condor_hold"
    RELEASE = "condor_release"
    REMOVE = "condor_rm"
    VACATE = "condor_vacate_job"


@dataclass(frozen=True)
class Queue:
    """A batch queue. By default it is the one that `allot job` finds.

    Methods raise `ValueError` or `TypeError` for bad arguments, and `CommandError` if `allot` fails.
    """

    address: str | None = None
    """The queue's address."""
    master: str | None = None
    """The address of a master that knows the queue."""

    def submit(
        self,
        commands: Mapping[str, object],
        count: int = 1,
        items: Iterable[Mapping[str, object]] | None = None,
        *,
        spool: bool = False,
    ) -> Cluster:
        """Submit `count` jobs, or `count` for each item. An item's values are macros, and their text is literal."""
        text = submit_file.assignments(commands) + submit_file.queue_statement(count, items)
        return self.submit_text(text, spool=spool)[0]

    def submit_text(self, text: str, *, spool: bool = False) -> list[Cluster]:
        """Submit the text of a submit file. The warnings of `condor_submit` become Python warnings."""
        output = self._run("condor_submit", "-terse", *(["-spool"] if spool else []), "-", stdin=text)
        ranges = re.findall(r"(?m)^(\d+)\.0 - \d+\.(\d+)$", output.checked())
        for line in filter(None, output.stderr.splitlines()):
            warnings.warn(line.removeprefix("WARNING: "), stacklevel=2)
        return [Cluster(int(cluster), int(last) + 1) for cluster, last in ranges]

    def jobs(self, jobs: Jobs = "true", attributes: Iterable[str] = (), limit: int | None = None) -> list[Ad]:
        """Return queued jobs of all users, with the given attributes or else with all."""
        return self._ads(["condor_q", "-allusers"], selection.arguments(jobs), attributes, limit)

    def history(
        self,
        jobs: Jobs = "true",
        attributes: Iterable[str] = (),
        limit: int | None = None,
        since: int | str | Expression | None = None,
    ) -> list[Ad]:
        """Return finished jobs, latest first, stopping before the first that `since` selects."""
        command = ["condor_history"]
        if since is not None:
            for last in self.history(since, ["ClusterId", "ProcId"], limit=1):
                command += ["-since", f"{last['ClusterId']}.{last['ProcId']}"]
        return self._ads(command, selection.arguments(jobs), attributes, limit)

    def status(
        self,
        kind: Literal["startd", "schedd", "submitters"] = "startd",
        constraint: str | Expression = "true",
        attributes: Iterable[str] = (),
    ) -> list[Ad]:
        """Return ads that describe the agents, the queue or its users, as `condor_status` does."""
        return self._ads(["condor_status", f"-{kind}"], [["-constraint", str(constraint)]], attributes, None)

    def act(self, action: Action, jobs: Jobs, reason: str | None = None) -> int:
        """Apply an action. Returns the number of IDs that it applied to; a constraint counts as one."""
        options = [] if reason is None else ["-reason", reason]
        n_applied = 0
        for chosen in selection.arguments(jobs):
            output = self._change(action.value, *options, *chosen)
            n_applied += output.code == 0 if chosen[0] == "-constraint" else len(output.stdout.splitlines())
        return n_applied

    def edit(self, jobs: Jobs, attribute: str, value: object) -> int:
        """Set an attribute to a Python value or an `Expression`. Returns a number as `act` does."""
        setting = f"{values.attribute_name(attribute)}={values.write(value)}"
        return sum(self._change("condor_qedit", *one, setting).code == 0 for one in selection.arguments(jobs, 1))

    def wait(self, cluster: int, timeout: float | None = None) -> None:
        """Wait until every job of a cluster is completed or removed. Raises `TimeoutError` after `timeout` seconds."""
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        unfinished = [[f"{cluster:d}", "-constraint", "JobStatus != 3 && JobStatus != 4"]]
        pause = 0.05
        while self._ads(["condor_q"], unfinished, ["JobStatus"], 1):
            left = deadline - time.monotonic()
            if left <= 0:
                raise TimeoutError(f"cluster {cluster} has unfinished jobs after {timeout} s")
            time.sleep(min(pause, left))
            pause = min(pause * 1.5, 2)
        if not self.history(cluster, ["JobStatus"], limit=1):
            raise ValueError(f"cluster {cluster} is neither in the queue nor in the history")

    def retrieve(self, jobs: Jobs) -> None:
        """Fetch the output of completed jobs that were submitted with `spool`."""
        for chosen in selection.arguments(jobs):
            self._run("condor_transfer_data", *chosen).checked()

    def _ads(
        self, command: list[str], parts: list[list[str]], attributes: Iterable[str], limit: int | None
    ) -> list[Ad]:
        if isinstance(attributes, str):
            raise TypeError(f"give a list of attribute names, not the string {attributes!r}")
        if limit is not None and limit < 0:
            raise ValueError(f"limit must not be negative: {limit}")
        names = ",".join(map(values.attribute_name, attributes))
        options = ["-json", *(["-attributes", names] if names else [])]
        ads: list[Ad] = []
        for chosen in parts:
            if len(ads) == limit:
                break
            most = [] if limit is None else ["-limit", str(limit - len(ads))]
            ads += values.read_json(self._run(*command, *options, *most, *chosen).checked())
        return ads

    def _change(self, *command: str) -> program.Output:
        output = self._run(*command)
        # Exit code 1 without `ERROR` only says that some selection had no job to change.
        if output.code != 1 or re.search("(?m)^ERROR", output.stderr):
            output.checked()
        return output

    def _run(self, *command: str, stdin: str = "") -> program.Output:
        # Variables rather than options, because a DAG's job inherits them and submits its nodes to the same queue.
        env = dict(os.environ)
        if self.master is not None:
            env.pop("ALLOT_BATCH", None)
            env["ALLOT_MASTER"] = self.master
        if self.address is not None:
            env["ALLOT_BATCH"] = self.address
        return program.run(*command, stdin=stdin, env=env)
