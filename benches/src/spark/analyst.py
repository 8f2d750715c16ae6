"""A Spark session for benchmarks: each line of input names a job, which prints one number."""

import os
import signal
import time
from collections.abc import Callable
from operator import add
from pathlib import Path

from pyspark import SparkContext  # type: ignore[import-not-found]

FOLDER = Path.cwd()
KILL_EVERY = 10


def first(spark: SparkContext, _: int) -> float:
    """How long ago one task ran."""
    [ran] = spark.parallelize([0], 1).map(lambda _: time.time()).collect()
    return time.time() - float(ran)


def shuffle(spark: SparkContext, n_records: int) -> float:
    """Records a second through a shuffle."""
    began = time.time()
    counts = spark.range(n_records, numSlices=16).map(lambda n: (n % 50_000, 1)).reduceByKey(add, 4)
    assert counts.values().sum() == n_records
    return n_records / (time.time() - began)


def executors(spark: SparkContext, n_executors: int) -> float:
    """Seconds until this many executors take tasks at the same time."""

    def executor_of(_: int) -> str:
        time.sleep(0.5)
        return os.getcwd()

    began = time.time()
    while len(set(spark.range(8, numSlices=8).map(executor_of).collect())) < n_executors:
        assert time.time() - began < 180, f"fewer than {n_executors} executors take tasks"
    return time.time() - began


def sleep(spark: SparkContext, n_tasks: int) -> float:
    """Seconds for tasks of one second each."""
    began = time.time()
    spark.range(n_tasks, numSlices=n_tasks).foreach(lambda _: time.sleep(1))
    return time.time() - began


def kills(spark: SparkContext, n_tasks: int) -> float:
    """How many executors were killed during a shuffle whose result is right."""
    began = time.time()

    def perilous(pair: tuple[int, int]) -> tuple[int, int]:
        time.sleep(0.25)
        try:
            (FOLDER / f"kill-{(time.time() - began) // KILL_EVERY}").touch(exist_ok=False)
        except FileExistsError:
            return pair
        # This worker's parent is Spark's Python daemon, whose parent is the executor.
        stat = Path(f"/proc/{os.getppid()}/stat").read_text()
        os.kill(int(stat.rsplit(")", 1)[1].split()[1]), signal.SIGKILL)
        return pair

    pairs = spark.range(n_tasks * 1000, numSlices=4).map(lambda n: (n % n_tasks, 1))
    counts = pairs.reduceByKey(add, n_tasks).map(perilous)
    assert counts.collectAsMap() == dict.fromkeys(range(n_tasks), 1000)
    return len(list(FOLDER.glob("kill-*")))


JOBS: dict[str, Callable[[SparkContext, int], float]] = {
    "ready": lambda _spark, _size: 0,
    "first": first,
    "executors": executors,
    "shuffle": shuffle,
    "sleep": sleep,
    "kills": kills,
}

# spark-submit, the parent of this process, does not hand its input on.
with open(f"/proc/{os.getppid()}/fd/0") as lines, SparkContext(appName="bench") as context:
    for line in lines:
        job, size = line.split()
        print("result", JOBS[job](context, int(size)), flush=True)
