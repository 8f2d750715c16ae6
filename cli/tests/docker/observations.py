"""Turns a container's output into values that do not depend on the machine or the run."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

import host
from cases import Case

Observations = dict[str, str]

_CAPABILITIES = """CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP
LINUX_IMMUTABLE NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE
SYS_RAWIO SYS_CHROOT SYS_PTRACE SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME
SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG
WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE""".split()
_DEVICES = "fd full mqueue null ptmx pts random shm stderr stdin stdout tty urandom zero".split()
# Whether these exist depends on the kernel and the hardware.
_OPTIONAL_MOUNTS = re.compile(r"/proc/(?!sys$).*|/sys/(?!fs/cgroup$).*|/dev/nvidia.*")
_OPTIONAL_DEVICES = re.compile(r"core|nvidia.*")


@dataclass(frozen=True)
class Run:
    outcome: str
    """`exit N`, `not started` or `rejected`."""
    stdout: str = ""
    stderr: str = ""
    detail: str = ""
    """The runtime's own message, which is shown but not compared."""


def observe(case: Case, run: Run) -> Observations:
    if not run.outcome.startswith("exit"):
        return {"outcome": run.outcome}
    lists: dict[str, list[str]] = {}
    text = []
    for line in run.stdout.splitlines():
        key, separator, value = line.partition("=")
        if separator:
            lists.setdefault(key, []).append(" ".join(value.split()))
        else:
            text.append(line)
    seen = {
        "outcome": run.outcome,
        "stdout": _summary(text),
        "stderr": _summary(run.stderr.splitlines()),
        **_mounts(lists.pop("mountinfo", [])),
        **_devices(lists.pop("device", [])),
        **_limits(lists.pop("limit", [])),
        **_hosts(lists.pop("etc.hosts", [])),
        **_resolver(lists.pop("etc.resolv", [])),
        **{key: _value(key, " | ".join(values)) for key, values in lists.items()},
    }
    _cpu_weight(seen, case)
    return _without_generated_names(seen, case)


def _summary(lines: list[str]) -> str:
    """Joins the lines, and shortens the output of `seq N` at their start to `1..N`."""
    count = 0
    while count < len(lines) and lines[count] == str(count + 1):
        count += 1
    return " | ".join(([f"1..{count}"] if count else []) + lines[count:])


def _value(key: str, value: str) -> str:
    if key.startswith("namespace."):
        own = os.readlink(f"/proc/self/ns/{key.removeprefix('namespace.')}")
        return "host" if value == own else "private"
    if key.startswith("status.Cap"):
        bits = int(value, 16)
        return " ".join(name for bit, name in enumerate(_CAPABILITIES) if bits >> bit & 1)
    if key == "cgroup.cpu_quota":
        return value.split()[0].replace("-1", "max")
    return value


def _mounts(lines: list[str]) -> Observations:
    seen = {}
    for line in lines:
        before, after = line.split(" - ")
        root, path, options = before.split()[3:6]
        flags = [o for o in options.split(",") if o in ("ro", "rw", "nosuid", "nodev", "noexec")]
        if path == "/sys/fs/cgroup":
            # A tmpfs of controllers on v1, and the hierarchy itself on v2.
            seen[f"mount.{path}"] = "mounted"
        elif path.startswith(("/proc", "/sys", "/dev")):
            if not _OPTIONAL_MOUNTS.fullmatch(path):
                seen[f"mount.{path}"] = flags[0]
        elif after.startswith("tmpfs") and root == "/":
            seen[f"mount.{path}"] = " ".join(["tmpfs", *flags])
        else:
            # The other flags of a bind mount come from the machine's file system.
            seen[f"mount.{path}"] = flags[0]
    cgroups = [line.split()[5][:2] for line in lines if re.search(" - cgroup2? ", line)]
    if cgroups:
        seen["cgroup.access"] = " ".join(sorted(set(cgroups)))
    return seen


def _devices(lines: list[str]) -> Observations:
    seen = {}
    for line in lines:
        path, description = line.split(" ", 1)
        name = path.removeprefix("/dev/")
        if _OPTIONAL_DEVICES.fullmatch(name):
            continue
        if name in _DEVICES:
            seen[f"dev.{name}"] = description
        else:
            # A device from the host has the host's mode.
            seen[f"dev.{name}"] = description.rsplit(" ", 1)[0]
    return seen


def _limits(lines: list[str]) -> Observations:
    own = [
        " ".join(line.split()[1:]) for line in Path("/proc/self/limits").read_text().splitlines()
    ]
    seen = {}
    for line in lines:
        name, soft, hard = re.findall(r"^(.*?) (\d+|unlimited) (\d+|unlimited)", line)[0]
        seen[f"limit.{name.replace(' ', '_')}"] = "inherited" if line in own else f"{soft}:{hard}"
    return seen


def _hosts(lines: list[str]) -> Observations:
    names: dict[str, list[str]] = {}
    for line in lines:
        address, *aliases = line.split()
        names.setdefault(f"hosts.{address}", []).extend(aliases)
    return {key: " ".join(aliases) for key, aliases in names.items()}


def _resolver(lines: list[str]) -> Observations:
    settings: dict[str, list[str]] = {}
    for line in lines:
        keyword, *values = line.split()
        settings.setdefault(f"resolv.{keyword}", []).extend(values)
    return {key: " ".join(values) for key, values in settings.items()}


def _cpu_weight(seen: Observations, case: Case) -> None:
    """Reports cgroup v2's weight as the v1 shares that it stands for."""
    if weight := seen.pop("cgroup.cpu_weight", None):
        shares = int(case.app["cpus"] * 1024)
        conversions = (1 + (shares - 2) * 9999 // 262142, shares * 100 // 1024)
        seen["cgroup.cpu_shares"] = (
            str(shares) if int(weight) in conversions else f"weight {weight}"
        )


def _without_generated_names(seen: Observations, case: Case) -> Observations:
    parameters = case.app["container"]["docker"]["parameters"]
    chosen = [host.NAME, *(p["value"] for p in parameters if p["key"] == "hostname")]
    generated = {seen.get("address"): "ADDRESS"}
    if seen.get("hostname") not in chosen:
        generated[seen.get("hostname")] = "GENERATED"
    if own := seen.pop(f"hosts.{seen.get('address')}", None):
        seen["hosts.ADDRESS"] = own
    for old, new in generated.items():
        if old:
            word = re.compile(rf"(?<!\S){re.escape(old)}(?!\S)")
            seen = {key: word.sub(new, value) for key, value in seen.items()}
    return seen
