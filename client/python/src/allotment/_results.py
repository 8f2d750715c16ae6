"""Pickles what a call has returned or raised."""

from __future__ import annotations

import functools
import io
import linecache
import pickle
import re
import sys
import traceback
from typing import Any

import cloudpickle


def _main_class(name: str, definition: bytes) -> Any:
    try:
        found: object = functools.reduce(getattr, name.split("."), sys.modules["__main__"])
    except AttributeError:
        found = None
    return found if isinstance(found, type) else pickle.loads(definition)


class ResultPickler(cloudpickle.Pickler):
    """Refers to the classes of the caller's script by their names.

    cloudpickle would replace their methods with the worker's copies, and a result from an earlier run's checkpoint
    would not be an instance of this run's class.
    """

    def reducer_override(self, value: object) -> Any:
        if isinstance(value, type) and value.__module__ == "__main__" and "<" not in value.__qualname__:
            try:
                definition = cloudpickle.dumps(value)
            except Exception:
                # Its methods may use a connection that the initializer has opened.
                definition = f"c__main__\n{value.__qualname__}\n.".encode()
            return _main_class, (value.__qualname__, definition)
        return super().reducer_override(value)


def describe_exception(error: BaseException, hint: str) -> tuple[str, str, bytes]:
    """Return its last line, its traceback, and its pickle if it has one."""
    below_worker = error.__traceback__ and error.__traceback__.tb_next
    text = "".join(traceback.format_exception(type(error), error, below_worker)) + hint
    pickled = io.BytesIO()
    try:
        ResultPickler(pickled, 5).dump(error)
    except Exception:
        pickled.truncate(0)
    return "".join(traceback.format_exception_only(error)).strip(), text, pickled.getvalue()


def _quote_source(frame: re.Match[str]) -> str:
    line = linecache.getline(frame[1], int(frame[2])).strip()
    return frame[0] + (line and f"    {line}\n")


def load_exception(data: bytes | bytearray) -> BaseException:
    from concurrent.futures.process import _RemoteTraceback

    from ._errors import RemoteError

    summary, text, pickled = pickle.loads(data)
    try:
        loaded = pickle.loads(pickled)
    except Exception:
        loaded = None
    error = loaded if isinstance(loaded, BaseException) else RemoteError(summary)
    # Only the caller has the text of a notebook's cells, or of a script that is not on a shared file system.
    text = re.sub(r'(?m)^  File "(.+)", line (\d+), in .*\n(?!    )', _quote_source, text)
    error.__cause__ = _RemoteTraceback(f'\n"""\n{text}"""')  # type: ignore[arg-type]
    return error
