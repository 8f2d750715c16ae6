"""Measures the Python executor. `benches/executor.sh` runs this."""

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import median
from typing import Any

from allotment import Executor
from functions import pids, server, sh, timed

N_WORKERS = 2
N_CALLS = 20_000

Pool = tuple[Callable[[int], Any], Callable[[list[Any]], list[int]]]
"""Submits one call, and waits for several."""


def echo(number: int) -> int:
    return number


@contextlib.contextmanager
def pool_of(name: str) -> Iterator[Pool]:
    if name == "Ray":
        # Without these, Ray looks for its address by an outside route, and asks cloud metadata services.
        os.environ.update(RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER="0", RAY_USAGE_STATS_ENABLED="0")
        (Path.home() / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
        import ray

        with ray.init(num_cpus=N_WORKERS, include_dashboard=False, logging_level="error"):
            yield ray.remote(echo).remote, ray.get
    elif name == "Dask":
        from distributed import Client

        with Client(n_workers=N_WORKERS, threads_per_worker=1, dashboard_address=None, silence_logs=50) as client:
            yield lambda number: client.submit(echo, number, pure=False), client.gather
    else:
        with (Executor if name == "Allotment" else ProcessPoolExecutor)(N_WORKERS) as pool:
            yield lambda number: pool.submit(echo, number), lambda futures: [it.result() for it in futures]


def one_pool(name: str) -> None:
    """Prints the rate and the median round trip in milliseconds."""
    with pool_of(name) as (submit, gather):

        def run(count: int) -> None:
            assert gather([submit(number) for number in range(count)]) == list(range(count))

        run(5000)
        trip = median(timed(lambda: run(1)) for _ in range(1000))
        print(N_CALLS / timed(lambda: run(N_CALLS)), trip * 1e3)


def peak_mib(pid: int) -> int:
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) // 1024


def one_map(count: str) -> None:
    with Executor(N_WORKERS) as pool:
        began = time.perf_counter()
        assert sum(pool.map(echo, range(int(count)))) == sum(range(int(count)))
        peaks = [peak_mib(pid) for pid in (os.getpid(), *pids("^[^ ]*allot function executor"))]
        print(f"map of {int(count):,}: {time.perf_counter() - began:.1f} s; peak MiB of Python and allot: {peaks}")


def in_new_process(function: Callable[[str], None], argument: str) -> str:
    return sh(f"{sys.executable} -B {__file__} --child {function.__name__} {argument}").splitlines()[-1]


def calls() -> None:
    runs: dict[str, list[list[float]]] = {name: [] for name in ("Allotment", "Ray", "ProcessPoolExecutor", "Dask")}
    for name in [*runs] * 3:
        runs[name].append([float(it) for it in in_new_process(one_pool, name).split()])
    ray_rate, ray_trip = map(median, zip(*runs["Ray"]))
    for name, figures in runs.items():
        rate, trip = map(median, zip(*figures))
        print(f"{name}: {rate:.0f} calls/s, {rate / ray_rate:.2f} x Ray; {trip:.2f} ms, {trip / ray_trip:.2f} x Ray")


def memory() -> None:
    for count in ("100000", "1000000"):
        print(in_new_process(one_map, count))


def start() -> None:
    Path("requirements.txt").write_text(f"--no-index\n--find-links {sys.prefix}/wheels\nnumpy\n")
    cases: dict[str, dict[str, Any]] = {
        "the caller's interpreter": {},
        "a cached environment": {"python_env": "requirements.txt", "project": "."},
    }
    for name, options in cases.items():
        times = []
        for _ in range(12):
            began = time.perf_counter()
            with Executor(**options) as pool:
                prefix = pool.submit(lambda: sys.prefix).result()
                times.append(time.perf_counter() - began)
            assert (prefix != sys.prefix) == bool(options)
        print(f"first result with {name}: {median(times[1:]):.3f} s")


def large() -> None:
    data = os.urandom(10**6) * 1000
    with Executor(1, mem="2g") as pool:
        pool.submit(int).result()
        print(f"an argument of 1 GB: {timed(lambda: pool.submit(len, data).result()):.1f} s")
        print(f"a result of 1 GB: {timed(lambda: pool.submit(bytes, len(data)).result()):.1f} s")


def main() -> None:
    if sys.argv[1:2] == ["--child"]:
        return {it.__name__: it for it in (one_pool, one_map)}[sys.argv[2]](sys.argv[3])
    measurements = {it.__name__: it for it in (calls, memory, start, large)}
    with (
        server(5050, "allot master --data ~/master"),
        server(5051, "allot agent --work-dir ~/agent --hostname localhost"),
        server(9618, "allot batch --data ~/batch"),
        server(7090, "allot functions"),
    ):
        for name in sys.argv[1:] or measurements:
            measurements[name]()


if __name__ == "__main__":
    main()
