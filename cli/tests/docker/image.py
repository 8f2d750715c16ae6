"""Builds the probe image and serves its variants from a registry on loopback."""

import gzip
import hashlib
import io
import json
import platform
import struct
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.request import Request, urlopen

import host

REGISTRY = "127.0.0.1:5000"
CHECK = "touch /tmp/checked; [ -e /tmp/loaded ]"

VARIANTS: dict[str, dict[str, object]] = {
    "plain": {},
    "user": {"User": "app"},
    "user-group": {"User": "app:staff"},
    "user-number": {"User": "4321"},
    "entrypoint": {"Entrypoint": ["/bin/probe", "entrypoint"], "Cmd": ["default", "two words"]},
    "env": {"Env": ["PATH=/opt/bin:/bin", "HOME=/opt", "A=image", "B=image", "HOSTNAME=image"]},
    "workdir": {"WorkingDir": "/home/app"},
    "workdir-missing": {"WorkingDir": "/not/there", "User": "app"},
    "volume": {"Volumes": {"/data": {}, "/new": {}}},
    "volume-user": {"Volumes": {"/data": {}, "/new": {}}, "User": "app"},
    "stop-signal": {"StopSignal": "SIGUSR1"},
    "healthcheck": {"Healthcheck": {"Test": ["CMD-SHELL", CHECK], "Interval": 10**9, "Retries": 2}},
}

_HERE = Path(__file__).parent
_OCI = "application/vnd.oci.image"
_PASSWD = """\
root:x:0:0:root:/root:/bin/sh
app:x:1000:1000:app:/home/app:/bin/sh
nobody:x:65534:65534:nobody:/nonexistent:/bin/false
"""
_GROUP = "root:x:0:\nwheel:x:10:root\naudio:x:29:app\nstaff:x:50:\napp:x:1000:\nnogroup:x:65534:\n"
_APPLETS = """awk cat chown cp df find grep head hostname id ip kill ls mknod ping readlink rm sed
seq sh sleep sort stat su tee touch tr true xargs"""


def name(variant: str) -> str:
    return f"{REGISTRY}/probe:{variant}"


@contextmanager
def served() -> Iterator[None]:
    config = host.ROOT / "registry.yml"
    storage = {"filesystem": {"rootdirectory": str(host.ROOT / "registry")}}
    config.write_text(
        json.dumps({"version": "0.1", "storage": storage, "http": {"addr": REGISTRY}})
    )
    with host.daemon("registry", ["docker-registry", "serve", str(config)], "listening on"):
        _push(_layer())
        yield


def _layer() -> bytes:
    helper = host.ROOT / "helper"
    host.run("gcc", "-static", "-s", "-o", str(helper), str(_HERE / "helper.c"))
    program = helper.read_bytes()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.PAX_FORMAT) as archive:

        def add(path: str, mode: int, data: bytes | None, owner: int = 0, cap: int = 0) -> None:
            entry = tarfile.TarInfo(path)
            entry.mode, entry.uid, entry.gid, entry.size = mode, owner, owner, len(data or b"")
            entry.type = tarfile.DIRTYPE if data is None else tarfile.REGTYPE
            if cap:
                # Revision 2 of `vfs_cap_data`, permitted and effective.
                value = struct.pack("<5I", 0x02000001, 1 << cap, 0, 0, 0).decode()
                entry.pax_headers = {"SCHILY.xattr.security.capability": value}
            archive.addfile(entry, io.BytesIO(data or b""))

        for directory in ("bin", "etc", "home", "root"):
            add(directory, 0o755, None)
        add("tmp", 0o1777, None)
        add("home/app", 0o750, None, 1000)
        add("data", 0o750, None, 1000)
        add("data/seed", 0o640, b"from the image\n", 1000)
        add("data/root-only", 0o600, b"from the image\n")
        add("etc/passwd", 0o644, _PASSWD.encode())
        add("etc/group", 0o644, _GROUP.encode())
        add("bin/probe", 0o755, (_HERE / "probe.sh").read_bytes())
        add("bin/signals", 0o755, (_HERE / "signals.sh").read_bytes())
        add("bin/helper", 0o755, program)
        add("bin/helper-setuid", 0o4755, program)
        add("bin/helper-setgid", 0o2755, program)
        add("bin/helper-cap_net_bind_service", 0o755, program, cap=10)
        add("bin/helper-cap_net_raw", 0o755, program, cap=13)
        add("bin/busybox", 0o755, Path("/bin/busybox").read_bytes())
        for applet in _APPLETS.split():
            link = tarfile.TarInfo(f"bin/{applet}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            archive.addfile(link)
    return buffer.getvalue()


def _push(layer: bytes) -> None:
    layers = [_upload(f"{_OCI}.layer.v1.tar+gzip", gzip.compress(layer, 1))]
    for variant, settings in VARIANTS.items():
        config = {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {"Cmd": ["/bin/probe"], **settings},
            "rootfs": {"type": "layers", "diff_ids": [_digest(layer)]},
        }
        kind = f"{_OCI}.manifest.v1+json"
        manifest = {
            "schemaVersion": 2,
            "mediaType": kind,
            "config": _upload(f"{_OCI}.config.v1+json", json.dumps(config).encode()),
            "layers": layers,
        }
        _put(f"http://{REGISTRY}/v2/probe/manifests/{variant}", kind, json.dumps(manifest).encode())


def _upload(kind: str, blob: bytes) -> dict[str, object]:
    with urlopen(f"http://{REGISTRY}/v2/probe/blobs/uploads/", b"", host.DEADLINE) as response:
        location = response.headers["Location"]
    _put(f"{location}&digest={_digest(blob)}", "application/octet-stream", blob)
    return {"mediaType": kind, "digest": _digest(blob), "size": len(blob)}


def _put(url: str, kind: str, body: bytes) -> None:
    urlopen(Request(url, body, {"Content-Type": kind}, method="PUT"), None, host.DEADLINE).close()


def _digest(blob: bytes) -> str:
    return f"sha256:{hashlib.sha256(blob).hexdigest()}"
