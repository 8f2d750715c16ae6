"""The public executor: its options, and the submission of calls."""

from __future__ import annotations

import atexit
import contextlib
import functools
import marshal
import math
import os
import pickle
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent import futures
from types import TracebackType
from typing import Any, ParamSpec, TypeVar

from . import _sources
from ._checkpoint import Checkpoint
from ._dispatcher import Call, CallFuture, Dispatcher, log
from ._encoding import CallEncoder, EncodedCall, PickleStream
from ._errors import ClusterError
from ._fingerprint import Fingerprints
from ._map import LazyMap, Submission, chunks, run_chunk
from ._relay import LocalCluster, Relay

P = ParamSpec("P")
T = TypeVar("T")
PathChoice = bool | str | os.PathLike[str]

_CHECKPOINT_NOTE = "the calls that the checkpoint has do not run, so they neither read nor write their files again"
_THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMEXPR_NUM_THREADS")
_SENT_PACKAGES = ("allotment", "allotment_batch", "cloudpickle")

_executors: weakref.WeakSet[Executor] = weakref.WeakSet()
_dispatchers: weakref.WeakSet[Dispatcher] = weakref.WeakSet()


class Executor(futures.Executor):
    """Runs calls on workers that grow with the waiting calls, and shrink to zero. Each runs one call at a time.

    Args:
        max_workers: The most workers at a time. By default, only the role's share and quota limit them.
        cpus, mem, gpus: The resources of one worker. `mem` is in MiB or has a unit.
        role: The role that the workers count against. The default is your team.
        constraints: Conditions on agents, such as "rack=r1", "rack!=r1", "ssd" or "!ssd".
        image: A container image that has your version of Python.
        env: Environment variables for the workers.
        project: The directory that workers get a copy of, True to find it, or False for none.
        python_env: The uv.lock or requirements file for the workers, True to find it, or False for none.
        checkpoint: A name or a directory under which results are remembered between runs.
        initializer, initargs, max_tasks_per_child: As for `ProcessPoolExecutor`.
        retries: How often a call that has killed its worker runs again.
        time_limit: The time after which a running call is killed, in whole seconds or with a unit.
        idle_timeout: The seconds for which an idle worker stays, if that is less than the cluster's setting.
        host_user: The Unix account of the workers. The default is your own.
        master: The cluster's address. The default is that of `allot`.

    Raises:
        ValueError: An option is invalid.
        ClusterError: The cluster cannot be reached, or does not accept you.
    """

    _cluster: LocalCluster | None = None

    def __init__(
        self,
        max_workers: int | None = None,
        *,
        cpus: float = 1,
        mem: int | str = "1g",
        gpus: float = 0,
        role: str | None = None,
        constraints: str | Iterable[str] | Mapping[str, str] = (),
        image: str | None = None,
        env: Mapping[str, str] | None = None,
        project: PathChoice = True,
        python_env: PathChoice = True,
        checkpoint: str | os.PathLike[str] | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[object] = (),
        max_tasks_per_child: int | None = None,
        retries: int = 2,
        time_limit: int | str | None = None,
        idle_timeout: float | None = None,
        host_user: str | None = None,
        master: str | None = None,
    ) -> None:
        _check_counts(1, max_workers=max_workers, max_tasks_per_child=max_tasks_per_child)
        _check_counts(0, retries=retries)
        if initializer is not None and not callable(initializer):
            raise TypeError("initializer must be a callable")
        if idle_timeout is not None and not 1 <= idle_timeout <= 86_400:
            raise ValueError(f"idle_timeout is {idle_timeout}; use 1 to 86400 seconds")
        if project is False and not isinstance(python_env, bool):
            raise ValueError(f"python_env={python_env!r} travels with the project; omit project=False")
        if isinstance(constraints, Mapping):
            constraints = [f"{name}={value}" for name, value in constraints.items()]
        env = {name: str(value) for name, value in (env or {}).items()}
        self._encoder, self._fingerprints = CallEncoder(), Fingerprints()
        self._workers_limit = max_workers
        self._unused_directory: str | None = os.getcwd()
        """The current directory, until the first call decides that of the workers."""
        self._maps: weakref.WeakSet[LazyMap] = weakref.WeakSet()
        initialization = initializer, tuple(initargs)
        encoded_initialization = self._encoder.encode(initialization)
        self._checkpoint = None if checkpoint is None else Checkpoint(checkpoint)
        # Two copies of a study may use the same name for a checkpoint, and the same relative paths for other data.
        context = initialization, image, sorted(env.items()), os.getcwd()
        self._context = self._checkpoint and self._fingerprints.of(context)
        flags = {
            **{"cpus": cpus, "mem": mem, "gpus": gpus, "role": role, "image": image, "master": master},
            "constraint": [constraints] if isinstance(constraints, str) else list(constraints),
            "max-workers": max_workers,
            "timeout": time_limit,
        }
        settings = {
            **_describe_caller(),
            "project": _path_choice(project),
            "environment": _path_choice(python_env),
            "variables": dict.fromkeys(_THREAD_VARIABLES, str(math.ceil(float(cpus)))) | env,
            "host_user": host_user,
            "idle_millis": idle_timeout and round(idle_timeout * 1000),
            "is_untimed": time_limit is None,
        }
        relay = Relay(flags, settings, self._cluster)
        setup = _worker_setup(relay, encoded_initialization, max_tasks_per_child)
        self._dispatcher = Dispatcher(relay, setup, retries or 0, self._checkpoint)
        self._dispatcher.start()
        _executors.add(self)
        _dispatchers.add(self._dispatcher)
        weakref.finalize(self, self._dispatcher.close).atexit = False  # type: ignore[misc]

    @classmethod
    def local(cls, max_workers: int | None = None, *, resources: str | None = None, **options: Any) -> Executor:
        """Start a cluster on this machine, which ends with the executor. `resources` is as for `allot local`."""
        self = cls.__new__(cls)
        self._cluster = LocalCluster(resources or _local_gpus(options.get("gpus", 0)))
        options.setdefault("project", "image" in options or "python_env" in options)
        try:
            cls.__init__(self, max_workers, **options)
        except BaseException:
            self._cluster.stop()
            raise
        if not self._dispatcher.relay.capacity:
            self.shutdown()
            size = {name: options[name] for name in ("cpus", "mem", "gpus") if name in options}
            raise ValueError(f"this machine has no room for one worker with {size}; ask for less, or set resources")
        return self

    @property
    def name(self) -> str:
        """Its name in `allot ps`, `allot why` and `allot logs`."""
        return str(self._dispatcher.relay.greeting["name"])

    @property
    def n_workers(self) -> int:
        """The number of workers that are running."""
        return self._dispatcher.window.n_workers if self._dispatcher.is_alive() else 0

    @property
    def _max_workers(self) -> int:
        """Dask and other libraries read this attribute of the standard executors, to size their own queues."""
        return self._workers_limit or max(self._dispatcher.relay.capacity, 1)

    def why(self) -> str | None:
        """Return why calls are waiting, or None if none is."""
        return self._dispatcher.why()

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> futures.Future[T]:
        """Schedule `fn(*args, **kwargs)`, with the values that the arguments and its globals have now."""
        return self._submit(fn, args, kwargs)[0]

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[T]:
        """Return the results in order. The inputs are read `buffersize` calls ahead, or by default up to 10,000."""
        _check_counts(1, chunksize=chunksize, buffersize=buffersize)
        self._dispatcher.check_open()
        deadline = None if timeout is None else time.monotonic() + timeout
        # The caller may change a container while the map is still reading it.
        items: Iterator[Any] = zip(*(tuple(it) if isinstance(it, list | set | dict) else it for it in iterables))
        function: Callable[..., Any] = fn
        if chunksize > 1:
            function, items = functools.partial(run_chunk, fn), chunks(items, chunksize)
        prefix = self._encoder.prefix(function)
        fingerprint = self._fingerprints.of(function) if self._checkpoint else None
        window = self._dispatcher.window
        # Reading these runs no code of the user, so later calls need not fetch the files of earlier ones.
        is_plain = all(type(it) in (list, tuple, set, dict, range) for it in iterables)
        submissions = (
            self._submit(function, args, {}, prefix, fingerprint, n == 0 or not is_plain)
            for n, args in enumerate(items)
        )
        self._maps.add(lazy := LazyMap(submissions, buffersize, lambda: window.n_workers))
        return lazy.results(deadline, chunksize > 1)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Take no more calls, and stop the workers when the others have finished. Ctrl-C stops them at once."""
        try:
            for lazy in list(self._maps):
                lazy.finish(cancel_futures)
            self._dispatcher.close(cancel_futures)
            if wait and threading.current_thread() is not self._dispatcher:
                self._dispatcher.join()
        except KeyboardInterrupt:
            self.terminate_workers()
            raise

    def terminate_workers(self) -> None:
        """Shut down now. Waiting calls are cancelled, and running ones raise `ClusterError`."""
        self._dispatcher.abort()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if kind is KeyboardInterrupt:
            self.terminate_workers()
        self.shutdown()

    def __reduce__(self) -> tuple[Any, ...]:
        raise pickle.PicklingError("an Executor cannot be sent to a worker; keep it out of the function and arguments")

    def _follow_directory(self) -> None:
        """A local pool starts its workers at the first call, in the directory that the caller has then."""
        if (directory := os.getcwd()) != self._unused_directory:
            self._dispatcher.add_to_setup(directory=directory)
            self._context = self._context and self._fingerprints.of((self._context, directory))
        self._unused_directory = None

    def _submit(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        prefix: PickleStream | None = None,
        fingerprint: bytes | None = None,
        may_follow_change: bool = True,
    ) -> Submission:
        self._dispatcher.check_open()
        if self._unused_directory:
            self._follow_directory()
        future: CallFuture[Any] = CallFuture(self._dispatcher)
        key = None
        try:
            if self._checkpoint:
                fingerprint = fingerprint or self._fingerprints.of(function)
                key = self._fingerprints.of((self._context, fingerprint, args, sorted(kwargs.items())))
                if remembered := self._checkpoint.get(key):
                    # A result whose class has gone since then is computed again.
                    with contextlib.suppress(Exception):
                        future.set_result(pickle.loads(remembered))
                        self._dispatcher.note_on_files(_CHECKPOINT_NOTE)
                        return future, EncodedCall(remembered, {})
            encoded = self._encoder.encode((function, args, kwargs), prefix)
        except Exception as error:
            future.set_exception(error)
            return future, None
        self._dispatcher.add(Call(future, encoded, key), may_follow_change)
        return future, encoded


def _check_counts(least: int, **counts: int | None) -> None:
    for name, count in counts.items():
        if count is not None and not hasattr(count, "__index__"):
            raise TypeError(f"{name} must be an integer, but is {count!r}")
        if count is not None and count < least:
            raise ValueError(f"{name} must be {'greater than 0' if least else '0 or more'}, but is {count}")


def _local_gpus(gpus: float) -> str | None:
    if gpus <= 0:
        return None
    if os.path.exists("/dev/nvidiactl"):
        return "gpus:auto"
    log.warning("allotment: this machine has no NVIDIA GPU, so the local cluster counts GPUs that have no device")
    return f"gpus:{math.ceil(gpus)}"


def _path_choice(choice: PathChoice) -> bool | str:
    return choice if isinstance(choice, bool) else os.path.realpath(os.path.expanduser(choice))


def _describe_caller() -> dict[str, object]:
    script = _sources.source_file(sys.modules["__main__"])
    return {
        "script": os.path.basename(script or "python"),
        "version": f"{sys.version_info.major}.{sys.version_info.minor}",
        "interpreter": sys.executable,
        "prefix": sys.prefix,
        "packages": {name: sys.modules[name].__path__[0] for name in _SENT_PACKAGES},
        "modules": _sources.imported_source_files(),
    }


def _worker_setup(relay: Relay, initialization: EncodedCall, calls_max: int | None) -> EncodedCall:
    paths = [os.path.realpath(path) for path in sys.path]
    script = _sources.source_file(sys.modules["__main__"])
    setup = {
        "root": relay.greeting["root"],
        "project": relay.take_messages(),
        "has_omissions": relay.greeting.get("has_omissions", False),
        "paths": paths,
        "script": script and os.path.realpath(script),
        "source_paths": [real for path, real in zip(sys.path, paths) if not _sources.is_installed(str(path))],
        "initializer": initialization.payload,
        "calls_max": calls_max and int(calls_max),
    }
    return EncodedCall(marshal.dumps(setup), initialization.objects)


@atexit.register
def _finish_calls() -> None:
    """Like the standard executors, wait for the submitted calls before Python exits."""
    if getattr(sys, "last_type", None) is KeyboardInterrupt:
        for dispatcher in list(_dispatchers):
            dispatcher.abort()
    for executor in list(_executors):
        executor.shutdown()
    for dispatcher in list(_dispatchers):
        dispatcher.join()


def _detach_in_child() -> None:
    """A child's copies of the sockets would keep the workers alive after their caller."""
    for dispatcher in _dispatchers:
        dispatcher.broken = ClusterError("this executor belongs to the parent process; create another one")
        for process in filter(None, (dispatcher.relay, dispatcher.relay.cluster)):
            process.socket.close()
    _executors.clear()
    _dispatchers.clear()


os.register_at_fork(after_in_child=_detach_in_child)
