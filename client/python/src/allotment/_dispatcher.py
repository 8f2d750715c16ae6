"""The thread that sends an executor's calls and completes their futures.

Only this thread uses the link, so Ctrl-C in another one cannot cut a record in two.
"""

from __future__ import annotations

import codecs
import contextlib
import itertools
import json
import logging
import marshal
import pickle
import re
import select
import socket
import sys
import threading
import time
from collections import OrderedDict
from concurrent import futures
from dataclasses import dataclass, field
from typing import Any, TypeVar

from . import _records as records
from ._checkpoint import Checkpoint
from ._encoding import EncodedCall
from ._errors import ClusterError, WorkerLostError
from ._outside_paths import explain
from ._records import NUMBER, record
from ._relay import Relay
from ._results import load_exception
from ._window import SECONDS_AHEAD, CallWindow

T = TypeVar("T")
log = logging.getLogger("allotment")

POLL_MILLIS = 10
"""After any work, the thread looks for new calls by itself, so that a loop of `submit` need not wake it."""
EXPLAIN_AFTER_SECONDS = 3
EXPLAIN_INTERVAL_SECONDS = 15
NOTES_MAX = 20
UNFINISHED_NOTE = "the files of unfinished calls may be incomplete, or not come back"
REPLY_LEN = 4 * records.PART_LEN


class CallFuture(futures.Future[T]):
    def __init__(self, dispatcher: Dispatcher) -> None:
        super().__init__()
        self._dispatcher = dispatcher
        self.index = next(dispatcher.indexes)

    def cancel(self) -> bool:
        if is_cancelled := super().cancel():
            self._dispatcher.withdraw(self.index)
        return is_cancelled

    def result(self, timeout: float | None = None) -> T:
        try:
            return super().result(timeout)
        except futures.TimeoutError as error:
            if not self.done():
                is_running = self.running() and self._dispatcher.window.n_workers
                error.args = (
                    "the call is still running" if is_running else f"the call waits: {self._dispatcher.why()}",
                )
            raise
        finally:
            del self  # The exception refers to this frame.


@dataclass(slots=True)
class Call:
    future: CallFuture[Any]
    encoded: EncodedCall
    key: bytes | None
    """Its name in the checkpoint."""
    n_crashes: int = 0
    result: bytearray = field(default_factory=bytearray)
    partial_characters: dict[int, bytes] = field(default_factory=dict)


