"""Converts between Python values and ClassAd literals. All other expressions stay text."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Ad = dict[str, Any]
"""Attributes by name: `bool`, `int`, `float`, `str`, `list`, `dict`, `None` (undefined) or `Expression`."""

_STRING = r'"(?:[^"\\]|\\.)*"'
_QUOTED_NAME = r"'(?:[^'\\]|\\.)*'"
_NAME = r"[A-Za-z_][A-Za-z0-9_]*"
_KEYWORDS = {"true": True, "false": False, "undefined": None}
_ESCAPES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_QUOTED = {
    **{code: f"\\{code:03o}" for code in [*range(32), 127]},
    **{ord(char): f"\\{letter}" for letter, char in _ESCAPES.items()},
    **{ord(char): f"\\{char}" for char in '"\\'},
}


@dataclass(frozen=True)
class Expression:
    """An unevaluated ClassAd expression."""

    text: str

    def __str__(self) -> str:
        return self.text


def quote(text: str) -> str:
    """Return `text` as a ClassAd string literal, for use in a constraint or an attribute."""
    if "\0" in text:
        raise ValueError(f"a ClassAd string cannot contain NUL: {text!r}")
    return f'"{text.translate(_QUOTED)}"'


def _unquote(literal: str) -> str:
    def unescape(match: re.Match[bytes]) -> bytes:
        octal, letter = match.groups()
        return bytes([int(octal, 8)]) if octal else _ESCAPES.get(chr(letter[0]), "").encode() or letter

    return re.sub(rb"(?s)\\(?:([0-3]?[0-7]{1,2})|(.))", unescape, literal[1:-1].encode()).decode(errors="replace")


def attribute_name(name: str) -> str:
    """Return `name`, or raise `ValueError` if a command could mistake it for anything but one attribute."""
    if not re.fullmatch(_NAME, name):
        raise ValueError(f"{name!r} is not an attribute name: use letters, digits and _")
    return name


def write(value: object) -> str:
    """Return a Python value in ClassAd syntax."""
    if value is None:
        return "undefined"
    if isinstance(value, Expression):
        return value.text
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, int):
        return str(int(value))
    if isinstance(value, float):
        return repr(float(value)) if math.isfinite(value) else f'real("{value}")'
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, Mapping):
        return "[ " + "; ".join(f"{attribute_name(name)} = {write(item)}" for name, item in value.items()) + " ]"
    if isinstance(value, (list, tuple)):
        return "{ " + ",".join(map(write, value)) + " }"
    raise TypeError(f"a {type(value).__name__} cannot be a ClassAd value")


def split(text: str, separator: str) -> list[str]:
    """Split at a character outside strings and brackets. Raises `ValueError` if those are unbalanced."""
    parts, start, depth = [], 0, 0
    for token in re.finditer(rf"(?s){_STRING}|{_QUOTED_NAME}|.", text):
        depth += (token[0] in "([{") - (token[0] in ")]}")
        if depth < 0 or token[0] in "\"'":
            break
        if depth == 0 and token[0] == separator:
            parts.append(text[start : token.end()])
            start = token.end()
    else:
        if depth == 0:
            return [*parts, text[start:]]
    raise ValueError(f"unbalanced brackets or quotes in {text!r}")


def _members(text: str, separator: str) -> list[str]:
    return [member for part in split(text[1:-1], separator) if (member := part.removesuffix(separator).strip())]


def read_assignment(text: str) -> tuple[str, Any]:
    """Return the name and value of `name = expression`."""
    match = re.fullmatch(rf"(?s)\s*({_NAME})\s*=\s*(\S.*)", text)
    if match is None:
        raise ValueError(f"expected `name = expression`, found {text!r}")
    return match[1], read(match[2])


def read(text: str) -> Any:
    """Return the Python value of a literal, or else an `Expression`."""
    text = text.strip()
    if text.lower() in _KEYWORDS:
        return _KEYWORDS[text.lower()]
    if re.fullmatch(r"-?(0|[1-9][0-9]*)", text):
        return int(text)
    if re.fullmatch(r"-?[0-9]+(\.[0-9]*([eE][-+]?[0-9]+)?|[eE][-+]?[0-9]+)", text):
        return float(text)
    if re.fullmatch(rf"(?s){_STRING}", text):
        return _unquote(text)
    # `{1}[0]` and `[a=1].a` only begin like a literal.
    if text[:1] == "{" and split(text, "}") == [text, ""]:
        return [read(member) for member in _members(text, ",")]
    if text[:1] == "[" and split(text, "]") == [text, ""]:
        return dict(map(read_assignment, _members(text, ";")))
    return Expression(text)


def read_json(text: str) -> list[Ad]:
    """Return the ads that `-json` printed."""
    # Only the escaped slash tells an expression from a string, and decoding would drop it. No string holds NUL.
    return [_from_json(ad) for ad in json.loads(text.replace(r'"\/Expr(', r'"\u0000(') or "[]")]


def _from_json(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _from_json(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_from_json(item) for item in value]
    if isinstance(value, str) and value.startswith("\0("):
        text = value[2:].removesuffix(")/")
        try:
            return read(text)
        except ValueError:
            return Expression(text)
    return value
