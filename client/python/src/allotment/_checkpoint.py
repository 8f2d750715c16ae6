"""The results that a restarted script need not compute again.

A checkpoint is a directory with one append-only log for each executor, so concurrent scripts need no locks, which
home directories on NFS often lack. A log is a sequence of records: a `HEADER` and a pickle.
"""

from __future__ import annotations

import io
import logging
import mmap
import os
import struct
import time
import zlib
from pathlib import Path

MAGIC = b"ACK1"
HEADER = struct.Struct(">4s32sQI")
"""`MAGIC`, the call's key, the pickle's length, and the CRC-32 of the key and the pickle."""

log = logging.getLogger("allotment")


def directory_of(name: str | os.PathLike[str]) -> Path:
    if not isinstance(name, str) or os.sep in name:
        return Path(name).expanduser().absolute()
    if not name.strip(". "):
        raise ValueError(f"checkpoint={name!r} is not a valid name; use a word such as 'sweep', or a path")
    state = os.environ.get("XDG_STATE_HOME") or Path.home() / ".local/state"
    return Path(state, "allot/checkpoints", name).absolute()


class Checkpoint:
    def __init__(self, name: str | os.PathLike[str]) -> None:
        self._directory = directory_of(name)
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        status = self._directory.stat()
        if status.st_uid != os.geteuid() or status.st_mode & 0o002:
            raise PermissionError(f"other users can put pickles into the checkpoint {self._directory}; use your own")
        self._places: dict[bytes, tuple[Path, int]] = {}
        self._file: io.BufferedWriter | None = None
        self._path = self._directory / f"{time.time_ns()}-{os.urandom(4).hex()}.calls"
        self._is_synced, self._has_failed = True, False
        for path in sorted(self._directory.glob("*.calls")):
            if path.stat().st_size:
                self._index(path)

    def _index(self, path: Path) -> None:
        """Skip whatever is not a record, such as the torn end after a crash."""
        with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
            offset = 0
            while 0 <= (offset := data.find(MAGIC, offset)) <= len(data) - HEADER.size:
                _, key, length, _ = HEADER.unpack_from(data, offset)
                end = offset + HEADER.size + length
                if end <= len(data):
                    self._places[key] = path, offset
                offset = end if end <= len(data) and MAGIC.startswith(data[end : end + len(MAGIC)]) else offset + 1

    def get(self, key: bytes) -> bytes | None:
        if key not in self._places:
            return None
        path, offset = self._places[key]
        try:
            with path.open("rb") as file:
                file.seek(offset)
                _, _, length, checksum = HEADER.unpack(file.read(HEADER.size))
                pickled = file.read(length)
        except (OSError, struct.error):
            return None
        return pickled if zlib.crc32(pickled, zlib.crc32(key)) == checksum else None

    def add(self, key: bytes, pickled: bytes | bytearray) -> None:
        """The result survives the end of this process at once, and a power failure after `sync`."""
        if self._has_failed:
            return
        try:
            self._file = self._file or self._path.open("xb")
            offset = self._file.tell()
            self._file.write(HEADER.pack(MAGIC, key, len(pickled), zlib.crc32(pickled, zlib.crc32(key))))
            self._file.write(pickled)
            self._file.flush()
            self._places[key], self._is_synced = (self._path, offset), False
        except OSError as error:
            self._on_error(error)

    def sync(self) -> None:
        if self._file and not self._is_synced:
            self._is_synced = True
            try:
                os.fsync(self._file.fileno())
            except OSError as error:
                self._on_error(error)

    def close(self) -> None:
        self.sync()
        if self._file:
            # After a failed write, the buffer has bytes that cannot be written now either.
            self._file.raw.close()

    def _on_error(self, error: OSError) -> None:
        self._has_failed = True
        log.error(
            "allotment: cannot write to the checkpoint %s, so it lacks further results: %s", self._directory, error
        )
