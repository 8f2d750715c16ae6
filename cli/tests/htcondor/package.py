"""Unpacks Debian 13's HTCondor into a directory, without installing anything on the machine."""

import shutil
import sys
from pathlib import Path

import host

_CACHE = Path(__file__).resolve().parents[3] / "target/htcondor"
ROOT = _CACHE / "root"

_RELEASE = "trixie"
_KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"
_PACKAGES = ["condor", "patchelf"]
_PROGRAMS = ["bin/condor*", "sbin/condor*", "libexec/condor/*", "bin/python3.*"]
_JAVA_17 = 61
"""The major version of its class files."""


def unpack(mount_point: Path) -> None:
    """Fills `ROOT` with programs that run once it is mounted there. A later call reuses them."""
    finished = _CACHE / "unpacked"
    if not finished.exists():
        shutil.rmtree(ROOT, ignore_errors=True)
        ROOT.mkdir(parents=True)
        for archive in _download(_CACHE / "apt"):
            host.run("dpkg", "-x", str(archive), str(ROOT))
        _relocate(mount_point)
        _accept_java_17()
        finished.touch()


def _download(state: Path) -> list[Path]:
    """Downloads the packages with all their dependencies, because apt sees none installed."""
    for name in ("lists/partial", "archives/partial", "sources.list.d"):
        (state / name).mkdir(parents=True, exist_ok=True)
    (state / "status").touch()
    (state / "sources.list").write_text(f"deb [signed-by={_KEYRING}] {_mirror()} {_RELEASE} main\n")
    settings = {
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
        "Dir::Etc::SourceList": state / "sources.list",
        "Dir::Etc::SourceParts": state / "sources.list.d",
    }
    apt = ["apt-get", "--yes", *(f"-o{name}={value}" for name, value in settings.items())]
    host.run(*apt, "update")
    host.run(*apt, "install", "--download-only", "--no-install-recommends", *_PACKAGES)
    return sorted(state.glob("archives/*.deb"))


def _mirror() -> str:
    """The Debian mirror in this machine's apt sources."""
    sources = host.run("apt-get", "indextargets", "--no-release-info", "--format=$(REPO_URI)")
    for source in sources.split():
        if source.rstrip("/").endswith("/debian"):
            return source
    sys.exit("cannot download HTCondor: add a Debian mirror to the apt sources")


def _relocate(mount_point: Path) -> None:
    """Points the programs at the unpacked loader and libraries, which may be newer than ours."""
    libraries = next(ROOT.glob("usr/lib/*/libc.so.6")).parent
    loader = next(libraries.glob("ld-linux*"))
    patchelf = [str(loader), "--library-path", str(libraries), str(ROOT / "usr/bin/patchelf")]
    search = f"{mount_point / libraries.relative_to(ROOT)}:{mount_point}/usr/lib"
    interpreter = mount_point / loader.relative_to(ROOT)
    for path in (path for pattern in _PROGRAMS for path in (ROOT / "usr").glob(pattern)):
        if path.is_symlink() or not path.is_file():
            continue
        head = path.read_bytes()[:4096]
        if head.startswith(b"\x7fELF") and b"ld-linux" in head:
            host.run(*patchelf, "--force-rpath", "--set-rpath", search, str(path))
            host.run(*patchelf, "--set-interpreter", str(interpreter), str(path))
        elif head.startswith(b"#!") and b"python" in head.partition(b"\n")[0]:
            body = path.read_text().partition("\n")[2]
            path.write_text(f"#!{mount_point}/usr/bin/python3\n{body}")


def _accept_java_17() -> None:
    """The Java universe's helpers are marked as Java 21, but use nothing that 17 lacks."""
    for path in ROOT.glob("usr/lib/condor/*.class"):
        content = path.read_bytes()
        path.write_bytes(content[:6] + _JAVA_17.to_bytes(2) + content[8:])
