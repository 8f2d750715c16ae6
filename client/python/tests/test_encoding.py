"""Generated calls arrive as they do through one plain pickle, and their shared parts are fetched once."""

import ctypes
import functools
import os
import pickle
import random
import shutil
import subprocess
import tempfile
import unittest
from unittest import mock

import numpy
import pandas
from allotment._encoding import OBJECT_LEN_MIN, CallEncoder
from allotment._objects import ObjectCache
from support import Node, random_value, shape

CLONE_NEWNS = 0x20000


class Encoding(unittest.TestCase):
    def setUp(self):
        self.directory = self.enterContext(tempfile.TemporaryDirectory())
        self.encoder, self.cache, self.fetched = CallEncoder(), ObjectCache(self.directory, self.fetch), 0

    def fetch(self, digest, offset):
        part = self.encoded.objects[digest].data[offset : offset + 100_000]
        self.fetched += len(part)
        return part

    def send(self, call, prefix=None):
        self.encoded = self.encoder.encode(call, prefix)
        self.assertLess(len(self.encoded.payload), OBJECT_LEN_MIN)
        return self.cache.load(self.encoded.payload)

    def test_values_and_the_references_between_them_arrive_as_with_pickle(self):
        for seed in range(300):
            rng, known = random.Random(seed), []
            call = tuple(random_value(rng, known) for _ in range(3))
            arrived = self.send(call, self.encoder.prefix(call[0]) if seed % 2 else None)
            self.assertTrue(shape(arrived, {}) == shape(pickle.loads(pickle.dumps(call, 5)), {}), f"seed {seed}")

    def test_a_shared_value_travels_once_wherever_it_is(self):
        words = [f"word {n}" for n in range(30_000)]
        frame = pandas.DataFrame({"a": range(30_000), "b": words})
        values = [os.urandom(500_000), numpy.arange(2e6), words, dict.fromkeys(words, "x"), Node(words), frame]
        places = [
            lambda big, other: (len, (other, big), {}),
            lambda big, other: (len, (other,), {"data": big}),
            lambda big, other: (len, ((other, big),), {}),
            lambda big, other: (functools.partial(len, other, big), (), {}),
            lambda big, other: (lambda: big, (other,), {}),
            lambda big, other: (len, ([(len, (other, big), {})] * 2,), {}),
        ]
        for big in values:
            for number, place in enumerate(places):
                self.send(place(big, 0))
                self.fetched = 0
                for other in ("x", ["a", ["b"]], 2**70):
                    self.send(place(big, other))
                self.assertEqual(self.fetched, 0, f"{type(big)} in place {number}")

    def test_a_change_reaches_later_calls_only_if_the_caller_has_made_it(self):
        array = numpy.zeros(2_000_000)
        self.send(array)[:] = 5
        array[12_345] = 1
        self.assertEqual(self.send(array).sum(), 1)
        array[12_345] = 0
        self.assertEqual(self.send(array).sum(), 0)

    def test_the_cache_stays_within_its_limit(self):
        with mock.patch("allotment._objects.CACHE_LEN_MAX", 1_000_000):
            for _ in range(20):
                data = [os.urandom(400_000) for _ in range(3)]
                self.assertTrue(self.send(data) == data)
                self.assertLessEqual(sum(it.stat().st_size for it in os.scandir(self.directory)), 1_000_000)

    def test_an_object_that_does_not_fit_leaves_the_disk_usable(self):
        self.assertEqual(ctypes.CDLL(None).unshare(CLONE_NEWNS), 0)
        subprocess.check_call(["mount", "--make-rprivate", "/"])
        subprocess.check_call(["mount", "-t", "tmpfs", "-o", "size=1m", "small", self.directory])
        self.addCleanup(subprocess.check_call, ["umount", self.directory])
        self.assertRaisesRegex(OSError, "2000000 bytes .* No space", self.send, bytes(2_000_000))
        self.assertEqual((self.fetched, shutil.disk_usage(self.directory).used), (0, 0))
        self.assertEqual(len(self.send(bytes(300_000))), 300_000)
