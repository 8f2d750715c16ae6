"""A Dask cluster whose scheduler is in this process, and whose workers are long calls of an `Executor`.

with AllotmentCluster(cpus=2, mem="8g") as cluster, cluster.get_client():
    cluster.adapt(maximum=20)
    frame.groupby("name").x.mean().compute()
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import time
import uuid
from collections.abc import Mapping
from concurrent.futures import Future
from typing import Any
from urllib.parse import urlsplit

from distributed import Scheduler, Security, SpecCluster, Worker
from distributed.core import Status, rpc
from distributed.deploy.cluster import Cluster
from distributed.deploy.spec import ProcessInterface
from distributed.utils import get_ip

from . import _worker, must_make_way
from ._dask_files import ExchangingThreadPoolExecutor, FileNotices
from ._errors import ClusterError, WorkerLostError
from ._executor import Executor

POLL_SECONDS = 0.2
RETRY_SECONDS = 30
log = logging.getLogger("allotment")


async def _serve(scheduler: str, options: dict[str, Any]) -> None:
    # A lost worker's call runs again, often before the scheduler has noticed that its name is free.
    async with rpc(scheduler, connection_args=options["security"].get_connection_args("worker")) as calls:
        if not await calls.allotment_claim(name=options["name"]):
            return
    threads = ExchangingThreadPoolExecutor(options["nthreads"])
    defaults: dict[str, Any] = {"local_directory": os.environ["MESOS_SANDBOX"]}
    if _worker.Worker.current.exchanges_files:
        defaults["executor"] = threads
    worker = Worker(scheduler, **{**defaults, **options})
    threads.attach(worker)
    async with worker:
        while worker.status not in (Status.closed, Status.failed):
            if must_make_way():
                await worker.close_gracefully(reason="allotment-make-way")
            await asyncio.sleep(POLL_SECONDS)


def _run_worker(scheduler: str, options: dict[str, Any]) -> None:
    logging.getLogger("distributed").setLevel(logging.WARNING)
    asyncio.run(_serve(scheduler, options))


class _WorkerSlot(ProcessInterface):
    """Keeps one worker running or waiting for room, until the cluster scales down."""

    def __init__(self, scheduler: str, owner: AllotmentCluster, **options: Any) -> None:
        super().__init__()
        self._scheduler, self._owner, self._options = scheduler, owner, options
        self._call: Future[None] = Future()

    async def start(self) -> None:
        self._keeper = asyncio.create_task(self._keep())
        await super().start()

    async def _keep(self) -> None:
        while True:
            try:
                self._call = self._owner.executor.submit(_run_worker, self._scheduler, self._options)
                await asyncio.wrap_future(self._call)
            except WorkerLostError as error:
                log.warning("allotment: replacing a Dask worker, because %s", error)
            except Exception as error:
                if not self._owner.failure:
                    log.error("allotment: a Dask worker for %s cannot start", self._scheduler, exc_info=error)
                self._owner.failure = error
                await asyncio.sleep(RETRY_SECONDS)
            await asyncio.sleep(1)

    async def close(self) -> None:
        self._keeper.cancel()
        scheduler, name = self._owner.scheduler, self._options["name"]
        if self._owner.status == Status.running:
            await scheduler.retire_workers(names=[name], close_workers=True)
        await self._owner._remove_worker(name)
        # The files that its tasks have written come back when its call ends.
        while self._owner.status != Status.running and self._call.running() and self._owner.executor.n_workers:
            await asyncio.sleep(POLL_SECONDS)
        await super().close()


class AllotmentCluster(SpecCluster):
    """Dask's `scale` and `adapt` on Allotment. A worker that must make way first moves its data to the others.

    Args:
        n_workers: The initial number of workers.
        cpus: The cores and threads of one worker.
        security: By default, the connections use TLS with a certificate that only this cluster has.
        scheduler_options, worker_options: Arguments for Dask's `Scheduler` and `Worker`.
        options: Any other option of `Executor`, such as `mem`, `gpus`, `role` or `image`.
    """

    def __init__(
        self,
        n_workers: int = 0,
        *,
        cpus: float = 1,
        security: Security | None = None,
        scheduler_options: Mapping[str, Any] | None = None,
        worker_options: Mapping[str, Any] | None = None,
        asynchronous: bool = False,
        **options: Any,
    ) -> None:
        if "checkpoint" in options:
            raise ValueError("a checkpoint cannot remember Dask's tasks; omit it")
        security = security or Security.temporary()
        self.failure: Exception | None = None
        self.executor = Executor(cpus=cpus, max_tasks_per_child=1, retries=0, **{"idle_timeout": 1, **options})
        facts = self.executor._dispatcher.relay.greeting
        common = {"security": security, "protocol": "tls" if security.require_encryption else "tcp"}
        # Dask's HTTP servers have no authentication.
        common["dashboard_address"] = "127.0.0.1:0"
        scheduler = {**common, "dashboard": True, **(scheduler_options or {})}
        if not {"host", "interface"} & scheduler.keys():
            scheduler["host"] = get_ip(urlsplit(facts["url"]).hostname)
        size = {"nthreads": math.ceil(cpus), "memory_limit": facts["memory_mib"] << 20}
        worker = {**common, **size, "death_timeout": 60, **(worker_options or {}), "owner": self}
        spec = {"cls": _WorkerSlot, "options": worker}
        super().__init__(
            workers={self._new_worker_name(number): spec for number in range(n_workers)},
            scheduler={"cls": Scheduler, "options": {"port": 0, **scheduler}},
            worker=spec,
            security=security,
            asynchronous=asynchronous,
            silence_logs=logging.WARNING,
            name=self.executor.name,
        )

    def why(self) -> str | None:
        """Return why there are fewer workers than requested."""
        return repr(self.failure) if self.failure else self.executor.why()

    def _new_worker_name(self, worker_number: int) -> str:
        """A name is never reused, because a worker of a closed slot may still be starting."""
        return f"{self.executor.name}-{uuid.uuid4().hex[:6]}"

    async def _start(self) -> None:
        await super()._start()
        self.scheduler.handlers["allotment_claim"] = self._claim
        self.scheduler.add_plugin(FileNotices(self.scheduler))

    async def _claim(self, name: str) -> bool:
        await self._remove_worker(name)
        return name in self.worker_spec

    async def _remove_worker(self, name: str) -> None:
        if address := self.scheduler.aliases.get(name):
            await self.scheduler.remove_worker(address, expected=True, stimulus_id=f"allotment-{time.time()}")

    def _update_worker_status(self, op: str, msg: Any) -> None:
        """`SpecCluster` would close the slot of a worker that is gone, but here it waits for new room."""
        for worker in msg["workers"].values() if op == "add" else ():
            self.failure = None
            if worker["name"] not in self.worker_spec and str(worker["name"]).startswith(self.executor.name):
                self.loop.add_callback(self._remove_worker, worker["name"])
        Cluster._update_worker_status(self, op, msg)

    async def _wait_for_workers(self, n_workers: int = 0, timeout: float | None = None) -> None:
        waiting = asyncio.ensure_future(super()._wait_for_workers(n_workers, timeout))
        while not (await asyncio.wait([waiting], timeout=POLL_SECONDS))[0]:
            if self.failure:
                waiting.cancel()
                raise ClusterError(f"a Dask worker cannot start: {self.failure!r}") from self.failure
        waiting.result()

    async def _close(self) -> None:
        try:
            await super()._close()
        finally:
            self.executor.terminate_workers()
