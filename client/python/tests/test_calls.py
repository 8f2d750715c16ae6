"""Calls on a local cluster. The oracles are a ledger that the calls write, and the standard process pool."""

import asyncio
import collections
import contextlib
import ctypes
import io
import itertools
import json
import os
import pickle
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
import unittest
import zlib
from concurrent import futures
from pathlib import Path

from allotment import ClusterError, Executor, RemoteError, WorkerLostError
from cluster import DEADLINE, eventually
from support import SMALL, random_value, shape, use_local_cluster

setUpModule = use_local_cluster

SCRIPT = """
import dataclasses, enum, functools, sys
MODEL, STATE, calls, lazy, factor = None, {}, 0, None, 3
class Colour(enum.Enum): RED = 1
@dataclasses.dataclass
class Point:
    x: int
    def scaled(self): return Point(self.x * factor)
class Refusal(Exception): pass
def load(name):
    global MODEL
    MODEL, STATE["name"] = name, name
def count():
    global calls, lazy
    calls += 1
    lazy = lazy or [calls]
    return MODEL, STATE, calls, lazy
def refuse(): raise Refusal("no", 2)
def append(items, item): items.append(item); return items
@functools.cache
def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
with Pool(1, initializer=load, initargs=["m"]) as pool:
    print([pool.submit(count).result() for _ in range(3)], MODEL, calls)
    point = pool.submit(Point(2).scaled).result()
    print(point == Point(6), pool.submit(Colour, 1).result() is Colour.RED, type(pool.submit(refuse).exception()) is Refusal)
    factor = 5
    print(point.scaled(), list(pool.map(functools.partial(append, []), "abc")), list(pool.map(fib, range(9), chunksize=4)))
    print(repr(pool.submit(sys.exit, 3).exception()), repr(pool.submit(input).exception()), list(pool.map(abs, [])))
    items = list(range(10_200))
    late = pool.map(abs, items)
    items.clear()
print(sum(late))
"""


def allot(*words):
    return subprocess.check_output([os.environ["ALLOT_PROGRAM"], *words], text=True)


def listed(name):
    return [row for row in json.loads(allot("ps", "-ojson")) if row["name"] == name]


def python(script):
    return subprocess.check_output([sys.executable, "-c", script], text=True, timeout=DEADLINE)


