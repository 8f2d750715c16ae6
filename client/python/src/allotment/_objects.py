"""Unpickles a call on a worker. Its large parts are files that the executor's workers on one agent share."""

from __future__ import annotations

import errno
import fcntl
import functools
import hashlib
import io
import marshal
import mmap
import os
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

Piece = bytes | tuple[bytes, int]
"""The bytes themselves, or an object's digest and length."""

DIVIDED = b"D"
"""Starts a payload that lists its pieces and buffers. Without buffers, its one piece is another such payload."""
MAPPED_LEN_MIN = 8 << 20
"""A smaller buffer is read, because each memory map takes a file descriptor."""
CACHE_LEN_MAX = 16 << 30
UNCHECKED_SECONDS_MAX = 60
"""An object that no call has used for longer may have left the page cache, so its digest is checked."""


def main_namespace() -> dict[str, Any]:
    return vars(sys.modules["__main__"])


def cached_function(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    return functools.lru_cache(**parameters)(function)


def _digest(file: io.FileIO) -> bytes:
    file.seek(0)
    digest = hashlib.sha256()
    while part := file.read(MAPPED_LEN_MIN):
        digest.update(part)
    return digest.digest()


class _JoinedFiles(io.RawIOBase):
    def __init__(self, files: Iterator[io.BytesIO | io.FileIO]) -> None:
        self._files = files
        self._current = next(files, None)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while self._current:
            if length := self._current.readinto(buffer):
                return length
            self._current.close()
            self._current = next(self._files, None)
        return 0


class ObjectCache:
    def __init__(self, directory: str, fetch: Callable[[bytes, int], bytearray]) -> None:
        os.makedirs(directory, exist_ok=True)
        # The agent deletes the directory some time after the last of these locks has ended.
        fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH)
        self._directory = directory
        self._fetch = fetch
        self._allowance = 0

    def load(self, payload: bytes | bytearray) -> Any:
        if not payload.startswith(DIVIDED):
            return pickle.loads(payload)
        pieces, buffers = marshal.loads(payload[1:])
        stream = io.BufferedReader(_JoinedFiles(map(self._open, pieces)))
        if buffers is None:
            return self.load(stream.read())
        unpickler = pickle.Unpickler(stream, buffers=map(self._buffer, buffers))
        while stream.peek(1):
            value = unpickler.load()
        return value

    def _buffer(self, piece: tuple[bytes, int]) -> bytearray | mmap.mmap:
        """A call can change its buffer, and no other call sees that."""
        with self._open(piece) as file:
            if piece[1] < MAPPED_LEN_MIN:
                return bytearray(file.read())
            return mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)

    def _open(self, piece: Piece) -> io.BytesIO | io.FileIO:
        if isinstance(piece, bytes):
            return io.BytesIO(piece)
        digest, length = piece
        path = os.path.join(self._directory, digest.hex())
        file = io.FileIO(path, "a+")
        try:
            # One worker downloads, and the others wait. If it is lost, the next one continues its file.
            fcntl.flock(file, fcntl.LOCK_EX)
            if time.time() - os.fstat(file.fileno()).st_mtime > UNCHECKED_SECONDS_MAX and _digest(file) != digest:
                file.truncate(0)
            if file.seek(0, os.SEEK_END) < length:
                self._download(file, digest, length)
            os.utime(file.fileno())
            fcntl.flock(file, fcntl.LOCK_UN)
        except OSError as error:
            file.close()
            cause = f"cannot store an argument of {length} bytes on {os.uname().nodename}: {error.strerror}"
            raise OSError(error.errno, f"{cause}; free space there, or avoid it with constraints") from None
        file.seek(0)
        return file

    def _download(self, file: io.FileIO, digest: bytes, length: int) -> None:
        """An object that does not fit must not leave the agent with a full disk."""
        try:
            self._make_room(length - file.tell(), str(file.name))
            if length - file.tell() > self._free_len():
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            while file.tell() < length:
                file.write(self._fetch(digest, file.tell()))
        except OSError:
            file.truncate(0)
            raise

    def _free_len(self) -> int:
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize

    def _make_room(self, length: int, kept: str) -> None:
        """Delete the least recently used objects beyond the limit, or beyond half of the room on the disk."""
        self._allowance -= length
        if self._allowance >= 0:
            return
        try:
            entries = sorted((it.stat().st_mtime, it.stat().st_size, it.path) for it in os.scandir(self._directory))
            used = sum(size for _, size, _ in entries)
            limit = min(CACHE_LEN_MAX, (used + self._free_len()) // 2)
            # A listing for each object would take quadratic time.
            self._allowance = limit // 64
            for _, size, path in entries:
                if used + length > limit and path != kept:
                    os.unlink(path)
                    used -= size
        except FileNotFoundError:
            pass  # Another worker is making room.
