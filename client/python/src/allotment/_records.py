"""The messages between Python and `allot`, as in `frameworks/functions/src/executor/record.rs`.

Each record from the caller starts with a `NUMBER`, except for the first one.
"""

import socket
import struct
from collections.abc import Iterator

READY = 1
"""The first record of a worker, or of the caller with its settings."""
CALL = 2
REPLY = 3
"""The bytes that a `NEED` has asked for. The caller repeats the request before them, for the worker's `allot`."""
BACKLOG = 4
"""The number of calls that the caller has yet to send."""
CONNECTED = 5
"""There is a new link to the framework. The caller confirms it, and sends its running calls again."""
STATUS = 6
"""The number of workers, and why calls wait."""
NOTE = 7
OUTCOME = 8
"""The following records belong to this call. Each attempt starts at the offset 0."""
FAILED = 9
"""The call has ended without a result from Python."""
STDOUT = 10
STDERR = 11
# Only `allot` sees the kinds 12, 13 and 19, which carry files.
NEED = 14
"""A worker asks for a part of an object, by its digest and an offset."""
EXITING = 15
"""The worker's process exits after this call."""
DONE = 16
"""An `ENDING`, and the rest of the pickled result."""
DATA = 17
"""A part of the pickled result. An empty one discards the parts before it."""
SUBMITTED = 18
"""The calls from this index on need the caller's files as they are now."""
EXCHANGE = 20
"""A running call sends its files, and with a 1 also fetches the caller's. The answer is 1 if it has sent any."""

RETURNED, RAISED, NOT_INITIALIZED = range(3)
"""How a call has ended."""

HEADER = struct.Struct(">BI")
NUMBER = struct.Struct(">Q")
POSITION = struct.Struct(">QQ")
REQUEST = struct.Struct(">32sQ")
ENDING = struct.Struct(">Bf")
"""How a call has ended, and its duration in seconds."""

GENERATION = struct.Struct(">cQ")
"""It precedes a call's payload once files have changed. It starts with one of the next two."""
NEEDS_FILES, HAS_FILES = b"G", b"H"

SETUP_DIGEST = bytes(32)
"""Names the object that each worker fetches before its first call."""
PART_LEN = 1 << 20


def record(kind: int, head: bytes = b"", data: bytes | bytearray | memoryview = b"") -> bytes:
    return b"".join((HEADER.pack(kind, len(head) + len(data)), head, data))


class RecordSocket:
    """A blocking socket that carries records."""

    def __init__(self, connected: socket.socket) -> None:
        connected.setblocking(True)
        self.socket = connected
        self._unread = bytearray()
        self._space = memoryview(bytearray(PART_LEN))

    def send(self, records: bytes) -> None:
        self.socket.sendall(records, socket.MSG_NOSIGNAL)

    def fill(self) -> None:
        """Wait for more bytes."""
        length = self.socket.recv_into(self._space)
        if not length:
            raise ConnectionResetError("allot has closed the connection")
        self._unread += self._space[:length]

    def arrived(self) -> Iterator[tuple[int, bytearray]]:
        """Take the records that are complete."""
        unread = self._unread
        while len(unread) >= HEADER.size:
            kind, length = HEADER.unpack_from(unread)
            end = HEADER.size + length
            if len(unread) < end:
                return
            data = unread[HEADER.size : end]
            del unread[:end]
            yield kind, data

    def receive(self, wanted: int) -> bytearray:
        """Wait for a record of one kind, and skip the others."""
        while True:
            for kind, data in self.arrived():
                if kind == wanted:
                    return data
            self.fill()
