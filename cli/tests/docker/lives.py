"""Compares the lives of Compose projects under Allotment and under Docker Compose. See docs/testing.md."""

import argparse
import itertools
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import dockerd
import host
import image
from cases import Json
from life_cases import DATA, LIVES, Life, Step

_ANSWERS = Path(__file__).with_name("lives.json")
_QUIET_SECONDS = 8
"""Compose's containers have settled when none has started or got a signal for this long."""
_COMMAND_SECONDS = 90
_SETTLE_SECONDS = 30
"""A container of Allotment's that is not as Compose's after this long never will be."""
_PARALLEL = 20
_DATA_ON_TWO_HOSTS = "bring both to one host"

Command = Callable[[Step, Path], bool]
"""Performs a step in its project's directory, and returns whether it was accepted."""


def _succeeds(directory: Path, *command: str, text: str | None = None) -> tuple[bool, str]:
    try:
        done = subprocess.run(command, cwd=directory, input=text, capture_output=True, text=True, timeout=_COMMAND_SECONDS, check=False)
    except subprocess.TimeoutExpired:
        return False, "it has not ended"
    with (directory / "log").open("a") as log:
        print("$", *command, f"\n{done.stderr}", file=log, end="")
    return done.returncode == 0, done.stdout + done.stderr


class Containers:
    """Gives orders to the containers of a life, and reads their reports."""

    def __init__(self, life: Life) -> None:
        self._life, self._numbers, self._n_events = life, itertools.count(), 0
        self.step = 0
        (life.control / "reports").mkdir(parents=True)
        shutil.copy(Path(__file__).with_name("life.sh"), life.control)
        (life.control / "events").touch()
        life.data.mkdir()
        (life.data / "old").touch()
        subprocess.run(["chmod", "-R", "a+rwX", life.control, life.data], check=True)
        self.order("report")

    def order(self, text: str) -> Path:
        """Returns the file that gets the reports."""
        number, draft = next(self._numbers), self._life.control / "draft"
        draft.write_text(f"{self.step} {number} {text}\n")
        draft.replace(self._life.control / "order")
        return self._life.control / f"reports/{number}"

    def events(self) -> list[str]:
        return sorted((self._life.control / "events").read_text().splitlines()[self._n_events :])

    def reports(self, text: str, expected: int, seconds: float) -> list[str]:
        path, deadline = self.order(text), time.monotonic() + seconds

        def read() -> list[str]:
            return sorted(" ".join(it.split()) for it in path.read_text().splitlines()) if path.exists() else []

        while len(read()) < expected and time.monotonic() < deadline:
            time.sleep(0.1)
        time.sleep(0.7)
        return read()

    def perform(self, step: Step, command: Command, n_running: int) -> bool:
        self._n_events += len(self.events())
        self.step += 1
        if step.verb in ("write", "crash"):
            name = f"{step.project}-{step.service}"
            self.reports(f"{step.verb} {name}", n_running, 3 if step.verb == "crash" else _SETTLE_SECONDS)
            return True
        self.order("report")
        directory = host.ROOT / "projects" / step.project
        directory.mkdir(parents=True, exist_ok=True)
        if step.file:
            (directory / "compose.yml").write_text(json.dumps(step.file))
        return command(step, directory)


def _run_compose(life: Life, program: Path) -> list[Json]:
    def command(step: Step, directory: Path) -> bool:
        words = {"down": ["down"], "restart": ["restart", step.service]}.get(step.verb, ["up", "--detach", "--remove-orphans"])
        return _succeeds(directory, "env", f"DOCKER_HOST={dockerd.SOCKET}", str(program), *words)[0]

    containers, answers, n_running = Containers(life), [], 0
    for step in life.steps:
        answer: Json = {"accepted": containers.perform(step, command, n_running)}
        events = None
        while step.verb != "write" and events != containers.events():
            events = containers.events()
            time.sleep(_QUIET_SECONDS)
        answer |= {"events": containers.events(), "data": containers.reports("report", sys.maxsize, 2)}
        if step.verb == "config":
            directory = host.ROOT / "projects" / step.project
            answer["resolved"] = _succeeds(directory, str(program), "config")[1]
        n_running = len(answer["data"])
        answers.append(answer)
    for project in {it.project for it in life.steps} - {""}:
        _succeeds(host.ROOT / "projects" / project, "env", f"DOCKER_HOST={dockerd.SOCKET}", str(program), "down", "--timeout=0")
    return answers


def _import(allot: str, directory: Path, resolved: str | None) -> bool:
    """Imports a file, and follows the advice about the services that it no longer has."""

    def attempt() -> tuple[bool, str]:
        return _succeeds(directory, allot, "app", "import", "-" if resolved else "compose.yml", "--wait", text=resolved or "")

    is_accepted, said = attempt()
    if not is_accepted and (advice := re.search(r"`allot (app scale \S+ 0 --wait)`", said)):
        _succeeds(directory, allot, *advice[1].split())
        is_accepted, said = attempt()
    for app in re.findall(r"delete it with `allot app rm (\S+)`", said):
        _succeeds(directory, allot, "app", "rm", app, "--wait")
    return is_accepted


