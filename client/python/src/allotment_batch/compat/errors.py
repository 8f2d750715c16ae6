"""HTCondor's exceptions. Each also derives from the built-in ones that either API version raises in its place."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from ..program import CommandError


class HTCondorException(Exception):
    """Base of the errors of `htcondor`."""


class HTCondorIOError(HTCondorException, OSError, RuntimeError, ValueError):
    """The queue or a file is unavailable, or the queue rejected the request."""


class HTCondorLocateError(HTCondorException, OSError, RuntimeError, ValueError):
    """There is no such daemon."""


class HTCondorValueError(HTCondorException, ValueError, RuntimeError):
    """An argument, submit description or constraint is invalid."""


class HTCondorTypeError(HTCondorException, TypeError, RuntimeError, ValueError):
    """An argument has the wrong type."""


class HTCondorEnumError(HTCondorException, ValueError, NotImplementedError):
    """Never raised; programs name it in `except`."""


class HTCondorInternalError(HTCondorException, RuntimeError, TypeError, ValueError):
    """Never raised; programs name it in `except`."""


class HTCondorReplyError(HTCondorException, RuntimeError, ValueError):
    """Never raised; programs name it in `except`."""


class ClassAdException(Exception):
    """Base of the errors of `classad`."""


class ClassAdParseError(ClassAdException, ValueError, SyntaxError, RuntimeError):
    """The text is not an expression or ad."""

    def __str__(self) -> str:
        # SyntaxError's own would print its unset `msg`.
        return Exception.__str__(self)


class ClassAdEvaluationError(ClassAdException, TypeError, RuntimeError):
    """The expression has no value of the wanted type."""


class Unsupported(HTCondorException, NotImplementedError):
    """HTCondor has this feature and Allotment does not."""


def unsupported(feature: str) -> NoReturn:
    """Raise `Unsupported`."""
    raise Unsupported(f"{feature} is not supported by Allotment")


def missing(module: str) -> Callable[[str], NoReturn]:
    """Return a module's `__getattr__`, which explains why a name is absent."""

    def explain(name: str) -> NoReturn:
        raise AttributeError(f"{module}.{name} is not supported by Allotment")

    return explain


@contextmanager
def translated() -> Iterator[None]:
    """Raise the native client's errors as HTCondor's."""
    try:
        yield
    except (HTCondorException, ClassAdException):
        raise
    except CommandError as error:
        # The commands exit with 1 for every error. Programs retry on HTCondorIOError, which cannot fix bad input.
        is_bad_input = re.search(r"line \d+: |ClassAd expression", str(error))
        raise (HTCondorValueError if is_bad_input else HTCondorIOError)(str(error)) from None
    except ValueError as error:
        raise HTCondorValueError(str(error)) from None
    except TypeError as error:
        raise HTCondorTypeError(str(error)) from error
