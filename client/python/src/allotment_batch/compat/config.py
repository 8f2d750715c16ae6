"""`param`, `version` and `platform`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from .. import program, values
from .errors import translated, unsupported


class Param(Mapping[str, Any]):
    """The settings that `condor_config_val` reports. Numbers and booleans have their Python types."""

    def __getitem__(self, name: str) -> Any:
        if not isinstance(name, str) or not re.fullmatch(r"\w[\w.]*", name):
            raise KeyError(name)
        with translated():
            output = program.run("condor_config_val", name)
            if "Not defined" in output.stderr:
                raise KeyError(name)
            text = output.checked().strip()
        return values.read(text) if re.fullmatch(r"(?i)true|false|0|-?[1-9][0-9]*", text) else text

    def __setitem__(self, name: str, value: object) -> None:
        unsupported(f"setting param[{name!r}]")

    def __iter__(self) -> Iterator[str]:
        with translated():
            return iter(re.findall(r"(?m)^([\w.]+) = ?\S", program.run("condor_config_val", "-dump").checked()))

    def __len__(self) -> int:
        return sum(1 for _ in self)


param = Param()


def version() -> str:
    """Return the HTCondor version that Allotment follows, as `$CondorVersion: ... $`."""
    with translated():
        return program.run("condor_version").checked().splitlines()[0]


def platform() -> str:
    """Return this machine's platform, as `$CondorPlatform: ... $`."""
    with translated():
        return program.run("condor_version").checked().splitlines()[1]
