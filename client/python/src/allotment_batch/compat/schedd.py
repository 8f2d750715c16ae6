"""`Schedd` and `SubmitResult`, as in `htcondor2`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from .. import selection
from ..queue import Cluster, Queue
from ..values import Expression
from . import actions
from .classads import ClassAd
from .collector import queue_at
from .enums import JobAction, QueryOpts
from .errors import HTCondorIOError, translated, unsupported
from .submit import Submit

_OWN_ITEMS: Any = object()


class SubmitResult:
    """The jobs of one submission."""

    def __init__(self, queue: Queue, cluster: Cluster, is_spooled: bool) -> None:
        self._queue, self._cluster, self._is_spooled = queue, cluster, is_spooled

    def cluster(self) -> int:
        """Return the cluster ID."""
        return self._cluster.id

    def first_proc(self) -> int:
        """Return the number of the first job."""
        return 0

    def num_procs(self) -> int:
        """Return the number of jobs."""
        return self._cluster.n_jobs

    def clusterad(self) -> ClassAd:
        """Return the current attributes of the first job, without `ProcId`."""
        first = f"{self.cluster()}.0"
        with translated():
            ads = self._queue.jobs(first) or self._queue.history(first, limit=1)
        if not ads:
            raise HTCondorIOError(f"job {first} is neither in the queue nor in the history")
        return ClassAd({name: value for name, value in ads[0].items() if name != "ProcId"})

    def __repr__(self) -> str:
        return f"SubmitResult(cluster={self.cluster()}, first_proc=0, num_procs={self.num_procs()})"


class Schedd:
    """The batch queue: the default one, or that of an ad from a `Collector`."""

    def __init__(self, location: Mapping[str, Any] | None = None) -> None:
        self._queue = Queue() if location is None else queue_at(location)

    def submit(
        self, description: Submit, count: int = 0, spool: bool = False, itemdata: Iterable[Any] | None = _OWN_ITEMS
    ) -> SubmitResult:
        """Submit jobs. `count` and `itemdata` override the description's queue arguments."""
        with translated():
            if not isinstance(description, Submit):
                unsupported(f"submitting a {type(description).__name__} instead of a Submit")
            if itemdata is None:
                description = Submit(dict(description))
            text = description._text(count, None if itemdata is _OWN_ITEMS else itemdata)
            return SubmitResult(self._queue, self._queue.submit_text(text, spool=spool)[0], spool)

    def query(
        self,
        constraint: str | Expression | bool | None = None,
        projection: Iterable[str] = (),
        callback: Callable[[ClassAd], Any] | None = None,
        limit: int = -1,
        opts: QueryOpts = QueryOpts.Default,
    ) -> list[Any]:
        """Return the ads of queued jobs, or the results of `callback` for them that are not `None`."""
        if opts != QueryOpts.Default:
            unsupported(f"the query option {opts!r}")
        with translated():
            ads = self._queue.jobs(_constraint(constraint), projection, None if limit < 0 else limit)
        results = [ClassAd(ad) if callback is None else callback(ClassAd(ad)) for ad in ads]
        return [result for result in results if result is not None]

    def history(
        self,
        constraint: str | Expression | bool | None = None,
        projection: Iterable[str] = (),
        match: int = -1,
        since: int | str | Expression | None = None,
    ) -> list[ClassAd]:
        """Return the ads of finished jobs, latest first, stopping before the first that `since` selects."""
        with translated():
            ads = self._queue.history(_constraint(constraint), projection, None if match < 0 else match, since)
        return [ClassAd(ad) for ad in ads]

    def act(self, action: JobAction, job_spec: selection.Jobs, reason: str | None = None) -> ClassAd:
        """Hold, release, remove or vacate jobs. Returns an ad with `TotalSuccess` and other counts."""
        with translated():
            if reason is not None and not isinstance(reason, str):
                unsupported(f"a reason that is not a string ({reason!r})")
            return ClassAd(actions.act(self._queue, JobAction(action), job_spec, reason))

    def edit(self, job_spec: selection.Jobs, attr: str, value: Any, flags: int = 0) -> int:
        """Set an attribute of jobs and return their number. A string is an expression, so text needs `quote`."""
        if flags:
            unsupported(f"the transaction flag {flags!r}")
        with translated():
            ids = selection.ids(job_spec)
            jobs = job_spec if ids is None else ids
            n_jobs = len(self._queue.jobs(jobs, ["ProcId"]))
            n_applied = self._queue.edit(jobs, attr, Expression(value) if isinstance(value, str) else value)
        if n_applied < (1 if ids is None else len(ids)):
            raise HTCondorIOError(f"cannot set {attr} for all of {jobs}: there is no such unfinished job")
        return n_jobs

    def spool(self, result: SubmitResult) -> None:
        """Check that the input files are spooled. `submit(spool=True)` has already sent them."""
        if not isinstance(result, SubmitResult) or not result._is_spooled:
            unsupported("Schedd.spool for anything but the result of submit(spool=True)")

    def retrieve(self, job_spec: selection.Jobs) -> None:
        """Fetch the output of completed, spooled jobs."""
        with translated():
            self._queue.retrieve(job_spec)

    def reschedule(self) -> None:
        """Return at once: the queue matches jobs after every change, so there is no cycle to start."""


def _constraint(constraint: str | Expression | bool | None) -> Expression:
    return Expression("true" if constraint is None or constraint == "" else str(constraint))
