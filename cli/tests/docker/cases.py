"""The configurations, each as a Marathon app definition."""

from dataclasses import dataclass
from typing import Any

import host
import image

Json = dict[str, Any]


@dataclass(frozen=True)
class Case:
    name: str
    app: Json
    agent: str
    """The agent that runs it; see `allotment.AGENTS`."""
    stop: bool
    """Stop the container when it prints `ready=yes`, instead of waiting for its exit."""
    runs: int
    """Run it this many times in a row, and compare the last run."""


CASES: list[Case] = []

_NETWORKS = {
    "bridge": {"mode": "container/bridge"},
    "host": {"mode": "host"},
    "none": {"mode": "container", "name": "none"},
}


def case(
    name: str,
    *parameters: str,
    variant: str = "plain",
    network: str = "bridge",
    volumes: list[Json] | None = None,
    agent: str = "docker-like",
    stop: bool = False,
    runs: int = 1,
    **fields: object,
) -> None:
    """Adds a case. `parameters` are `key=value`, and `fields` are top-level fields of the app."""
    pairs = [parameter.split("=", 1) for parameter in parameters]
    docker = {
        "image": image.name(variant),
        "parameters": [{"key": key, "value": value} for key, value in pairs],
    }
    container = {"type": "DOCKER", "docker": docker, "volumes": volumes or []}
    app = {
        "cpus": 0.25,
        "mem": 64,
        "networks": [_NETWORKS[network]],
        "container": container,
        **fields,
    }
    if network == "host":
        app["portDefinitions"] = []
    else:
        container["portMappings"] = []
    CASES.append(Case(name, app, agent, stop, runs))


def volume(container_path: str, host_path: str, mode: str = "RW") -> Json:
    return {"containerPath": container_path, "hostPath": host_path, "mode": mode}


def paths(*names: str) -> dict[str, str]:
    return {"PROBE_PATHS": " ".join(names)}


def host_volume(name: str, source: str, target: str, mode: str = "RW", **more: Any) -> None:
    """Adds a case that mounts a path from `host.create_volumes`."""
    mount = volume(target, f"{host.VOLUMES}/{name}/{source}", mode)
    case(name, volumes=[mount], env=paths(target), **more)


PRIVILEGES = {"PROBE_PRIVILEGES": "1"}

# The fixture stores the other cases as changes to this one.
case("plain")

# Users
case("user-image", variant="user")
case("user-image-group", variant="user-group")
case("user-image-number", variant="user-number")
case("user-name", "user=app")
case("user-numbers", "user=1234:5678")
case("user-known-number", "user=1000")
case("user-root-over-image", "user=root", variant="user")
case("user-unknown", "user=missing")
case("user-field", user="nobody")
case("group-add", "group-add=staff", "group-add=777", variant="user")
case("group-add-root", "group-add=audio")

# Commands
case("cmd", cmd="probe one 'two words' $A", env={"A": "expanded"})
case("cmd-over-entrypoint", variant="entrypoint", cmd="probe from-cmd")
case("args", args=["probe", "$A", "two words", ""])
case("entrypoint-default", variant="entrypoint")
case("entrypoint-args", variant="entrypoint", args=["--flag", "x"])
case("entrypoint-parameter", "entrypoint=/bin/probe", variant="entrypoint")
case("entrypoint-parameter-args", "entrypoint=probe", variant="entrypoint", args=["x"])
case("entrypoint-cleared", "entrypoint=", variant="entrypoint", args=["probe", "x"])
case("program-missing", args=["/missing"])

# Environment and working directory
case("env", env={"A": "two words", "B": "", "C": "a=b\nc", "lower.dotted": "1"})
case("env-image", variant="env", env={"B": "app"})
case("env-parameter", "env=A=parameter", "env=B=x=y", env={"A": "app"})
case("env-overrides", env={"HOME": "/tmp", "HOSTNAME": "mine", "PATH": "/bin", "TERM": "vt100"})
case("workdir-image", variant="workdir")
case("workdir-image-missing", variant="workdir-missing")
case("workdir-parameter", "workdir=/made/now", variant="workdir")

# Networks and names
case("network-host", network="host")
case("network-host-user", network="host", variant="user")
case("network-none", network="none")
case("hostname", "hostname=web")
case("hostname-qualified", "hostname=web.example.test")
case("hostname-network-host", "hostname=web", network="host")
case("add-host", "add-host=db:192.0.2.9", "add-host=six:2001:db8::1")
case("add-host-network-host", "add-host=db:192.0.2.9", network="host")
case("dns", "dns=192.0.2.1", "dns=192.0.2.2")
case("dns-search", "dns-search=a.test", "dns-search=b.test")
case("dns-search-none", "dns-search=.")
case("dns-option", "dns-option=timeout:1")
case("dns-network-host", "dns=192.0.2.1", network="host")

# Privileges
case("privileges-root", env=PRIVILEGES)
case("privileges-user", variant="user", env=PRIVILEGES)
case("no-new-privileges", "security-opt=no-new-privileges", variant="user", env=PRIVILEGES)
case("seccomp-unconfined", "security-opt=seccomp=unconfined")
case("cap-add", "cap-add=NET_ADMIN", "cap-add=sys_nice")
case("cap-add-user", "cap-add=NET_ADMIN", variant="user")
case("cap-drop", "cap-drop=CHOWN", "cap-drop=NET_RAW", env=PRIVILEGES)
case("cap-drop-all", "cap-drop=ALL", "cap-add=NET_BIND_SERVICE")

