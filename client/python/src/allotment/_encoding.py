"""Pickles a call so that its large parts are the same bytes in every call that has them.

Those parts become objects, which are named by their SHA-256, and which workers fetch. A large argument is pickled
before the call that contains it, with the same pickler. The call then refers to it through the pickler's memo, so
references between the arguments stay intact. `_objects` is the reverse.
"""

from __future__ import annotations

import functools
import hashlib
import marshal
import pickle
import sys
import types
import weakref
from collections.abc import Iterable
from typing import Any, NamedTuple

import cloudpickle

from ._objects import DIVIDED, Piece, cached_function, main_namespace

OBJECT_LEN_MIN = 128 * 1024
"""A smaller part travels with its call. pickle's own frames are smaller, so a larger write is one value's data."""
SEARCHED_ITEMS_MAX = 64
SEARCHED_DEPTH_MAX = 5
"""Large values are searched in plain containers up to this size and depth, which covers joblib's batches."""


class LargeObject:
    """The caller keeps one for as long as an unfinished call refers to it."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.digest = hashlib.sha256(data).digest()


class EncodedCall(NamedTuple):
    payload: bytes
    objects: dict[bytes, LargeObject]


_CACHED_FUNCTION: Any = type(functools.cache(int))
_MAIN_NAMESPACE = object()
"""Makes the functions of `__main__` share their globals on a worker, so that an initializer can set them."""


class _CallPickler(cloudpickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if value is _MAIN_NAMESPACE:
            return main_namespace, ()
        # cloudpickle drops the file name, which tracebacks need. Later formats depend on reference counts.
        if type(value) is types.CodeType:
            return marshal.loads, (marshal.dumps(value, 2),)
        # It would be pickled by its name, which the worker's `__main__` does not have.
        if type(value) is _CACHED_FUNCTION and value.__module__ == "__main__":
            return cached_function, (value.__wrapped__, value.cache_parameters())
        return super().reducer_override(value)


def _pickler(sink: object, **options: object) -> Any:
    pickler = _CallPickler(sink, 5, **options)
    pickler.globals_ref[id(vars(sys.modules["__main__"]))] = _MAIN_NAMESPACE
    return pickler


class _TooLarge(Exception):
    pass


class _SmallSink(bytearray):
    def write(self, data: Any) -> None:
        if len(self) + memoryview(data).nbytes >= OBJECT_LEN_MIN:
            raise _TooLarge
        self.extend(pickle.PickleBuffer(data).raw())


def _pickle_if_small(value: object, memo: object = None) -> bytes | None:
    sink = _SmallSink()
    pickler = _pickler(sink)
    if memo is not None:
        pickler.memo = memo
    try:
        pickler.dump(value)
    except _TooLarge:
        return None
    return bytes(sink)


def _large_values(value: Any, memo: object, seen: dict[int, object], depth: int = 0) -> list[object]:
    """Return the innermost large values in a large one."""
    members: Iterable[object] = ()
    if type(value) is functools.partial:
        members = (value.func, *value.args, *value.keywords.values())
    elif type(value) in (tuple, list, dict) and len(value) <= SEARCHED_ITEMS_MAX:
        members = value.values() if type(value) is dict else value
    found = []
    for member in members if depth < SEARCHED_DEPTH_MAX else ():
        if id(member) not in seen:
            seen[id(member)] = member
            if _pickle_if_small(member, memo) is None:
                found += _large_values(member, memo, seen, depth + 1)
    return found or [value]


class PickleStream:
    """Consecutive pickles, which may continue those of a `prefix`."""

    def __init__(self, encoder: CallEncoder, prefix: PickleStream | None) -> None:
        self.pieces: list[Piece] = list(prefix.pieces) if prefix else []
        self.buffers: list[Piece] = list(prefix.buffers) if prefix else []
        self.objects: dict[bytes, LargeObject] = dict(prefix.objects) if prefix else {}
        self.memo: object = prefix and prefix.memo
        self._encoder = encoder
        self._frames: list[bytes] = []

    def add(self, values: Iterable[object]) -> object:
        """Pickle the values, and return the memo."""
        pickler = _pickler(self, buffer_callback=self._is_in_band)
        if self.memo is not None:
            pickler.memo = self.memo
        for value in values:
            pickler.dump(value)
            self._end_piece()
        return pickler.memo

    def write(self, data: Any) -> None:
        view = pickle.PickleBuffer(data).raw()
        if len(view) < OBJECT_LEN_MIN:
            self._frames.append(bytes(view))
        else:
            self._end_piece()
            self.pieces.append(self._piece(data if type(data) is bytes else view))

    def finish(self) -> EncodedCall:
        payload = DIVIDED + marshal.dumps((self.pieces, self.buffers))
        if len(payload) >= OBJECT_LEN_MIN:
            payload = DIVIDED + marshal.dumps(([self._piece(payload)], None))
        return EncodedCall(payload, self.objects)

    def _is_in_band(self, buffer: pickle.PickleBuffer) -> bool:
        if len(buffer.raw()) < OBJECT_LEN_MIN:
            return True
        self.buffers.append(self._piece(buffer.raw()))
        return False

    def _end_piece(self) -> None:
        self.pieces.append(self._piece(b"".join(self._frames)))
        self._frames.clear()

    def _piece(self, data: bytes | memoryview) -> Piece:
        if len(data) < OBJECT_LEN_MIN:
            return bytes(data)
        stored = self._encoder.store(data)
        self.objects[stored.digest] = stored
        return stored.digest, len(data)


class CallEncoder:
    """Encodes the calls of one executor, and holds one copy of each object that they share."""

    def __init__(self) -> None:
        self._by_sample: weakref.WeakValueDictionary[tuple[int, bytes], LargeObject] = weakref.WeakValueDictionary()
        self._by_digest: weakref.WeakValueDictionary[bytes, LargeObject] = weakref.WeakValueDictionary()
        self._recent: set[int] = set()

    def store(self, data: bytes | memoryview) -> LargeObject:
        """The caller may have changed an array since its last call, and comparing is quicker than hashing."""
        sample = len(data), bytes(data[:: len(data) // 512 | 1])
        known = self._by_sample.get(sample)
        if known is None or not (known.data is data or known.data.startswith(data)):
            new = LargeObject(bytes(data))
            known = self._by_sample[sample] = self._by_digest.setdefault(new.digest, new)
        return known

    def prefix(self, function: object) -> PickleStream:
        """Pickle a function once for many calls."""
        stream = PickleStream(self, None)
        memo = stream.add([function])
        # The first pickler refers to the stream, and that cycle would keep the objects until a garbage collection.
        holder = _pickler(_SmallSink())
        holder.memo = memo
        stream.memo = holder.memo
        return stream

    def encode(self, call: object, prefix: PickleStream | None = None) -> EncodedCall:
        small = _pickle_if_small(call, prefix and prefix.memo)
        if small and not prefix:
            return EncodedCall(small, {})
        stream = PickleStream(self, prefix)
        if small:
            stream.pieces.append(small)
        else:
            # A pickle depends on those before it, so the values that calls share come first.
            values = sorted(_large_values(call, stream.memo, {}), key=lambda value: id(value) not in self._recent)
            self._recent = set(map(id, values))
            stream.add([*values, call])
        return stream.finish()
