"""The differences of the older `htcondor` API from `htcondor2`."""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any

from . import schedd, submit
from .classads import ClassAd
from .enums import JobAction
from .errors import HTCondorValueError, unsupported


class Transaction:
    """Submits at once, because callers need the cluster ID. An exception in its `with` block removes the jobs."""

    def __init__(self, target: Schedd) -> None:
        self._schedd = target
        self._clusters: list[int] | None = []

    def _submit(self, description: Submit, count: int, **options: Any) -> schedd.SubmitResult:
        if self._clusters is None:
            raise HTCondorValueError("the transaction has ended: queue jobs inside its `with` block")
        result = schedd.Schedd.submit(self._schedd, description, count, **options)
        self._clusters.append(result.cluster())
        return result

    def __enter__(self) -> Transaction:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: TracebackType | None) -> None:
        clusters, self._clusters = self._clusters, None
        if error is not None and clusters:
            self._schedd.act(JobAction.Remove, clusters, "the transaction was aborted")


class Submit(submit.Submit):
    """A submit description that can queue itself in a transaction."""

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(name, "undefined" if value is None else value)

    def __str__(self) -> str:
        return super().__str__().removesuffix("\n") if self.getQArgs() else super().__str__().removesuffix("queue\n")

    def itemdata(self, qargs: str | None = None) -> Iterator[Any]:
        """Return the items of the queue arguments: strings if they have no names, or else dictionaries."""
        return iter([item["Item"] if list(item) == ["Item"] else item for item in super().itemdata(qargs)])

    def queue(self, txn: Transaction, count: int = 0, ad_results: None = None) -> int:
        """Submit jobs and return their cluster ID."""
        if ad_results is not None:
            unsupported("ad_results")
        return txn._submit(self, count).cluster()

    def queue_with_itemdata(
        self, txn: Transaction, count: int = 1, itemdata: Iterable[Any] | None = None, spool: bool = False
    ) -> schedd.SubmitResult:
        """Submit `count` jobs for each item."""
        return txn._submit(self, count, spool=spool, itemdata=itemdata)


class Schedd(schedd.Schedd):
    """The batch queue, with transactions and iterators."""

    def __init__(self, location_ad: Mapping[str, Any] | None = None) -> None:
        super().__init__(location_ad)

    def submit(  # type: ignore[override]
        self,
        description: submit.Submit,
        count: int = 1,
        spool: bool = False,
        ad_results: None = None,
        itemdata: Iterable[Any] | None = None,
    ) -> schedd.SubmitResult:
        """Submit `count` jobs, or `count` for each item. As in HTCondor, the queue arguments do not apply."""
        if ad_results is not None:
            unsupported("ad_results")
        if isinstance(description, submit.Submit) and description.getQArgs() not in ("", str(count)) and not itemdata:
            warnings.warn(f"htcondor.Schedd.submit ignores `queue {description.getQArgs()}`: pass count and itemdata")
        return super().submit(description, count, spool, itemdata)

    def transaction(self, flags: int = 0, continue_txn: bool = False) -> Transaction:
        """Return a context manager for `Submit.queue`."""
        if flags or continue_txn:
            unsupported("a transaction with flags or continue_txn")
        return Transaction(self)

    def xquery(
        self, constraint: Any = None, projection: Iterable[str] = (), limit: int = -1, *, requirements: Any = None
    ) -> Iterator[ClassAd]:
        """Return the ads of queued jobs as an iterator. `requirements` is an older name of `constraint`."""
        if constraint is not None and requirements is not None:
            raise HTCondorValueError("give either constraint or requirements")
        return iter(self.query(requirements if constraint is None else constraint, projection, limit=limit))

    def history(  # type: ignore[override]
        self, constraint: Any = None, projection: Iterable[str] = (), match: int = -1, since: Any = None
    ) -> Iterator[ClassAd]:
        """Return the ads of finished jobs as an iterator."""
        return iter(super().history(constraint, projection, match, since))
