"""Expands macros and item lists by a dry run of `condor_submit`, whose job has the result as its executable."""

from __future__ import annotations

import re
from collections.abc import Mapping

from .. import program, submit_file, values

_OWN_COMMANDS = re.compile(r"(?i)(\$\w*\(\s*)(executable|transfer_executable)(?=\s*[):,])")


def expand(text: str, commands: Mapping[str, str], queue: str = "") -> list[str]:
    """Return `text` as it expands for each job of `queue`."""
    macros = {}
    for name, value in _used(f"{text}\n{queue}", commands).items():
        macros[f"allot_{name}" if name in ("executable", "transfer_executable") else name] = _renamed(value)
    macros |= {"transfer_executable": "false", "executable": f"/<{_renamed(text)}>"}
    source = f"{submit_file.assignments(macros)}queue {queue}\n"
    output = program.run("condor_submit", "-dry-run", "-", "-", stdin=source)
    if output.code != 0 and "make no job" in output.stderr:
        return []
    return [values.read(literal)[2:-1] for literal in re.findall(r"(?m)^Cmd ?= ?(.*)$", output.checked())]


def _renamed(text: str) -> str:
    """Redirect references to the commands that the dry run needs for itself."""
    return _OWN_COMMANDS.sub(r"\1allot_\2", text)


def _used(text: str, commands: Mapping[str, str]) -> dict[str, str]:
    """Return the commands that `text` may refer to. The others could fail the dry run, as a missing input does."""
    used: dict[str, str] = {}
    pending = [text]
    while pending:
        text = pending.pop()
        has_computed_name = re.search(r"\$\([\w.]*\$", text)
        for name in map(str.lower, commands if has_computed_name else re.findall(r"[(,]\s*([\w.-]+)", text)):
            if name in commands and name not in used:
                used[name] = commands[name]
                pending.append(commands[name])
    return used
