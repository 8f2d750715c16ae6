"""Adds the static `allot` to the wheel, if `packaging/build.sh` names one."""

import os
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ProgramHook(BuildHookInterface):
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        if program := os.environ.get("ALLOT_WHEEL_PROGRAM"):
            machine = os.environ["ALLOT_WHEEL_MACHINE"]
            build_data["tag"] = f"py3-none-manylinux_2_17_{machine}.musllinux_1_1_{machine}"
            build_data["pure_python"] = False
            build_data["shared_scripts"] = {program: "allot"}
