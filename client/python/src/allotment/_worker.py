"""The loop of a worker's Python process. Its stdin is a socket to the `allot` that has started it."""

from __future__ import annotations

import faulthandler
import importlib
import io
import marshal
import os
import pickle
import socket
import sys
import tempfile
import time
import types
from typing import Any

from . import _records as records
from ._objects import ObjectCache, main_namespace
from ._outside_paths import OutsidePaths
from ._records import RecordSocket, record
from ._results import ResultPickler, describe_exception
from ._sources import ImportedSources
from ._unfinished import UnfinishedWork

_PLAIN_TYPES = (type(None), bool, int, float, str, bytes)


class Worker:
    current: Worker
    """The worker of this process."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._link = RecordSocket(socket.socket(fileno=os.dup(0)))
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), 0)
        os.register_at_fork(after_in_child=self._link.socket.close)
        self._settings = settings
        self._objects = ObjectCache(settings["objects"], self._fetch)
        self._setup: dict[str, Any] = {}
        self._own_globals: dict[str, Any] = {}
        """The globals of `__main__` that the caller's values no longer replace."""
        self._unsent = bytearray()
        self._generation = 0
        self._sources = ImportedSources()
        self._unfinished = UnfinishedWork()
        self._outside = OutsidePaths()
        Worker.current = self

    @property
    def exchanges_files(self) -> bool:
        """Whether it has a copy of the caller's files, and its agent can update that during a call."""
        return bool(self._settings.get("exchanges_files"))

    def exchange_files(self, is_behind: bool, is_idle: bool) -> bool:
        """Send the running call's finished files, and return whether there were any. One thread at a time may."""
        self._link.send(record(records.EXCHANGE, bytes([is_behind, is_idle])))
        return self._link.receive(records.EXCHANGE) == b"\1"

    def serve(self) -> None:
        faulthandler.enable()
        if isinstance(sys.stdout, io.TextIOWrapper) and isinstance(sys.stderr, io.TextIOWrapper):
            for stream in (sys.stdout, sys.stderr):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace", line_buffering=True)
        sys.modules["__main__"] = types.ModuleType("__main__")
        self._link.send(record(records.READY))
        n_calls, is_last = 0, False
        while not is_last:
            payload = self._link.receive(records.CALL)
            started = time.perf_counter()
            generation = self._generation
            if payload[:1] in (records.NEEDS_FILES, records.HAS_FILES):
                self._on_generation(*records.GENERATION.unpack_from(payload))
                del payload[: records.GENERATION.size]
            ending = self._run(payload)
            self._sources.update()
            if self._generation != generation:
                self._note_old_code()
            for note in self._unfinished.take_notes() + self._outside.take_reports():
                self._note(note)
            n_calls += 1
            is_last = ending == records.NOT_INITIALIZED or n_calls == self._setup["calls_max"]
            for output in (sys.__stdout__, sys.__stderr__):
                if output and not output.closed:
                    output.flush()
            done = record(records.DONE, records.ENDING.pack(ending, time.perf_counter() - started), self._unsent)
            self._link.send(record(records.EXITING) + done if is_last else done)
            self._unsent.clear()

    def write(self, data: Any) -> None:
        """Take the next bytes of the pickled result."""
        view = pickle.PickleBuffer(data).raw()
        for start in range(0, len(view), records.PART_LEN):
            self._unsent += view[start : start + records.PART_LEN]
            if len(self._unsent) >= records.PART_LEN:
                self._link.send(record(records.DATA, data=self._unsent))
                self._unsent.clear()

    def _on_generation(self, state: bytes, generation: int) -> None:
        if generation <= self._generation:
            return
        self._generation = generation
        importlib.invalidate_caches()
        if state == records.NEEDS_FILES and self._settings["copy"]:
            self._note(f"the workers on {os.uname().nodename} do not get your changed files; upgrade that agent")

    def _note_old_code(self) -> None:
        for path in self._sources.changed():
            self._note(
                f"{os.path.basename(path)} has changed, but the workers that have imported it keep the old code; "
                "create a new Executor"
            )

    def _note(self, text: str) -> None:
        self._link.send(record(records.NOTE, text.encode(errors="replace")))

    def _run(self, payload: bytearray) -> int:
        failure, namespace = records.NOT_INITIALIZED, main_namespace()
        try:
            if not self._setup:
                self._initialize()
            failure = records.RAISED
            function, args, kwargs = self._objects.load(payload)
            namespace.update(self._own_globals)
            before = namespace.copy()
            if self._settings["copy"]:
                self._outside.search((function, *args, *kwargs.values(), *before.values()))
            try:
                result = function(*args, **kwargs)
            finally:
                self._own_globals.update(it for it in namespace.items() if before.get(it[0], self) is not it[1])
            (pickle.Pickler if type(result) in _PLAIN_TYPES else ResultPickler)(self, 5).dump(result)
            return records.RETURNED
        except BaseException as error:
            self._link.send(record(records.DATA))
            self._unsent.clear()
            pickle.dump(describe_exception(error, self._hint(error)), self)
            return failure

    def _fetch(self, digest: bytes, offset: int) -> bytearray:
        self._link.send(record(records.NEED, records.REQUEST.pack(digest, offset)))
        return self._link.receive(records.REPLY)

    def _initialize(self) -> None:
        self._setup = marshal.loads(self._fetch(records.SETUP_DIGEST, 0))
        # A project that could not be sent matters only to a worker that lacks the caller's files or packages.
        is_shared = self._settings["has_own_packages"] and not self._settings["copy"]
        is_unsent = not is_shared and "ALLOT_MAP_PROJECT_START" not in os.environ
        if self._setup["project"] and (is_unsent or self._settings["copy"] and self._setup["has_omissions"]):
            self._note(self._setup["project"])
        paths = self._setup["paths" if self._settings["has_own_packages"] else "source_paths"]
        sys.path[1:1] = [self._local_path(path) for path in paths]
        self._outside = OutsidePaths(self._setup["root"], self._settings["copy"] or self._setup["root"])
        if directory := self._setup.get("directory"):
            self._enter(directory)
        initializer, args = self._objects.load(self._setup["initializer"])
        if self._setup["script"]:
            main_namespace()["__file__"] = self._local_path(self._setup["script"])
        if initializer is not None:
            initializer(*args)
        self._own_globals = main_namespace().copy()

    def _enter(self, directory: str) -> None:
        """Change to the caller's directory, or to an empty one if this machine lacks it."""
        copy, relative = self._settings["copy"], os.path.relpath(directory, self._setup["root"])
        if copy and not relative.startswith(".."):
            directory = os.path.join(copy, relative)
            os.makedirs(directory, exist_ok=True)
        elif copy or not os.path.isdir(directory):
            self._note(f"you have changed to {directory}, which was not sent; create the Executor after that")
        os.chdir(directory if os.path.isdir(directory) else tempfile.mkdtemp())

    def _local_path(self, path: str) -> str:
        """Return the worker's copy of one of the caller's paths, if it has one."""
        copy, relative = self._settings["copy"], os.path.relpath(path, self._setup["root"])
        if copy and not relative.startswith("..") and os.path.exists(os.path.join(copy, relative)):
            return os.path.normpath(os.path.join(str(copy), relative))
        return path

    def _hint(self, error: BaseException) -> str:
        hint = ""
        if isinstance(error, ImportError) and not self._settings["has_own_packages"]:
            hint = (
                f"This worker runs {sys.executable}. List the packages that it needs in uv.lock or requirements.txt.\n"
            )
        if isinstance(error, ImportError | FileNotFoundError) and self._settings["copy"]:
            hint += f"Of your files, this worker has only the project: {self._setup['project'] or 'none was sent'}\n"
        return hint
