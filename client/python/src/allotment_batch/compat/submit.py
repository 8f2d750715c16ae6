"""`Submit`: a submit description as a mapping."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeVar

from .. import submit_file
from . import dag, expansion, statements
from .errors import translated, unsupported
from .names import Names

S = TypeVar("S", bound="Submit")


class Submit(Names[str]):
    """The commands of a submit file, and the arguments of its `queue` statement."""

    def __init__(self, input: str | Mapping[str, Any] | None = None, **kwargs: Any) -> None:
        super().__init__()
        self._queue: statements.QueueArguments = (
            input._queue if isinstance(input, Submit) else statements.QueueArguments()
        )
        with translated():
            if isinstance(input, str):
                assignments, self._queue = statements.parse(input)
                for name, value in assignments:
                    self._assign(name, value)
            elif input is not None:
                self.update(input)
            self.update(kwargs)

    def _assign(self, name: str, value: str) -> None:
        """Set a command as a line of a file does, where `a = $(a) more` extends the earlier value."""
        itself = re.compile(rf"(?<!\$)\$\({re.escape(self._fold(name))}(?::([^()]*))?\)", re.IGNORECASE)
        self[name] = itself.sub(lambda match: self.get(name, match[1] or ""), value)

    @classmethod
    def from_dag(cls: type[S], filename: str | os.PathLike[str], options: Mapping[str, Any] | None = None) -> S:
        """Return the description of a job that runs a DAG. The options are those of `condor_submit_dag`."""
        with translated():
            return cls(dag.submit_text(os.fspath(filename), options or {}))

    def _fold(self, name: str) -> str:
        return re.sub(r"^\+", "my.", name.lower())

    def __setitem__(self, name: str, value: Any) -> None:
        with translated():
            super().__setitem__(submit_file.command_name(name), submit_file.text_of(name, value))

    def __copy__(self: S) -> S:
        return type(self)(self)

    def __str__(self) -> str:
        return submit_file.assignments(self) + f"queue {self._queue.text()}".rstrip() + "\n"

    def __repr__(self) -> str:
        return repr(dict(self))

    def expand(self, attr: str) -> str:
        """Return a command's value with its macros expanded, as for job 1.0."""
        value = self[attr]
        with translated():
            return expansion.expand(value, self)[0] if "$" in value else value

    def getQArgs(self) -> str:
        """Return what follows `queue` on its line."""
        return self._queue.line

    def setQArgs(self, args: str) -> None:
        """Replace what follows `queue`."""
        with translated():
            self._queue = _queue_arguments(args)

    def itemdata(self, qargs: str | None = None) -> Iterator[Any]:
        """Return the items of the queue arguments, each as a dictionary."""
        with translated():
            queue = _queue_arguments(qargs) if qargs else self._queue
            names = queue.variables()
            item = submit_file.SEPARATOR.join(f"$({name})" for name in names)
            rows = expansion.expand(item, self, queue.text(count=1)) if names else []
        return iter([dict(zip(names, row.split(submit_file.SEPARATOR))) for row in rows])

    def issue_credentials(self) -> None:
        """Check that the job needs no OAuth tokens, which Allotment cannot issue."""
        if self.get("use_oauth_services"):
            unsupported("use_oauth_services")

    def _text(self, count: int, itemdata: Iterable[Any] | None) -> str:
        """Return the file to submit. Without `itemdata` the queue arguments apply, and without `count` their count."""
        if itemdata is None:
            return f"{submit_file.assignments(self)}queue {self._queue.text(count)}\n"
        if isinstance(itemdata, (str, Mapping)):
            raise TypeError(f"itemdata must yield strings or dictionaries, but is one {type(itemdata).__name__}")
        return submit_file.assignments(self) + submit_file.queue_statement(count or 1, _items(itemdata), literal=False)


def _queue_arguments(text: str) -> statements.QueueArguments:
    return statements.parse("queue " + re.sub(r"(?i)^\s*queue\b", "", text))[1]


def _items(itemdata: Iterable[Any]) -> Iterator[dict[str, str]]:
    for item in itemdata:
        if not isinstance(item, (str, Mapping)):
            raise TypeError(f"itemdata must yield strings or dictionaries, not {type(item).__name__}")
        named = {"Item": item} if isinstance(item, str) else item
        yield {name: submit_file.text_of(name, value).strip() for name, value in named.items()}
