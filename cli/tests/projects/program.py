"""A user's program. It performs generated steps on files, and reports what it has seen."""

import glob
import json
import os
import shutil
import signal
import sqlite3
import sys
import tempfile
import time
import types
from pathlib import Path

ARCHIVES = {"rotate": "../archive", "truncate": "../.archive", "stash": "../.cache/archive"}


def place(base, path, home):
    """Spell a path as programs do: relative, beside this file, or absolute as the caller has it."""
    return Path({"relative": "", "script": Path(__file__).parent, "absolute": home}[base], path)


def checkpoint(directory, _):
    latest = directory / "latest"
    n = int(latest.resolve().stem) + 1 if latest.exists() else 0
    directory.mkdir(exist_ok=True)
    (directory / f"{n}.pt").write_text(str(n))
    (directory / f"{n - 2}.pt").unlink(missing_ok=True)
    latest.unlink(missing_ok=True)
    latest.symlink_to(f"{n}.pt")
    return n


def reshape(path, _):
    """Turn a directory into a link, a link into a file, and anything else into a directory."""
    if path.is_symlink():
        path.unlink()
        path.write_text("file")
        return "file"
    if path.is_dir():
        shutil.rmtree(path)
        path.symlink_to("lib/own.txt")
        return "link"
    path.unlink(missing_ok=True)
    (path / "below").mkdir(parents=True)
    (path / "below/f").write_text("directory")
    return "directory"


def insert(path, databases):
    """The database stays open, so that an interruption finds its journal."""
    databases.append(sqlite3.connect(path))
    databases[-1].executescript("pragma journal_mode=wal; create table if not exists t(x); insert into t values(1)")
    return databases[-1].execute("select count(*) from t").fetchone()[0]


def rewrite(path, databases):
    """The file is empty until the program ends."""
    text = path.read_text()
    path.write_text("")
    databases.append(types.SimpleNamespace(close=lambda: path.write_text(text + "checked\n")))


def attributes(path):
    """The mode, and a file's time if somebody has set it."""
    status = path.stat()
    return [oct(status.st_mode), int(status.st_mtime) if status.st_mtime < 1e9 and path.is_file() else None]


def change_attribute(verb, path, n):
    if verb == "chmod":
        path.chmod(path.stat().st_mode ^ [0o020, 0o004, 0o010][n % 3])
    elif verb == "date":
        os.utime(path, (0, n))
    elif verb == "link":
        os.link(path, f"link{path.stat().st_size}.txt")
    else:
        path.unlink(missing_ok=True)
        path.write_text("read-only")
        path.chmod(0o444)


def perform(verb, path, text, replaced, written, databases):
    if change := {"checkpoint": checkpoint, "reshape": reshape, "insert": insert, "rewrite": rewrite}.get(verb):
        return change(path, databases)
    if verb in ("chmod", "date", "link", "seal"):
        return change_attribute(verb, path, int(text.split(".")[-1]))
    if verb == "stat":
        return attributes(path)
    if verb == "read":
        return path.read_text()
    if verb == "list":
        return sorted(os.path.relpath(it, path) for it in glob.glob(f"{glob.escape(str(path))}/*.*[!~]"))
    if verb == "delete":
        return path.unlink()
    if verb == "number":
        path = path / str(next(n for n in range(100) if not (path / str(n)).exists())) / "log.txt"
    path.parent.mkdir(parents=True, exist_ok=True)
    # The size tells whether this is the user's version. Reading it would be a step of its own.
    replaced.append(path.stat().st_size if path.is_file() else None)
    written.add(path)
    if verb in ARCHIVES and path.exists():
        archive = Path(ARCHIVES[verb])
        archive.mkdir(parents=True, exist_ok=True)
        (shutil.copy if verb == "truncate" else shutil.move)(path, archive / path.name)
    if verb == "park":
        with tempfile.TemporaryDirectory(dir="/tmp") as directory:
            shutil.move(path, directory)
    if verb == "rename":
        draft = path.with_name(path.name + ".new")
        draft.write_text(text)
        draft.replace(path)
    else:
        with path.open("a" if verb == "append" else "w") as file:
            file.write(text)
    return None


def run(plan, item):
    plan = json.loads(bytes.fromhex(plan))
    seen, replaced, written, databases = [], [], set(), []
    own = f"result {plan['name']}.{item}."
    for n, (verb, base, path) in enumerate(plan["steps"]):
        try:
            seen.append(perform(verb, place(base, path, plan["top"]), f"{own}{n}\n", replaced, written, databases))
        except OSError as error:
            seen.append({"error": type(error).__name__})
    if gate := plan.get("gate"):
        Path(gate, f"reached-{item}").touch()
        while not Path(gate, "open").exists():
            time.sleep(0.02)
    for database in databases:
        database.close()
    left = {line: str(it) for it in written if it.exists() for line in it.read_text().splitlines() if line.startswith(own)}
    return {"item": item, "seen": seen, "replaced": replaced, "left": left}


def save_and_exit(*_):
    with open("saved.txt", "a") as file:
        file.write(f"result saved.{sys.argv[2]}\n")
    sys.exit(143)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, save_and_exit)
    print(json.dumps(run(sys.argv[1], int(sys.argv[2]))))
