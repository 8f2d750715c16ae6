"""Notices the work that a call leaves for later. A worker stops without waiting for it."""

import atexit
import sys
import threading
from collections.abc import Callable
from typing import Any

from ._sources import is_installed


class UnfinishedWork:
    """Only the user's own code counts, because libraries keep idle threads and clean up at exit."""

    def __init__(self) -> None:
        self._notes: list[str] = []
        self._n_threads = 1
        self._register = atexit.register
        vars(atexit)["register"] = self._on_register

    def take_notes(self) -> list[str]:
        if self._n_threads != (n_threads := threading.active_count()):
            self._n_threads = n_threads
            if any(map(_runs_own_code, threading.enumerate())):
                self._notes.append(
                    "a call has left a thread running, and a worker stops without waiting for it; "
                    "join it in the call, or its files may be lost"
                )
        notes, self._notes = self._notes, []
        return notes

    def _on_register(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Callable[..., Any]:
        if _is_own(sys._getframe(1).f_code):
            self._notes.append("a worker stops without running your atexit handlers; write their files in a call")
        return self._register(function, *args, **kwargs)


def _is_own(code: object) -> bool:
    path = getattr(code, "co_filename", None)
    return isinstance(path, str) and not path.startswith("<frozen ") and not is_installed(path)


def _runs_own_code(thread: threading.Thread) -> bool:
    functions = (getattr(thread, "_target", None), getattr(thread, "function", None), thread.run)
    return not thread.daemon and any(_is_own(getattr(it, "__code__", None)) for it in functions)