def _run_allotment(life: Life, allot: str, answers: list[Json]) -> str | None:
    """Returns the first difference. Later ones would follow from it."""

    def command(step: Step, directory: Path) -> bool:
        if step.file:
            return _import(allot, directory, answer.get("resolved"))
        words = ["rm", "--group", f"/{step.project}"] if step.verb == "down" else ["restart", f"/{step.project}/{step.service}"]
        is_accepted, said = _succeeds(directory, allot, "app", *words, "--wait")
        # Compose does nothing for a project whose `up` it has rejected.
        return is_accepted or "does not exist" in said

    containers, n_running, difference, is_last = Containers(life), 0, None, False
    for number, (step, answer) in enumerate(zip(life.steps, answers, strict=True), 1):
        found: Json = {"accepted": containers.perform(step, command, n_running)}
        log = host.ROOT / "projects" / step.project / "log"
        if answer["accepted"] and not found["accepted"] and _DATA_ON_TWO_HOSTS in log.read_text():
            # Docker has one host. The manual lists this refusal, which must change nothing.
            print(f"{life.name} ends at step {number}, which needs data of both agents")
            answer, is_last = {"accepted": False, "events": [], "data": answers[number - 2]["data"]}, True
        n_running, deadline = len(answer["data"]), time.monotonic() + _SETTLE_SECONDS
        while True:
            found |= {"data": containers.reports("report", n_running, 3), "events": containers.events()}
            keys = [it for it in ("accepted", "events", "data") if found[it] != answer[it]]
            if not keys or "accepted" in keys or time.monotonic() > deadline:
                break
        if keys:
            lines = [f"    {it}:\n      Compose:   {answer[it]}\n      Allotment: {found[it]}" for it in keys]
            difference = "\n".join([f"{life.name} step {number} ({step.change or step.verb}):", *lines])
        if keys or is_last:
            break
    for project in {it.project for it in life.steps} - {""}:
        _succeeds(host.ROOT, allot, "app", "rm", "--group", f"/{project}", "--force")
    return difference


def record(program: Path) -> int:
    with image.served(), dockerd.started(), ThreadPoolExecutor(_PARALLEL // 2) as pool:
        answers = list(pool.map(lambda it: _run_compose(it, program), LIVES))
        version = dockerd.version()
    lines = (f' "{life.name}": [\n  ' + ",\n  ".join(map(json.dumps, it)) + "\n ]" for life, it in zip(LIVES, answers, strict=True))
    _ANSWERS.write_text(f'{{\n "docker": "{version}",\n' + ",\n".join(lines) + "\n}\n")
    print(f"recorded {len(LIVES)} lives under Docker {version}")
    return 0


@contextmanager
def _cluster(allot: str) -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(host.daemon("master", [allot, "master", f"--data={host.ROOT}/master"], "ready master"))
        without_data = ["unshare", "--mount", "--propagation=slave", "sh", "-ec", f'mount -t tmpfs tmpfs {DATA}; exec "$@"', "sh"]
        for name, prefix in [("one", without_data), ("two", [])]:
            flags = [
                "--port=0",
                f"--hostname={name}",
                f"--work-dir={host.ROOT}/agents/{name}",
                "--resources=cpus:64;mem:65536;disk:262144;ports:[31000-31999]",
                f"--host-path-volumes={host.VOLUMES},{DATA}",
                "--tasks-end-with-agent",
            ]
            stack.enter_context(host.daemon(name, [*prefix, allot, "agent", *flags], "ready agent"))
        stack.enter_context(host.daemon("services", [allot, "services"], "ready services"))
        yield


def check(allot: Path, names: list[str]) -> int:
    answers = json.loads(_ANSWERS.read_text())
    lives = [it for it in LIVES if not names or it.name in names]
    with image.served(), _cluster(str(allot)), ThreadPoolExecutor(_PARALLEL) as pool:
        differences = list(filter(None, pool.map(lambda it: _run_allotment(it, str(allot), answers[it.name]), lives)))
    print(*differences, sep="\n")
    for log in sorted(host.ROOT.glob("projects/*/log")) if names and differences else []:
        print(log.read_text())
    print(f"{len(lives) - len(differences)} of {len(lives)} lives are as under Compose")
    return 1 if differences or not lives else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    recording = commands.add_parser("record", help="run the lives under Docker Compose and store its answers")
    recording.add_argument("compose", type=Path, help="the path of docker-compose")
    checking = commands.add_parser("check", help="compare Allotment with the stored answers")
    checking.add_argument("allot", type=Path, help="the path of the allot binary")
    checking.add_argument("names", nargs="*", help="run only these lives, and print their commands")
    arguments = parser.parse_args()
    host.isolate()
    host.run("mount", "-t", "tmpfs", "tmpfs", str(DATA))
    if arguments.command == "record":
        return record(arguments.compose.resolve())
    return check(arguments.allot.resolve(), arguments.names)


if __name__ == "__main__":
    sys.exit(main())
