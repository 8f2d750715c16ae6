"""Runs the `allot` binary under the name of one of its HTCondor commands. No shell is involved."""

from __future__ import annotations

import os
import shutil
import subprocess
import sysconfig
from collections.abc import Mapping
from dataclasses import dataclass


class CommandError(Exception):
    """The `allot` binary could not be run, or reported an error."""


@dataclass(frozen=True)
class Output:
    """The exit code and output of a command."""

    command: str
    code: int
    stdout: str
    stderr: str

    def checked(self) -> str:
        """Return stdout, or raise `CommandError` if the command failed."""
        if self.code != 0:
            reason = self.stderr.strip().removeprefix("ERROR: ") or f"exit code {self.code}"
            raise CommandError(f"{self.command}: {reason}")
        return self.stdout


def find_program() -> str:
    """Return the path of `allot`. The wheel's is found even if its environment is not activated."""
    name = os.environ.get("ALLOT_PROGRAM") or "allot"
    scripts = [sysconfig.get_path("scripts"), sysconfig.get_path("scripts", "posix_user")]
    program = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), *scripts]))
    if program is None:
        raise CommandError(f"cannot find the program {name!r}: add it to PATH, or set ALLOT_PROGRAM to its path")
    return program


def run(command: str, *arguments: str, stdin: str = "", env: Mapping[str, str] | None = None) -> Output:
    """Run a command such as `condor_q` to its end."""
    program = find_program()
    # Encoded here, because the binary reads UTF-8 whatever the locale is.
    argv = [word.encode() for word in (command, *arguments)]
    try:
        done = subprocess.run(argv, executable=program, input=stdin.encode(), capture_output=True, env=env)
    except OSError as error:
        raise CommandError(f"cannot run {program} as {command}: {error.strerror}") from error
    return Output(command, done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace"))
