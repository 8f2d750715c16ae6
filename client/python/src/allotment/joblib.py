"""A joblib backend, which importing this module registers.

import allotment.joblib

with joblib.parallel_config(backend="allotment", mem="4g"):
    GridSearchCV(model, grid, n_jobs=-1).fit(X, y)
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import joblib
from joblib.parallel import AutoBatchingMixin, ParallelBackendBase

from ._executor import Executor


def _run_batch(calls: list[Any], nested_backend: ParallelBackendBase) -> list[Any]:
    with joblib.parallel_config(backend=nested_backend):
        return [function(*args, **kwargs) for function, args, kwargs in calls]


class AllotmentBackend(AutoBatchingMixin, ParallelBackendBase):
    """Runs joblib's calls on `executor`, or on executors of its own with these options."""

    default_n_jobs = -1
    supports_retrieve_callback = True
    uses_threads = supports_sharedmem = False

    def __init__(self, executor: Executor | None = None, nesting_level: int | None = None, **options: Any) -> None:
        if executor and options:
            raise ValueError(f"the executor already has its options; omit {', '.join(options)}")
        super().__init__(nesting_level=nesting_level)
        self._given, self._options = executor, options
        self._own: dict[int | None, Executor] = {}
        """One executor for each `n_jobs`. Their workers stay warm from one `Parallel` to the next."""
        self._n_jobs = -1
        self._futures: set[Future[Any]] = set()
        # Each callback submits the next batch. With remembered results, that would recurse without a limit.
        self._callbacks = ThreadPoolExecutor(1, "allotment-joblib")

    def _executor(self, n_jobs: int) -> Executor:
        limit = min(filter(None, (max(n_jobs, 0), self._options.get("max_workers"))), default=None)
        if not self._given and limit not in self._own:
            self._own[limit] = Executor(**{**self._options, "max_workers": limit})
        return self._given or self._own[limit]

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        if n_jobs == 0:
            raise ValueError("n_jobs == 0 in Parallel has no meaning")
        if n_jobs and n_jobs > 0:
            return n_jobs
        # joblib runs the calls in this process if there is only one job.
        return max(self._executor(-1)._max_workers + 1 + (n_jobs or -1), 2)

    def configure(self, n_jobs: int = 1, parallel: object = None, **local_settings: object) -> int:
        self.parallel, self._n_jobs = parallel, n_jobs or -1
        return self.effective_n_jobs(n_jobs)

    def compute_batch_size(self) -> int:
        # A checkpoint knows a batch only if it has the same calls as before.
        return 1 if self._executor(self._n_jobs)._checkpoint else int(super().compute_batch_size())

    def submit(self, func: Any, callback: Callable[[Future[Any]], object] | None = None) -> Future[Any]:
        future: Future[Any] = Future()
        try:
            future = self._executor(self._n_jobs).submit(_run_batch, func.items, self.get_nested_backend()[0])
        except RuntimeError as error:
            # joblib submits from callbacks too, where nobody would see the error.
            future.set_exception(error)
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        if callback:
            future.add_done_callback(lambda done: self._callbacks.submit(callback, done))
        return future

    apply_async = submit

    def retrieve_result_callback(self, out: Future[Any]) -> Any:
        return out.result()

    def terminate(self) -> None:
        self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        for future in list(self._futures):
            future.cancel()
        while self._own:
            self._own.popitem()[1].terminate_workers()


joblib.register_parallel_backend("allotment", AllotmentBackend)
