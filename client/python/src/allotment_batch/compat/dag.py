"""Has `condor_submit_dag` write the submit file for `Submit.from_dag`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from .. import program, submit_file
from .errors import unsupported


def _key(name: str) -> str:
    return name.lower().replace("-", "").replace("_", "")


def _options(names: str) -> dict[str, str]:
    return {_key(name): f"-{name}" for name in names.split()}


_FLAGS = _options("force update_submit usedagdir import_env alwaysrunpost dontalwaysrunpost")
_VALUES = _options(
    "maxjobs maxidle maxpre maxpost priority config autorescue dorescuefrom batch-name include_env insert_env "
    "load_save outfile_dir insert_sub_file"
)
# Allotment always behaves as these ask.
_IMPLIED = _options("suppress_notification allowversionmismatch")


def submit_text(filename: str, options: Mapping[str, Any]) -> str:
    """Write `FILENAME.condor.sub` and return its text."""
    arguments = ["-no_submit"]
    for name, value in options.items():
        key = _key(name)
        if key in _VALUES:
            arguments += [_VALUES[key], _line(name, int(value) if isinstance(value, bool) else value)]
        elif key in _FLAGS:
            arguments += [_FLAGS[key]] if _is_set(name, value) else []
        elif key not in _IMPLIED or not _is_set(name, value):
            unsupported(f"the DAG option {name} = {value!r}")
    path = f"./{filename}" if filename.startswith("-") else filename
    program.run("condor_submit_dag", *arguments, _line("the DAG file name", path)).checked()
    return Path(f"{path}.condor.sub").read_text(encoding="utf-8")


def _line(name: str, value: object) -> str:
    text = submit_file.text_of(name, value)
    if "\n" in text or text.rstrip().endswith("\\"):
        raise ValueError(f"{name} cannot contain a newline or end with a backslash: {text!r}")
    return text


def _is_set(name: str, value: object) -> bool:
    text = str(value).lower()
    if text not in ("true", "1", "false", "0"):
        raise ValueError(f"the DAG option {name} must be true or false, not {value!r}")
    return text in ("true", "1")
