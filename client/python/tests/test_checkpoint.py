"""A script is edited, killed and restarted. Running it without an executor gives the right results."""

import os
import random
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

from allotment._checkpoint import Checkpoint
from allotment._fingerprint import Fingerprints
from cluster import DEADLINE
from support import use_local_cluster

FILES = {
    "base.py": "OFFSET = 100",
    "helper.py": "import threading\nfrom base import OFFSET\nlock = threading.Lock()\ndef shift(x): return x + OFFSET + 200",
    "package/__init__.py": "",
    "package/inner.py": "from .deep import VALUE",
    "package/deep.py": "VALUE = 300",
    "late.py": "VALUE = 400",
    "script.py": """
import abc, collections, dataclasses, enum, functools, math, os, pathlib, re, sys, typing
import allotment, numpy, package.inner
from helper import shift
SCALE, UNUSED = 500, "unused"
class Mode(enum.Enum): FAST = 600
Pair = collections.namedtuple("Pair", "a b")
@dataclasses.dataclass(frozen=True)
class Score(abc.ABC):
    value: typing.Optional[float] = None
    @property
    def bonus(self): return 700
def depth(n): return 800 if n == 0 else depth(n - 1)
def make(closed):
    def work(n, words, array, default=900, *, named):
        import late
        print("computed")
        total = shift(n) + SCALE + Mode.FAST.value + Score().bonus + depth(2) + closed + default + named.b
        return Score(total + package.inner.VALUE + late.VALUE + math.fsum(array) + ("a" in {"a", "b", "c"}) + len(words))
    return work
words = {"x", "y", "z", pathlib.Path("p"), re.compile("r"), frozenset("abc")}
work = functools.partial(make(110), words=words, array=numpy.full(30_000, 120), named=Pair(1, 130))
with allotment.Executor(1, checkpoint="./saved", project=False) as pool:
    results = [pool.submit(work, 0).result(), *pool.map(work, [1, 2])]
    if sys.argv[1:]:
        os.kill(os.getpid(), 9)
    results += pool.map(work, [3, 4])
sys.stdout = None
assert results == list(map(work, range(5))), results
""",
}


class Resuming(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def n_computed(self, files, *arguments):
        for name, text in files.items():
            (self.directory / name).parent.mkdir(exist_ok=True)
            (self.directory / name).write_text(text)
            # An edit within one second that keeps the size would not invalidate the bytecode.
            os.utime(self.directory / name, (0, hash(text) % 2**30))
        command = [sys.executable, "script.py", *arguments]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=DEADLINE)
        self.assertEqual(done.returncode, -9 if arguments else 0, done.stderr)
        return done.stdout.count("computed")

    def test_only_the_calls_that_are_new_or_changed_are_computed(self):
        use_local_cluster()
        self.assertEqual([self.n_computed(FILES, "die"), self.n_computed(FILES)], [3, 2])
        harmless = [("\nimport abc", "# A comment.\n\n\nimport abc"), ("unused", "edited"), ('"x", "y"', '"y", "x"')]
        relevant = [(str(number), str(number + 1)) for number in [*range(100, 1000, 100), 110, 120, 130]]
        for edit in harmless + relevant:
            files = {name: text.replace(*edit) for name, text in FILES.items()}
            self.assertNotEqual(files, FILES)
            self.assertEqual(self.n_computed(files), 5 if edit in relevant else 0, edit)

    def test_a_module_that_is_edited_after_the_start_is_not_remembered_as_its_new_version(self):
        def call():
            import edited

            return edited

        running, path = Fingerprints(), self.directory / "edited.py"
        path.touch()
        os.utime(path, (0, time.time()))
        with mock.patch("sys.path", [str(self.directory), *sys.path]):
            self.assertNotEqual(running.of(call), Fingerprints().of(call))
            self.assertEqual(Fingerprints().of(call), Fingerprints().of(call))

    def test_damage_costs_only_the_results_that_it_touches(self):
        rng, written = random.Random(1), Checkpoint(self.directory)
        results = {rng.randbytes(32): rng.randbytes(rng.randrange(1, 200)) + b"ACK1" for _ in range(20)}
        for key, result in results.items():
            written.add(key, result)
        written.close()
        (log,) = self.directory.iterdir()
        whole = log.read_bytes()
        for at in rng.choices(range(len(whole)), k=300):
            for damaged in (whole[:at], whole[:at] + rng.randbytes(1) + whole[at + 1 :]):
                log.write_bytes(damaged)
                read = Checkpoint(self.directory)
                found = {key: result for key in results if (result := read.get(key))}
                self.assertLessEqual(found.items(), results.items())
                self.assertGreaterEqual(len(found), sum(result in damaged for result in results.values()) - 1)
