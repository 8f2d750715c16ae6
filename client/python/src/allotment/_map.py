"""A map that reads its inputs only a bounded distance ahead of its results.

The standard executors submit every item at once, so programs expect all of them to run even if nobody reads a
result. The rest of a map is therefore submitted at the shutdown, or when its iterator is dropped unread.
"""

from __future__ import annotations

import itertools
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from typing import Any

from ._encoding import EncodedCall

CALLS_AHEAD = 10_000
BYTES_AHEAD = 256 << 20

Submission = tuple[Future[Any], EncodedCall | None]


def chunks(items: Iterator[Any], size: int) -> Iterator[tuple[list[Any]]]:
    while chunk := list(itertools.islice(items, size)):
        yield (chunk,)


def run_chunk(function: Callable[..., Any], chunk: list[Any]) -> list[Any]:
    return [function(*args) for args in chunk]


class LazyMap:
    def __init__(self, submissions: Iterator[Submission], calls_max: int | None, n_workers: Callable[[], int]):
        self._submissions: Iterator[Submission] | None = submissions
        self._calls_max = calls_max
        self._n_workers = n_workers
        self._lock = threading.RLock()
        self._ahead: deque[tuple[Future[Any], int]] = deque()
        self._ahead_len = 0
        self._last_objects: set[bytes] = set()
        self._fill()

    def results(self, deadline: float | None, is_chunked: bool) -> Iterator[Any]:
        def read() -> Iterator[Any]:
            on_dropped.detach()
            try:
                while self._ahead:
                    # No variable holds a result, so that it is freed as soon as the reader drops it.
                    if is_chunked:
                        yield from self._next(deadline)
                    else:
                        yield self._next(deadline)
            finally:
                self.finish(cancel=True)

        iterator = read()
        on_dropped = weakref.finalize(iterator, self._run_unread)
        on_dropped.atexit = False  # type: ignore[misc]
        return iterator

    def finish(self, cancel: bool) -> None:
        """Submit or cancel the remaining items. With a `buffersize`, the input may be endless."""
        with self._lock:
            if cancel:
                if self._submissions:
                    self._ahead.append((Future(), 0))
                self._submissions = None
                for future, _ in self._ahead:
                    future.cancel()
            elif not self._calls_max:
                self._refill(everything=True)

    def _is_full(self) -> bool:
        if self._calls_max:
            return len(self._ahead) >= self._calls_max
        is_large = len(self._ahead) >= CALLS_AHEAD or self._ahead_len >= BYTES_AHEAD
        return is_large and len(self._ahead) > 2 * self._n_workers() + 1

    def _fill(self, everything: bool = False) -> None:
        while self._submissions and (everything or not self._is_full()):
            future, encoded = next(self._submissions, (None, None))
            if future is None:
                self._submissions = None
                return
            length = 0
            if encoded:
                new = encoded.objects.keys() - self._last_objects
                length = len(encoded.payload) + sum(len(encoded.objects[digest].data) for digest in new)
                self._last_objects = set(encoded.objects)
            self._ahead.append((future, length))
            self._ahead_len += length

    def _refill(self, everything: bool = False) -> None:
        """An error of the input is raised after the results before it."""
        try:
            self._fill(everything)
        except Exception as error:
            self._submissions = None
            self._ahead.append((Future(), 0))
            self._ahead[-1][0].set_exception(error)

    def _advance(self) -> None:
        with self._lock:
            self._ahead_len -= self._ahead.popleft()[1]
            self._refill()

    def _next(self, deadline: float | None) -> Any:
        first = self._ahead[0][0]
        # Large inputs are read only as the workers for them arrive.
        while self._submissions and not first.done() and (deadline is None or time.monotonic() + 1 < deadline):
            wait([first], 1)
            with self._lock:
                self._refill()
        result = first.result(None if deadline is None else deadline - time.monotonic())
        self._advance()
        return result

    def _run_unread(self) -> None:
        def run() -> None:
            while self._submissions and self._ahead:
                wait([self._ahead[0][0]])
                self._advance()

        if self._submissions and not self._calls_max:
            threading.Thread(target=run, name="allotment-map", daemon=True).start()
