"""Derives the arguments of `docker run` from an app, as Mesos' Docker containerizer does."""

from pathlib import Path

import host
from cases import Case

SANDBOX = "/mnt/mesos/sandbox"


def sandbox(case: Case) -> Path:
    return host.ROOT / "sandboxes" / case.name


def docker_arguments(case: Case) -> list[str]:
    app = case.app
    docker = app["container"]["docker"]
    words = [f"--cpu-shares={int(app['cpus'] * 1024)}", f"--memory={app['mem']}m"]
    if case.agent == "cfs":
        words.append(f"--cpu-quota={int(app['cpus'] * 100_000)}")
    environment = {**app.get("env", {}), "MESOS_SANDBOX": SANDBOX}
    words += [f"--env={name}={value}" for name, value in environment.items()]
    for volume in app["container"]["volumes"]:
        # A persistent volume is a directory in the sandbox, which another entry mounts.
        if "hostPath" in volume:
            source = sandbox(case) / volume["hostPath"]
            words.append(f"--volume={source}:{volume['containerPath']}:{volume['mode'].lower()}")
    words.append(f"--volume={sandbox(case)}:{SANDBOX}")
    network = app["networks"][0]
    words.append(f"--net={network.get('name', network['mode'].removeprefix('container/'))}")
    # Allotment documents `user` as the user inside the container, so compare it with that.
    if "user" in app:
        words.append(f"--user={app['user']}")
    words += [f"--{parameter['key']}={parameter['value']}" for parameter in docker["parameters"]]
    if "cmd" in app:
        return [*words, "--entrypoint=/bin/sh", docker["image"], "-c", app["cmd"]]
    return [*words, docker["image"], *app.get("args", [])]