class Dispatcher(threading.Thread):
    def __init__(self, relay: Relay, setup: EncodedCall, retries: int, checkpoint: Checkpoint | None) -> None:
        super().__init__(name=f"allotment-{relay.greeting['name']}", daemon=True)
        self.relay = relay
        self.window = CallWindow()
        self.indexes = itertools.count()
        self.broken: ClusterError | None = None
        self.is_closing = False
        self._setup, self._retries, self._checkpoint = setup, retries, checkpoint
        self._lock = threading.RLock()
        self._pending: OrderedDict[int, Call] = OrderedDict()
        self._running: dict[int, Call] = {}
        self._unsent = [record(records.CONNECTED, NUMBER.pack(0))]
        self._current_index = self._reported_backlog = 0
        self._wakeups, self._waker = socket.socketpair()
        self._is_woken = self._is_asleep = False
        self._problem: str | None = None
        self._explain_at = time.monotonic() + EXPLAIN_AFTER_SECONDS
        self._explained: str | None = None
        self._notes: set[str] = set()
        self._follows_files = bool(relay.greeting.get("follows_files"))
        self._first_submitted: int | None = None
        """The first call that may follow a change of files which the relay has yet to look for."""

    # --- Any thread may call these methods. ---

    def check_open(self) -> None:
        if self.broken:
            raise self._copy_of_failure()
        if self.is_closing:
            raise RuntimeError("cannot schedule new futures after shutdown")

    def add(self, call: Call, may_follow_change: bool = True) -> None:
        index = call.future.index
        with self._lock:
            self.check_open()
            self._pending[index] = call
            if may_follow_change and (self._first_submitted is None or index < self._first_submitted):
                self._first_submitted = index
        if self._is_asleep or self.window.n_calls < self.window.n_workers:
            self._wake()

    def add_to_setup(self, **values: str) -> None:
        """No worker reads it before the first call."""
        self._setup = EncodedCall(marshal.dumps(marshal.loads(self._setup.payload) | values), self._setup.objects)

    def note_on_files(self, text: str) -> None:
        if self._follows_files:
            self._note(text)

    def withdraw(self, index: int) -> None:
        with self._lock:
            call = self._pending.pop(index, None)
        if call:
            call.future.set_running_or_notify_cancel()
            self._wake()

    def close(self, cancel_pending: bool = False) -> None:
        with self._lock:
            self.is_closing = True
            cancelled = list(self._pending.values()) if cancel_pending else []
        for call in cancelled:
            call.future.cancel()
        self._wake()

    def abort(self) -> None:
        self.close(cancel_pending=True)
        if self._running:
            self.note_on_files(UNFINISHED_NOTE)
        self.broken = self.broken or ClusterError("the executor's workers were terminated")
        with contextlib.suppress(OSError):
            self.relay.socket.shutdown(socket.SHUT_RDWR)

    def why(self) -> str | None:
        if not (self._pending or len(self._running) > self.window.n_workers):
            return None
        return self._problem or ("its workers are busy" if self.window.n_workers else "a worker was requested")

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            with contextlib.suppress(OSError):
                self._waker.send(b"!", socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def _copy_of_failure(self) -> ClusterError:
        error = ClusterError(str(self.broken))
        error.__cause__ = self.broken and self.broken.__cause__
        return error

    # --- The rest runs in the thread. ---

    def run(self) -> None:
        try:
            self._serve()
        except ClusterError as error:
            self.broken = error
        except ConnectionError:
            self.broken = self.broken or ClusterError(self.relay.stop())
        except BaseException as error:
            self.broken = ClusterError(f"the executor has failed: {error!r}")
            self.broken.__cause__ = error
        try:
            while self._start_next():
                pass
            while self._running:
                self._running.popitem()[1].future.set_exception(self._copy_of_failure())
        finally:
            self.relay.stop()
            if self.relay.cluster:
                self.relay.cluster.stop()
            if self._checkpoint:
                self._checkpoint.close()
            self._waker.close()
            self._wakeups.close()

    def _serve(self) -> None:
        link, poller = self.relay.link, select.poll()
        for source in (link.socket, self._wakeups):
            poller.register(source, select.POLLIN)
        while True:
            self._is_woken = False
            for kind, data in link.arrived():
                self._on_record(kind, data)
            if self._send():
                self._is_asleep = False
            if self.is_closing and not (self._pending or self._running):
                return
            events = poller.poll(None if self._is_asleep else POLL_MILLIS)
            self._is_asleep = not events
            for descriptor, _ in events:
                if descriptor == self._wakeups.fileno():
                    self._wakeups.recv(64)
                else:
                    link.fill()

    def _start_next(self) -> bool:
        with self._lock:
            if not self._pending:
                return False
            index, call = self._pending.popitem(last=False)
        if call.future.set_running_or_notify_cancel():
            self._running[index] = call
            self.window.on_sent(len(call.encoded.payload))
            self._queue(call)
        return True

    def _queue(self, call: Call) -> None:
        if not self.broken:
            self._unsent.append(record(records.CALL, NUMBER.pack(call.future.index), call.encoded.payload))

    def _send(self) -> bool:
        while self.window.has_room() and self._start_next():
            pass
        if self._follows_files and self._first_submitted is not None:
            # It is taken after the calls and sent before them, so that it covers all of them.
            with self._lock:
                first, self._first_submitted = self._first_submitted, None
            self._unsent.insert(0, record(records.SUBMITTED, NUMBER.pack(first)))
        if self._reported_backlog != (backlog := len(self._pending)):
            self._reported_backlog = backlog
            self._unsent.append(record(records.BACKLOG, NUMBER.pack(backlog)))
        if not self._unsent:
            return False
        self.relay.link.send(b"".join(self._unsent))
        self._unsent.clear()
        return True

    def _on_record(self, kind: int, data: bytearray) -> None:
        if kind == records.OUTCOME:
            self._current_index, offset = records.POSITION.unpack(data)
            if offset == 0 and (call := self._running.get(self._current_index)):
                call.result.clear()
        elif kind == records.STATUS:
            self._on_status(*json.loads(data))
        elif kind == records.CONNECTED:
            # The relay counts the confirmations, and drops whatever precedes the last one.
            self._unsent.append(record(records.CONNECTED, NUMBER.pack(0)))
            self._reported_backlog = 0
            for call in self._running.values():
                self._queue(call)
        elif kind == records.NOTE:
            if note := explain(data.decode()):
                self._note(note)
        elif call := self._running.get(self._current_index):
            self._on_call_record(call, kind, data)

    def _on_call_record(self, call: Call, kind: int, data: bytearray) -> None:
        if kind == records.DONE:
            self._on_done(call, data)
        elif kind == records.DATA and data:
            call.result += data
        elif kind == records.DATA:
            call.result.clear()
        elif kind == records.NEED:
            digest, offset = records.REQUEST.unpack(data)
            stored = call.encoded.objects.get(digest) or self._setup.objects.get(digest)
            part = memoryview(stored.data)[offset : offset + REPLY_LEN] if stored else self._setup.payload
            self._unsent.append(record(records.REPLY, NUMBER.pack(call.future.index) + data, part))
        elif kind == records.FAILED:
            failure = json.loads(data)
            self._on_failed(call, failure["errorType"], failure["errorMessage"])
        else:
            _print(call, kind, data)

    def _on_status(self, n_workers: int, problem: str | None) -> None:
        self.window.n_workers, self._problem, now = n_workers, problem, time.monotonic()
        if n_workers or not self.why():
            self._explain_at, self._explained = now + EXPLAIN_AFTER_SECONDS, None
        elif now >= self._explain_at and problem not in (None, self._explained):
            log.warning("allotment: the calls of %s wait: %s", self.relay.greeting["name"], problem)
            self._explain_at, self._explained = now + EXPLAIN_INTERVAL_SECONDS, problem
        if self._checkpoint:
            self._checkpoint.sync()

    def _note(self, text: str) -> None:
        if text not in self._notes and len(self._notes) < NOTES_MAX:
            self._notes.add(text)
            text = re.sub(r"`--project ([./]+)`", r'`project="\1"`', text)
            text = re.sub(r"(?<=with )--project|(?<=which )--project", "`project=`", text)
            text = f"allotment: {text}{'; further notes are omitted' * (len(self._notes) == NOTES_MAX)}"
            log.warning("%s", text)
            # A script that logs only to a file would hide that its results differ.
            handlers = [*log.handlers, *logging.root.handlers]
            is_hidden = handlers and all(isinstance(it, logging.FileHandler) for it in handlers)
            if is_hidden and logging.lastResort and log.isEnabledFor(logging.WARNING):
                logging.lastResort.handle(logging.makeLogRecord({"msg": text}))

    def _remove(self, call: Call, seconds: float) -> None:
        del self._running[call.future.index]
        self.window.on_finished(len(call.encoded.payload), seconds, bool(self._pending))

    def _on_done(self, call: Call, data: bytearray) -> None:
        ending, seconds = records.ENDING.unpack_from(data)
        call.result += data[records.ENDING.size :]
        if ending == records.NOT_INITIALIZED:
            cause = load_exception(call.result)
            logging.getLogger("concurrent.futures").critical("Exception in initializer:", exc_info=cause)
            raise ClusterError(f"the initializer failed: {cause!r}") from cause
        self._remove(call, seconds)
        try:
            outcome = (pickle.loads if ending == records.RETURNED else load_exception)(call.result)
        except BaseException as error:
            ending, outcome = records.RAISED, error
        if ending == records.RAISED:
            return call.future.set_exception(outcome)
        if self._checkpoint and call.key:
            self._checkpoint.add(call.key, call.result)
        call.future.set_result(outcome)

    def _on_failed(self, call: Call, kind: str, message: str) -> None:
        error: Exception
        if kind in ("Sandbox.Timedout", "Runtime.OutOfMemory"):
            self.note_on_files(UNFINISHED_NOTE)
        if kind == "Sandbox.Timedout":
            error = futures.TimeoutError(f"{message}; raise time_limit")
        elif kind == "Command.LostOutput":
            error = OSError(message)
        elif call.n_crashes < self._retries:
            call.n_crashes += 1
            return self._queue(call)
        else:
            fix = "; raise mem" if kind == "Runtime.OutOfMemory" else ""
            error = WorkerLostError(f"the call ended its worker in {call.n_crashes + 1} attempt(s): {message}{fix}")
        self._remove(call, SECONDS_AHEAD)
        call.future.set_exception(error)


def _print(call: Call, kind: int, data: bytearray) -> None:
    output = call.partial_characters.get(kind, b"") + data
    text, length = codecs.utf_8_decode(output, "backslashreplace", False)
    call.partial_characters[kind] = output[length:]
    stream = sys.stdout if kind == records.STDOUT else sys.stderr
    # A closed or missing stream is no reason to lose the results.
    with contextlib.suppress(OSError, ValueError, AttributeError):
        encoding = getattr(stream, "encoding", None) or "utf-8"
        stream.write(text.encode(encoding, "backslashreplace").decode(encoding))
        stream.flush()
