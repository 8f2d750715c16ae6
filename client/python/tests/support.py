"""Generators of values, and a cluster for the tests of one module."""

import functools
import os
import unittest

import numpy
from allotment._relay import LocalCluster

SMALL = {"cpus": 1, "mem": 256, "project": False}


def use_local_cluster():
    cluster = LocalCluster("cpus:16;mem:16384;gpus:1")
    unittest.addModuleCleanup(cluster.stop)
    os.environ.pop("ALLOT_CREDENTIALS", None)
    os.environ.update(cluster.variables)


class Node:
    def __init__(self, members):
        self.members = members


def random_value(rng, known, depth=0):
    """Nested values of all sizes. `known` collects the mutable ones, which reappear, also inside themselves."""
    length = rng.choice([0, 3, 100, 9000, 70_000, 131_000 + rng.randrange(150), 400_000])
    kind = rng.randrange(13 if depth < 3 else 8)
    if kind == 0 and known:
        return rng.choice(known)
    if kind < 4:
        return [rng.random(), None, rng.randbytes(length), "é" * length][kind]
    if kind < 8:
        array = numpy.frombuffer(rng.randbytes(length * 4), "u2").reshape(2, -1)
        array = rng.choice([array, array.copy(), array.copy().T, array[:, ::2]])
        known.append([array, array, bytearray(length), [f"word {n}" for n in range(length // 20)]][kind - 4])
        return known[-1]
    members = []
    known.append(members)
    members += [random_value(rng, known, depth + 1) for _ in range(rng.randrange(4))]
    return [members, tuple(members), dict(enumerate(members)), Node(members), functools.partial(max, *members)][
        kind - 8
    ]


def shape(value, seen):
    """A value's contents, and which of its mutable parts are the same object."""
    if isinstance(value, list | dict | Node | bytearray | numpy.ndarray):
        if id(value) in seen:
            return "again", seen[id(value)]
        seen[id(value)] = len(seen)
    if isinstance(value, numpy.ndarray):
        return value.shape, value.flags.writeable, value.flags.f_contiguous, value.tobytes()
    if isinstance(value, Node | functools.partial):
        return type(value).__name__, shape(value.members if isinstance(value, Node) else value.args, seen)
    if isinstance(value, list | tuple | dict):
        return type(value).__name__, [shape(it, seen) for it in (value.items() if isinstance(value, dict) else value)]
    return type(value).__name__, value
