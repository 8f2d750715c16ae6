"""Compares Compose's deployment settings under Allotment and under Swarm. See docs/testing.md."""

import argparse
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import dockerd
import host
import image
from swarm_cases import CASES, Observation, SwarmCase

_ANSWERS = Path(__file__).with_name("swarm.json")
_QUIET_SECONDS = 12
"""A deployment is over when no container has started or ended for this long."""

Deploy = Callable[[SwarmCase, Path], object]


def _wait_until_quiet(case: SwarmCase, n_before: int) -> None:
    host.wait_until(f"{case.name} to change", lambda: len(case.events()) > n_before)
    count, since = 0, time.monotonic()

    def is_quiet() -> bool:
        nonlocal count, since
        if len(case.events()) != count:
            count, since = len(case.events()), time.monotonic()
        return time.monotonic() - since > _QUIET_SECONDS

    host.wait_until(f"{case.name} to settle", is_quiet)


def _run_all(deploy: Deploy) -> dict[str, Observation]:
    def run(case: SwarmCase) -> tuple[str, Observation]:
        n_before = 0
        for version in case.versions:
            n_before = len(case.events())
            deploy(case, case.write(version))
            _wait_until_quiet(case, n_before)
        return case.name, case.observe(n_before)

    with ThreadPoolExecutor(len(CASES)) as pool:
        return dict(pool.map(run, CASES))


def record() -> int:
    with image.served(), dockerd.started():
        dockerd.docker("swarm", "init", "--advertise-addr=127.0.0.1")
        dockerd.docker("pull", image.name("plain"))
        answers = _run_all(
            lambda case, path: dockerd.docker("stack", "deploy", "-c", str(path), case.name)
        )
        recorded = {"version": dockerd.version(), "answers": answers}
        dockerd.docker("swarm", "leave", "--force")
    _ANSWERS.write_text(json.dumps(recorded, indent=1) + "\n")
    print(f"recorded {len(CASES)} cases under Swarm {recorded['version']}")
    return 0


def check(allot: Path) -> int:
    expected = json.loads(_ANSWERS.read_text())["answers"]
    agent = [
        f"--work-dir={host.ROOT}/agent",
        "--resources=cpus:64;mem:65536;disk:4096;ports:[31000-31999]",
        f"--host-path-volumes={host.VOLUMES}",
        "--tasks-end-with-agent",
    ]
    with (
        image.served(),
        host.daemon("master", [str(allot), "master", f"--data={host.ROOT}/master"], "ready master"),
        host.daemon("agent", [str(allot), "agent", *agent], "ready agent"),
        host.daemon("services", [str(allot), "services"], "ready services"),
    ):
        answers = _run_all(lambda _, path: host.run(str(allot), "app", "import", str(path)))
    different = [name for name in answers if answers[name] != expected[name]]
    for name in different:
        print(f"{name}:\n    Swarm:     {expected[name]}\n    Allotment: {answers[name]}")
    print(f"{len(CASES) - len(different)} of {len(CASES)} cases are as under Swarm")
    return 1 if different else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("record", help="run the cases on Swarm and store its answers")
    checking = commands.add_parser("check", help="compare Allotment with the stored answers")
    checking.add_argument("allot", type=Path, help="the path of the allot binary")
    arguments = parser.parse_args()
    host.isolate()
    return record() if arguments.command == "record" else check(arguments.allot.resolve())


if __name__ == "__main__":
    sys.exit(main())
