"""Lets Dask's tasks see the caller's files, although all tasks of a worker are one call.

The notices travel in Dask's own ordered streams, so they arrive before the tasks that need them.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from distributed import Scheduler, SchedulerPlugin, Worker
from distributed.threadpoolexecutor import ThreadPoolExecutor

from . import _worker

CHANGED = "allotment-files-changed"


class FileNotices(SchedulerPlugin):
    """Tells the workers that files may have changed: at each computation, and when one of them has sent some."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        scheduler.stream_handlers[CHANGED] = self._notify

    def update_graph(self, *_: Any, **__: Any) -> None:
        self._notify()

    def _notify(self, **_: Any) -> None:
        for address in list(self._scheduler.stream_comms):
            self._scheduler.worker_send(address, {"op": CHANGED})


class ExchangingThreadPoolExecutor(ThreadPoolExecutor):
    """Runs a worker's tasks, and exchanges files before and after them.

    Dask recognizes a pool of threads by the name of its class, and only there can a task use `get_worker`.
    """

    def __init__(self, n_threads: int) -> None:
        super().__init__(n_threads, thread_name_prefix="Dask-Default-Threads")
        self._exchanging = threading.Lock()
        self._is_behind = True
        self._n_running = 0

    def attach(self, worker: Worker) -> None:
        self._worker = worker
        worker.stream_handlers[CHANGED] = self._on_changed

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> Any:
            with self._exchanging:
                if self._is_behind:
                    self._exchange()
                self._n_running += 1
            try:
                return function(*args, **kwargs)
            finally:
                with self._exchanging:
                    self._n_running -= 1
                    self._exchange()

        future: Future[Any] = super().submit(run)
        return future

    def _on_changed(self) -> None:
        self._is_behind = True

    def _exchange(self) -> None:
        is_behind = self._is_behind
        if is_behind:
            self._is_behind = False
        if _worker.Worker.current.exchange_files(is_behind, self._n_running == 0):
            self._worker.loop.add_callback(self._worker.batched_send, {"op": CHANGED})