# Namespaces, devices and limits
case("pid-host", "pid=host")
case("ipc-host", "ipc=host")
case("ipc-private", "ipc=private")
case("shm-size", "shm-size=16m")
case("device", "device=/dev/fuse", env={"PROBE_DEVICES": "/dev/fuse"})
case("device-renamed", "device=/dev/zero:/dev/probe", env={"PROBE_DEVICES": "/dev/probe"})
case("device-read-only", "device=/dev/fuse:/dev/probe:r", env={"PROBE_DEVICES": "/dev/probe"})
case(
    "sysctl",
    "sysctl=net.core.somaxconn=777",
    "sysctl=kernel.msgmax=9999",
    env={"PROBE_SYSCTLS": "net/core/somaxconn kernel/msgmax"},
)
case("ulimit", "ulimit=nofile=1001:2002", "ulimit=stack=4000000")
case("pids-limit", "pids-limit=77")
case("resources", cpus=1.5, mem=200)

# File systems and volumes
case("read-only", "read-only=true")
case("read-only-tmpfs", "read-only=true", "tmpfs=/tmp", env=paths("/tmp"))
case("tmpfs", "tmpfs=/scratch", "tmpfs=/data", env=paths("/scratch", "/data"))
case("tmpfs-options", "tmpfs=/scratch:exec,size=1m,mode=700,uid=1000", env=paths("/scratch"))
host_volume("volume-host", "directory", "/data")
host_volume("volume-host-read-only", "directory", "/deep/new/place", "RO")
host_volume("volume-host-user", "directory", "/data", variant="user")
host_volume("volume-host-missing", "not/there", "/data")
host_volume("volume-host-file", "file", "/etc/app.conf", "RO")
host_volume("volume-host-over-image-volume", "directory", "/data", variant="volume")
case("volume-parameter", f"volume={host.VOLUMES}/volume-parameter/directory:/v:ro", env=paths("/v"))
case("volume-sandbox", volumes=[volume("/v", "relative")], env=paths("/v"))
case("volume-sandbox-dot", volumes=[volume("/v", "./relative")], env=paths("/v"))
case("volume-anonymous", "volume=/data", env=paths("/data"))
case("volume-image", variant="volume", env=paths("/data", "/new"))
case("volume-image-user", variant="volume-user", env=paths("/data", "/new"))
case("volume-image-read-only", "read-only=true", variant="volume", env=paths("/data", "/new"))
case("volume-named", "volume=one:/data", "volume=two:/new", env=paths("/data", "/new"))
case("volume-named-user", "volume=three:/data", variant="user", env=paths("/data"))
case("volume-named-read-only", "volume=four:/data:ro", env=paths("/data"))
case(
    "volume-named-kept",
    "volume=five:/data",
    cmd="probe; rm -f /data/seed; touch /data/kept",
    env=paths("/data"),
    runs=2,
)
case(
    "volume-persistent-user",
    variant="user",
    volumes=[
        {"containerPath": "state", "mode": "RW", "persistent": {"size": 16}},
        volume("/state", "state"),
    ],
    env=paths("/state"),
)

# Output
for suffix, variant in (("", "plain"), ("-user", "user")):
    case(f"stdout{suffix}", variant=variant, cmd="seq 1000; echo done >/dev/stdout")
    case(f"stderr{suffix}", variant=variant, cmd="seq 1000 >&2; echo done >/dev/stderr")
    case(
        f"pid-1-streams{suffix}",
        variant=variant,
        cmd="seq 9; echo out >/proc/1/fd/1; echo err >/proc/1/fd/2; echo end",
    )
case("stdout-user-field", user="nobody", cmd="seq 1000; echo done >/dev/stdout")
case("stdout-after-su", cmd="seq 9; su app -c 'echo inherited'; echo end | tee /dev/stderr")

# Exit codes and signals
case("exit-code", cmd="exit 42")
case("exit-not-found", cmd="missing 2>/dev/null")
case("exit-leaves-child", cmd="sleep 1000 & echo started")
case("stop", args=["signals"], stop=True)
case("stop-user", variant="user", args=["signals"], stop=True)
case("stop-signal-image", variant="stop-signal", args=["signals"], stop=True)
case(
    "stop-signal-parameter",
    "stop-signal=SIGHUP",
    variant="stop-signal",
    args=["signals"],
    stop=True,
)
case("stop-signal-number", "stop-signal=3", args=["signals"], stop=True)
case(
    "stop-ignored",
    cmd="trap '' TERM; echo ready=yes; sleep 1000",
    stop=True,
    taskKillGracePeriodSeconds=1,
)
case(
    "stop-unhandled", cmd="echo ready=yes; exec sleep 1000", stop=True, taskKillGracePeriodSeconds=1
)

# Other agent configurations
case("default-agent-root", agent="default", env=PRIVILEGES)
case("default-agent-user", agent="default", variant="user", env=PRIVILEGES)
case("cfs", agent="cfs", cpus=0.5)
case("umask-027", agent="umask-027")
case("umask-027-user", agent="umask-027", variant="volume-user", env=paths("/data", "/new"))
case("umask-027-workdir", agent="umask-027", variant="workdir-missing")
host_volume("umask-027-volume", "not/there", "/deep/new/place", agent="umask-027", variant="user")