class Calls(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def pool(self, *args, **options):
        pool = Executor(*args, **SMALL | options)
        self.addCleanup(pool.shutdown)
        self.addCleanup(pool.terminate_workers)
        return pool

    def test_generated_calls_agree_with_their_ledger_through_crashes_and_cancellations(self):
        ledger = self.directory / "ledger"

        def call(number, action, data):
            with ledger.open("a") as file:
                file.write(f"{number}\n")
            is_first = action == "flaky" and ledger.read_text().split().count(str(number)) == 1
            if action == "killed" or is_first:
                os.kill(os.getppid() if number % 2 else os.getpid(), signal.SIGKILL)
                time.sleep(DEADLINE)
            if action == "segfault":
                ctypes.string_at(0)
            if action == "raise":
                raise KeyError(number)
            time.sleep(0.1 if action == "slow" else 0)
            return number, data

        weights = {"quick": 400, "slow": 5, "raise": 20, "flaky": 3, "killed": 1, "segfault": 1}
        for seed in range(int(os.environ.get("ALLOT_TEST_SEEDS", 2))):
            rng, pool, calls = random.Random(seed), self.pool(3, retries=1), []
            ledger.write_text("")
            for number, action in enumerate(rng.choices([*weights], weights.values(), k=600) + [*weights]):
                data = rng.randbytes(rng.choices([5, 100_000, 3_000_000], [200, 10, 1])[0])
                calls.append((pool.submit(call, number, action, data), action, data))
                if rng.random() < 0.1:
                    rng.choice(calls[-30:])[0].cancel()
                if rng.random() < 0.02:
                    futures.wait([rng.choice(calls[-30:])[0]], DEADLINE)
            self.assertFalse(futures.wait([future for future, *_ in calls], 3 * DEADLINE).not_done)
            runs = collections.Counter(map(int, ledger.read_text().split()))
            for number, (future, action, data) in enumerate(calls):
                with self.subTest(seed=seed, number=number, action=action):
                    self.assertEqual(future.cancelled(), runs[number] == 0)
                    if future.cancelled():
                        continue
                    if action in ("killed", "segfault"):
                        self.assertRaises(WorkerLostError, future.result)
                    elif action == "raise":
                        self.assertEqual(future.exception().args, (number,))
                    else:
                        self.assertTrue(future.result() == (number, data))
            pool.shutdown()

    def test_generated_values_come_back(self):
        values = [random_value(random.Random(seed), []) for seed in range(60)]
        expected = pickle.loads(pickle.dumps(values, 5))
        for seed, arrived in enumerate(self.pool(2).map(lambda it: it, values)):
            self.assertTrue(shape(arrived, {}) == shape(expected[seed], {}), f"seed {seed}")

    def test_a_script_prints_the_same_as_with_the_standard_process_pool(self):
        ours = "import allotment, functools; Pool = functools.partial(allotment.Executor, project=False)"
        self.assertEqual(
            python(ours + SCRIPT), python("from concurrent.futures import ProcessPoolExecutor as Pool" + SCRIPT)
        )

    def test_a_notebook_can_redefine_functions_and_sees_their_lines_in_tracebacks(self):
        cells = [
            "import allotment; pool = allotment.Executor(1, project=False); rate = 1",
            "def step(x):\n    return x / rate  # first",
            "print(pool.submit(step, 4).result()); rate = 0; print(pool.submit(step, 4).exception().__cause__)",
            "def step(x):\n    return 'second'",
            "print(pool.submit(step, 4).result())",
        ]
        shell = f"import IPython; shell = IPython.InteractiveShell(ipython_dir={str(self.directory)!r})"
        printed = python(f"{shell}; list(map(shell.run_cell, {cells!r}))")
        self.assertRegex(printed, r"(?s)^4\.0\n.*return x / rate  # first\n.*ZeroDivisionError.*second\n$")

    def test_output_arrives_while_a_call_runs_and_before_its_result(self):
        pool, gate, out, err = self.pool(), self.directory / "gate", io.StringIO(), io.StringIO()

        def talk():
            print("early")
            subprocess.run(["sh", "-c", f"until [ -e {gate} ]; do sleep 0.05; done; echo child >&2"])
            print("€" * 1_000_000, end="")

        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            future = pool.submit(talk)
            eventually("the first line arrives", out.getvalue)
            eventually("it is in the log", lambda: "early" in allot("logs", pool.name))
            gate.touch()
            future.result()
        self.assertTrue(out.getvalue() == "early\n" + "€" * 1_000_000)
        self.assertIn("child\n", err.getvalue())

    def test_each_failure_stays_with_its_call(self):
        class Odd(Exception):
            def __init__(self, first, second):
                super().__init__(first + second)

        def fail(error, *args):
            raise error(*args or [threading.Lock()])

        pool = self.pool(1, retries=0, time_limit=4)
        for call, kind, text in [
            ((fail, Odd, "a", "b"), RemoteError, "Odd: ab"),
            ((fail, ValueError), RemoteError, "in fail"),
            ((id, threading.Lock()), TypeError, "cannot pickle"),
            ((lambda: pool,), Exception, "cannot be sent to a worker"),
            ((lambda: [bytes(3_000_000), threading.Lock()],), TypeError, "cannot pickle"),
            ((time.sleep, 1000), futures.TimeoutError, "raise time_limit"),
            ((os._exit, 0), WorkerLostError, "1 attempt"),
        ]:
            error = pool.submit(*call).exception(DEADLINE)
            self.assertIsInstance(error, kind)
            self.assertIn(text, "".join(traceback.format_exception(error)))
            self.assertEqual(pool.submit(abs, -1).result(DEADLINE), 1)
        with self.assertRaisesRegex(WorkerLostError, "256 MiB of memory.*raise mem"):
            self.pool(retries=0).submit(lambda: len(b"x" * 2**30)).result(DEADLINE)

    def test_a_call_that_waits_says_why_and_can_be_cancelled(self):
        for options, reason in [
            ({"cpus": 99}, "cpus"),
            ({"gpus": 2}, "gpus"),
            ({"constraints": "rack=r9"}, "constraints"),
        ]:
            pool = self.pool(**options)
            with self.assertLogs("allotment") as logs:
                waiting = [pool.submit(int) for _ in range(7)]
                eventually("the wait is explained", lambda logs=logs: logs.output)
            self.assertRaisesRegex(futures.TimeoutError, reason, waiting[0].result, 0)
            for text in (pool.why(), logs.output[0], allot("why", pool.name)):
                self.assertIn(reason, text)
            self.assertEqual([(row["kind"], row["waiting"]) for row in listed(pool.name)], [("python", 7)])
            self.assertTrue(all(future.cancel() for future in waiting))
            pool.shutdown()
            self.assertEqual(listed(pool.name), [])

    def test_workers_grow_to_their_limit_are_reused_and_shrink_to_zero(self):
        pool, gate = self.pool(3, gpus=0.25, idle_timeout=2), self.directory / "gate"

        def hold():
            subprocess.run(["sh", "-c", f"until [ -e {gate} ]; do sleep 0.05; done"])
            return os.environ["MESOS_SANDBOX"], os.environ["ALLOT_GPU_SHARE"]

        held = [pool.submit(hold) for _ in range(8)]
        eventually("three calls run", lambda: "max_workers" in pool.why() and held[2].running())
        self.assertEqual([future.cancel() for future in held[:5]], [False] * 3 + [True] * 2)
        gate.touch()
        self.assertEqual([share for _, share in {future.result() for future in held[:3] + held[5:]}], ["0.25"] * 3)
        eventually("no worker is left", lambda: pool.n_workers == 0)

        async def use_asyncio():
            return await asyncio.get_running_loop().run_in_executor(pool, divmod, 7, 2)

        self.assertEqual(asyncio.run(use_asyncio()), (3, 1))

    def test_a_process_is_replaced_after_its_calls_and_a_dropped_executor_finishes_its_own(self):
        pool = Executor(1, max_tasks_per_child=3, **SMALL)
        name, pids = pool.name, [pool.submit(os.getpid) for _ in range(7)]
        del pool
        self.assertEqual([*collections.Counter(pid.result(DEADLINE) for pid in pids).values()], [3, 3, 1])
        eventually("the executor is gone", lambda: not listed(name))

    def test_a_map_reads_a_bounded_distance_ahead_and_runs_even_if_nobody_reads_it(self):
        pool, numbers, last = self.pool(2), itertools.count(), self.directory / "last"
        self.assertEqual(list(itertools.islice(pool.map(abs, numbers), 500)), list(range(500)))
        self.assertLess(next(numbers), 11_000)
        results = pool.map(abs, (6 // n for n in (3, 2, 1, 0)), buffersize=2)
        self.assertEqual(list(itertools.islice(results, 3)), [2, 3, 6])
        self.assertRaises(ZeroDivisionError, next, results)
        pool.map(lambda n: n == 10_100 and last.touch(), range(10_101))
        eventually("the last item has run", last.exists)

    def test_an_interrupted_or_killed_caller_leaves_nothing_running(self):
        script = """if True:
            import allotment, time
            with allotment.Executor(2, project=False) as pool:
                pool.map(lambda name: print(name) or time.sleep(1000), [pool.name] * 50)"""
        for number in (signal.SIGINT, signal.SIGKILL):
            with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True) as caller:
                name = caller.stdout.readline().strip()
                self.assertTrue(listed(name))
                caller.send_signal(number)
                caller.wait(DEADLINE)
            eventually("its workers are gone", lambda name=name: name not in allot("task", "list", "--wide"))

    def test_bad_options_are_rejected_with_their_values(self):
        for option, value in [
            *[("cpus", 0), ("cpus", "many"), ("mem", "4 bananas"), ("mem", -1), ("gpus", 1.5), ("role", "a b")],
            *[("constraints", "=x"), ("image", "Not An Image"), ("project", "/missing"), ("python_env", "absent.txt")],
            *[("time_limit", 0.5), ("retries", -1), ("checkpoint", ".."), ("idle_timeout", 0), ("max_workers", 0)],
        ]:
            with self.subTest(option), contextlib.chdir(self.directory), self.assertRaisesRegex(ValueError, str(value)):
                Executor(**{option: value})
        self.assertRaisesRegex(ClusterError, "(?s)Executor.local.*127.0.0.1:1", Executor, master="127.0.0.1:1")


class LargeValues(unittest.TestCase):
    def test_an_argument_and_a_result_of_one_gigabyte(self):
        data = os.urandom(1_000_003) * 1074
        with Executor(1, **SMALL | {"mem": "1500m"}) as pool:
            self.assertEqual(pool.submit(zlib.crc32, data).result(), zlib.crc32(data))
            self.assertTrue(pool.submit(lambda it: it, data).result() == data)
