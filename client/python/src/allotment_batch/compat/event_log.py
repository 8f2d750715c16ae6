"""`JobEventLog`: follows an event log while the queue appends to it."""

from __future__ import annotations

import math
import os
import time
from collections import deque

from .errors import HTCondorIOError, translated, unsupported
from .event import JobEvent

_POLL_SECONDS = 0.1
_EVENTS_PER_READ = 1000


class JobEventLog:
    """An iterator over events. It keeps a position rather than an open file, so it can be pickled."""

    def __init__(self, filename: str | os.PathLike[str]) -> None:
        self._path = os.path.abspath(filename)
        self._offset = 0
        self._deadline = math.inf
        self._is_closed = False
        self._pending: deque[str] = deque()
        self._read()

    def events(self, stop_after: float | None = None) -> JobEventLog:
        """Return this iterator, which waits for new events until `stop_after` seconds from now, or else forever."""
        self._deadline = math.inf if stop_after is None else time.monotonic() + stop_after
        return self

    def close(self) -> None:
        """End the iteration."""
        self._is_closed = True

    def _read(self) -> None:
        """Take the complete events behind the position. One that is half written waits for the next call."""
        try:
            with open(self._path, "rb") as file:
                size = os.fstat(file.fileno()).st_size
                file.seek(self._offset)
                lines: list[bytes] = []
                for line in file:
                    if line == b"...\n":
                        self._pending.append(b"".join(lines).decode(errors="replace"))
                        self._offset += sum(map(len, lines)) + len(line)
                        lines.clear()
                    elif not lines and line.startswith((b"<", b"{")):
                        unsupported(f"an event log in XML or JSON ({self._path})")
                    else:
                        lines.append(line)
                    if len(self._pending) == _EVENTS_PER_READ:
                        break
        except OSError as error:
            raise HTCondorIOError(f"cannot read the event log {self._path}: {error.strerror}") from None
        if size < self._offset and not self._pending:
            raise HTCondorIOError(f"the event log {self._path} was truncated: open it again")

    def __next__(self) -> JobEvent:
        while not self._is_closed:
            if not self._pending:
                self._read()
            if self._pending:
                with translated():
                    return JobEvent(self._pending.popleft())
            if time.monotonic() >= self._deadline:
                break
            time.sleep(_POLL_SECONDS)
        raise StopIteration

    def __iter__(self) -> JobEventLog:
        return self

    def __enter__(self) -> JobEventLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
