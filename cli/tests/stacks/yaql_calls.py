"""Generates calls of the YAQL functions that the manual lists, from the signatures of the `yaql` package."""

import json
import random
import re
from pathlib import Path

import yaql
from yaql.language import specs, yaqltypes

MANUAL = Path(__file__).parents[3] / "docs/reference/stack-templates.md"
TEXTS = ["''", "'-'", "a", "'a-b-c'", "'  é a  b '", "'-a--'", "'12'", "'a '"]
LISTS = ["[]", "[3, 1, 2, 1]", "[0]", "[b, a, '']", "[[1], [2, 3]]", "[[k, 1], [l, 2]]"]
NUMBERS = ["-7", "-2", "-1", "0", "1", "2", "3", "9"]
# The manual says that keys are sorted.
MAPS = ["{}", "{a => 1}", "{'-' => a, a => b}"]
VALUES = {
    "str": TEXTS,
    "int": NUMBERS,
    "bool": ["true", "false"],
    "Iterable": LISTS,
    "Sequence": LISTS,
    "Iterator": ["range(3)"],
    "Mapping": MAPS,
    "MappingRule": ["a => 1", "'' => b"],
    "Lambda": ["$", "$ = 1", "isString($)", "k", "$1 != $2", "$2"],
    "object": [*TEXTS[:4], "'12'", "0", "1", "2.5", "true", "null", "[1]"],
}


def listed_functions():
    table = MANUAL.read_text().split("| for | functions |")[1].split("\n\n")[0]
    return re.findall(r"`(\w+)`", table)


def values_of(parameter):
    kind = parameter.value_type
    values = VALUES.get(getattr(getattr(kind, "python_type", None), "__name__", type(kind).__name__))
    return values and values + ["null"] * (kind.nullable and values is TEXTS)


def call(name, function, rng):
    """One call, with some arguments left out, skipped or named. None if it needs a regex, set or date."""
    visible = [it for it in function.parameters.items() if not isinstance(it[1].value_type, yaqltypes.HiddenParameterType)]
    is_method = function.is_method and (not function.is_function or rng.random() < 0.5)
    arguments, by_name = [], False
    for key, parameter in sorted(visible, key=lambda it: (it[1].position is None, it[1].position)):
        values = values_of(parameter)
        if not values:
            return None
        by_name |= rng.random() < 0.25 and not function.no_kwargs and bool(arguments or not is_method)
        if key == "*":
            arguments += rng.choices(values, k=rng.randint(is_method, 3))
        elif key == "**":
            arguments.append(f"x => {rng.choice(values)}")
        elif parameter.default is specs.NO_DEFAULT or rng.random() < 0.6:
            arguments.append(f"{parameter.alias} => " * by_name + rng.choice(values))
        elif by_name or rng.random() < 0.7:
            by_name = True
        else:
            arguments.append("")
    text = f"{arguments.pop(0)}." if is_method else ""
    return f"{text}{name}({', '.join(arguments)})" + " -> [$2, $3, $x]" * (name == "let")


def generate(seed, per_signature):
    """The calls that the package can evaluate, each with its value."""
    rng, context = random.Random(seed), yaql.create_context()
    engine, found = yaql.YaqlFactory().create({"yaql.limitIterators": 200}), {}
    for name in listed_functions():
        functions = sorted((it for layer in context.collect_functions(name) for it in layer), key=lambda it: it.doc)
        n_before = len(found)
        for text in filter(None, (call(name, it, rng) for it in functions for _ in range(per_signature))):
            try:
                value = engine(text).evaluate({"data": 1}, context.create_child_context())
                found[text] = json.loads(json.dumps(value, default=sorted))
            except (yaql.language.exceptions.YaqlException, TypeError, ValueError, StopIteration):
                continue
        assert len(found) > n_before, f"no valid call of {name}"
    return found
