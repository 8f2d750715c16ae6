"""`ClassAd` and `ExprTree`. They hold values and text; `classad_eval` checks and evaluates expressions."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator, Mapping
from typing import IO, Any

from .. import program, values
from ..values import Expression, quote
from .errors import ClassAdEvaluationError, ClassAdParseError, translated
from .names import Names

__all__ = ["ClassAd", "ExprTree", "Value", "parseAds", "parseOne", "quote", "unquote"]


class Value(Expression, enum.Enum):
    """The two ClassAd values that Python has no type for. Both are false."""

    Error = "error"
    Undefined = "undefined"

    def __bool__(self) -> bool:
        return False

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        return f"Value.{self.name}"


class ExprTree(Expression):
    """An expression. One that was taken from an ad is evaluated in that ad."""

    _scope: ClassAd | None = None

    def __init__(self, expr: str | Expression) -> None:
        if not isinstance(expr, (str, Expression)):
            raise TypeError(f"an expression must be a string, not {type(expr).__name__}")
        super().__init__(str(expr))
        if isinstance(expr, str):
            _evaluate(expr, {})

    @classmethod
    def _within(cls, scope: ClassAd, expression: Expression) -> ExprTree:
        tree = cls(expression)
        tree._scope = scope
        return tree

    def eval(self, scope: Mapping[str, Any] | None = None) -> Any:
        """Return the expression's value."""
        ad = ClassAd(self._scope if scope is None else scope)
        return ad._wrap(_evaluate(self.text, ad))

    def _number(self) -> int | float:
        value = self.eval()
        if not isinstance(value, (int, float)):
            raise ClassAdEvaluationError(f"{self.text} is {value!r}, which is not a number or boolean")
        return value

    def __bool__(self) -> bool:
        return bool(self.eval())

    def __int__(self) -> int:
        return int(self._number())

    def __float__(self) -> float:
        return float(self._number())

    def __repr__(self) -> str:
        return self.text


class ClassAd(Names[Any]):
    """A mapping of attributes. Literals are Python values, and other expressions are `ExprTree`s."""

    def __init__(self, input: str | Mapping[str, Any] | None = None) -> None:
        super().__init__()
        attributes = _read(input) if isinstance(input, str) else {} if input is None else input
        if not isinstance(attributes, Mapping):
            raise ClassAdParseError(f"expected `[name = expression; ...]` or a mapping, found {input!r}")
        self.update(attributes)
        if isinstance(input, str):
            _evaluate("true", self)

    def __setitem__(self, name: str, value: Any) -> None:
        super().__setitem__(values.attribute_name(name), self._wrap(value))

    def _wrap(self, value: Any) -> Any:
        if value is None:
            return Value.Undefined
        if isinstance(value, Expression):
            special = [member for member in Value if member.text == value.text.lower()]
            return special[0] if special else ExprTree._within(self, value)
        if isinstance(value, Mapping):
            return ClassAd(value)
        if isinstance(value, (list, tuple)):
            return [self._wrap(item) for item in value]
        if isinstance(value, (str, int, float)):
            return value
        raise TypeError(f"a {type(value).__name__} cannot be a ClassAd value")

    def lookup(self, attr: str) -> ExprTree:
        """Return an attribute as an expression, even if it is a literal."""
        return ExprTree._within(self, Expression(values.write(self[attr])))

    def eval(self, attr: str) -> Any:
        """Return an attribute's value."""
        value = self[attr]
        return value.eval() if isinstance(value, ExprTree) else value

    def printOld(self) -> str:
        """Return a `name = expression` line for each attribute."""
        return "".join(f"{name} = {values.write(value)}\n" for name, value in self.items())

    def __copy__(self) -> ClassAd:
        return ClassAd(self)

    def __repr__(self) -> str:
        return values.write(self)


def _read(text: str) -> Any:
    try:
        values.split(text, "")
        return values.read(text)
    except ValueError as error:
        raise ClassAdParseError(str(error)) from None


def _evaluate(text: str, scope: Mapping[str, Any]) -> Any:
    _read(text)
    # In parentheses it cannot be taken for an option, an assignment or another ad.
    with translated():
        output = program.run("classad_eval", "-quiet", values.write(scope), f"({text})")
    if output.code != 0:
        raise ClassAdParseError(output.stderr.strip().removeprefix("ERROR: "))
    return _read(output.stdout)


def unquote(input: str) -> str:
    """Return the text of a string literal."""
    text = _read(input)
    if not isinstance(text, str):
        raise ClassAdParseError(f"{input!r} is not a string literal")
    return text


def parseAds(input: str | IO[str]) -> Iterator[ClassAd]:
    """Read ads in brackets, or as `name = expression` lines with an empty line between ads."""
    text = (input if isinstance(input, str) else input.read()).strip()
    try:
        if text.startswith("["):
            return iter([ClassAd(part) for part in values.split(text, "]") if part])
        # In the line format, a backslash escapes nothing but a quote inside a string.
        text = re.sub(r'(?m)\\(?!"(?!\s*$))', r"\\\\", re.sub(r"(?m)^[ \t]*#.*\n?", "", text))
        blocks = [block.strip().split("\n") for block in re.split(r"\n\s*\n", text) if block.strip()]
        return iter([ClassAd(dict(map(values.read_assignment, lines))) for lines in blocks])
    except ValueError as error:
        raise ClassAdParseError(str(error)) from None


def parseOne(input: str | IO[str]) -> ClassAd:
    """Read ads as `parseAds` does, and merge them."""
    return ClassAd({name: value for ad in parseAds(input) for name, value in ad.items()})
