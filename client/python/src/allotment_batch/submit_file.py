"""Writes submit files in which no name, value or item can become a statement of its own."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping

from .values import Expression

SEPARATOR = "\x1f"
"""Separates the values of an item, so that they can contain blanks and commas."""

_STATEMENTS = {"queue", "if", "elif", "else", "endif", "include"}


def command_name(name: str) -> str:
    """Return the name of a command or macro, with `MY.` in place of `+`."""
    if not re.fullmatch(r"\+?[A-Za-z0-9_][A-Za-z0-9_.-]*", name) or name.lower() in _STATEMENTS:
        raise ValueError(f"{name!r} is not a submit command or macro name")
    return f"MY.{name[1:]}" if name.startswith("+") else name


def text_of(name: str, value: object) -> str:
    """Return the value of a command or item as text."""
    if isinstance(value, (bytes, os.PathLike)):
        value = os.fsdecode(value)
    if not isinstance(value, (str, int, float, Expression)):
        raise TypeError(f"{name} must be a string, number, path or expression, not {type(value).__name__}")
    if re.search("[\0\r]", str(value)):
        raise ValueError(f"{name} cannot contain NUL or a carriage return: {value!r}")
    return str(value)


def assignments(commands: Mapping[str, object]) -> str:
    """Return a `name = value` statement for each command. Macros in the values are left to `condor_submit`."""
    lines = []
    for name, value in commands.items():
        name, text = command_name(name), text_of(name, value)
        if "\n" in text or text.rstrip().endswith("\\"):
            tag = "end"
            while f"@{tag}" in text:
                tag += "x"
            lines.append(f"{name} @={tag}\n{text}\n@{tag}\n")
        else:
            lines.append(f"{name} = {text}\n")
    return "".join(lines)


def queue_statement(count: int, items: Iterable[Mapping[str, object]] | None, *, literal: bool = True) -> str:
    """Return a statement that queues `count` jobs for each item. Macros in the items expand unless `literal`."""
    if not isinstance(count, int) or count < 1:
        raise ValueError(f"count must be a positive integer, not {count!r}")
    if items is None:
        return f"queue {count:d}\n"
    rows = list(items)
    if not rows:
        raise ValueError("there are no items, so there are no jobs to submit")
    # Through variables of our own, an item can have any name, such as `from` or `+Attribute`.
    variables = {name: f"allot_item_{n}" for n, name in enumerate(rows[0])}
    lines = [f"queue {count:d} {','.join(['allot_first', *variables.values(), 'allot_last'])} from ("]
    for n, row in enumerate(rows):
        if row.keys() != variables.keys():
            raise ValueError(f"item {n} has the names {list(row)}, but the first item has {list(variables)}")
        # The outer columns keep a row from looking empty, like a comment or like the end of the list.
        lines.append(SEPARATOR.join([".", *(_cell(name, row[name], literal) for name in variables), "."]))
    return assignments({name: f"$({variable})" for name, variable in variables.items()}) + "\n".join(lines) + "\n)\n"


def _cell(name: str, value: object, literal: bool) -> str:
    text = text_of(name, value)
    if "\n" in text or SEPARATOR in text or (literal and "$$(" in text):
        raise ValueError(f"the item value {name} = {text!r} cannot contain a newline, U+001F or `$$(`")
    if text != text.strip():
        raise ValueError(f"the item value {name} = {text!r} cannot begin or end with white space")
    return text.replace("$", "$(DOLLAR)") if literal else text
