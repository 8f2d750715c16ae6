"""Generates the lives of Compose projects: files that omit most keys, and what happens to them."""

import copy
import random
from dataclasses import dataclass
from pathlib import Path

import host
import image
from cases import Json

DATA = Path("/srv")
"""Only Docker's host and one of the agents have its files."""

_CHECK = {"test": ["CMD", "sh", "-c", image.CHECK], "interval": "1s", "retries": 2}
_IMAGES = ["plain", "plain", "plain", "volume", "volume", "stop-signal", "healthcheck"]
_MOUNTS = ["none", "none", "named", "named", "named", "anonymous", "relative", "absolute", "external", "driver"]
_VERBS = ["crash", "restart", "edit", "edit", "mount", "name", "rename", "remove", "down", "config"]


@dataclass(frozen=True)
class Step:
    verb: str
    """`up`, `config`, `down`, `restart`, `crash` or `write`."""
    project: str
    service: str = ""
    file: Json | None = None
    change: str = ""


class Life:
    """The same seed gives the same steps."""

    def __init__(self, seed: int) -> None:
        self.name, self._rng = f"life{seed}", random.Random(seed)
        self.control, self.data = host.VOLUMES / self.name, DATA / self.name
        self._files: dict[str, Json] = {}
        self.steps: list[Step] = []
        for letter in "ab"[: self._rng.choice([1, 1, 2])]:
            project = self.name + letter
            self._files[project] = {"name": project, "services": {}, "volumes": {}}
            for service in ["db", "web"][: self._rng.choice([1, 2])]:
                self._add_service(project, service)
            self._up(project, "first")
        for _ in range(3):
            self.steps.append(Step("write", ""))
            self._change(self._rng.choice(sorted(self._files)))

    def _up(self, project: str, change: str, verb: str = "up") -> None:
        self.steps.append(Step(verb, project, file=copy.deepcopy(self._files[project]), change=change))

    def _add_service(self, project: str, name: str) -> None:
        rng = self._rng
        environment = {"NAME": f"{project}-{name}", "SAVE": rng.choice(["0", "0", "7"])}
        service: Json = {
            "image": image.name(rng.choice(_IMAGES)),
            "command": ["sh", "/control/life.sh"],
            "environment": environment,
            "volumes": [f"{self.control}:/control"],
        }
        if rng.random() < 0.4:
            service["restart"] = rng.choice(["unless-stopped", "always", "on-failure", "no"])
        if rng.random() < 0.15:
            service["stop_grace_period"] = rng.choice(["3s", "20s"])
        if rng.random() < 0.25:
            service["healthcheck"] = rng.choice([_CHECK, _CHECK, {"retries": 1}, {"disable": True}])
        environment["LOAD"] = rng.choice(["0", "5"])
        self._files[project]["services"][name] = service
        self._mount(project, service, "/data")

    def _mount(self, project: str, service: Json, target: str) -> None:
        rng, volumes = self._rng, self._files[project]["volumes"]
        kind, key = rng.choice(_MOUNTS), rng.choice(["data", "data", "files"])
        if kind == "none" or any(it.endswith(target) for it in service["volumes"]):
            return
        if kind == "named":
            volumes.setdefault(key, {})
        elif kind == "external":
            # The first project may not have made it.
            key = "theirs"
            volumes[key] = {"external": True, "name": f"{self.name}a_data"}
        elif kind == "driver":
            key = "bound"
            volumes[key] = {"driver_opts": {"type": "none", "o": "bind", "device": str(self.data)}}
        source = {"anonymous": "", "relative": f"./{key}:", "absolute": f"{self.data}:"}.get(kind, f"{key}:")
        service["volumes"].append(source + target)

    def _change(self, project: str) -> None:
        rng, file = self._rng, self._files[project]
        verb, services = rng.choice(_VERBS), file["services"]
        name = rng.choice(sorted(services))
        if verb in ("crash", "restart"):
            self.steps.append(Step(verb, project, name))
        elif verb == "down":
            self.steps.append(Step(verb, project))
        elif verb == "edit":
            services[name]["environment"]["VERSION"] = str(len(self.steps))
        elif verb == "mount":
            self._mount(project, services[name], "/extra")
        elif verb == "name" and "data" in file["volumes"]:
            file["volumes"]["data"] = {"name": f"{project}-{len(self.steps)}"}
        elif verb == "rename":
            services[f"{name}2"] = services.pop(name)
            services[f"{name}2"]["environment"]["NAME"] += "2"
        elif verb == "remove" and len(services) > 1:
            removed = services.pop(name)
            self._up(project, verb)
            services[name] = removed
        if verb != "restart":
            self._up(project, verb, "config" if verb == "config" else "up")


LIVES = [Life(seed) for seed in range(1, 41)]
