"""A user's program. It performs generated steps on files, and reports what it has seen."""

import glob
import json
import os
import signal
import sys
import time
from pathlib import Path


def place(base, path, home):
    """Spell a path as programs do: relative, beside this file, or absolute as the caller has it."""
    return Path({"relative": "", "script": Path(__file__).parent, "absolute": home}[base], path)


def perform(verb, path, text, replaced, written):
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
    seen, replaced, written = [], [], set()
    own = f"result {plan['name']}.{item}."
    for n, (verb, base, path) in enumerate(plan["steps"]):
        try:
            seen.append(perform(verb, place(base, path, plan["top"]), f"{own}{n}\n", replaced, written))
        except OSError as error:
            seen.append({"error": type(error).__name__})
    if gate := plan.get("gate"):
        Path(gate, f"reached-{item}").touch()
        while not Path(gate, "open").exists():
            time.sleep(0.02)
    left = {line: str(it) for it in written if it.exists() for line in it.read_text().splitlines() if line.startswith(own)}
    return {"item": item, "seen": seen, "replaced": replaced, "left": left}


def save_and_exit(*_):
    with open("saved.txt", "a") as file:
        file.write(f"result saved.{sys.argv[2]}\n")
    sys.exit(143)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, save_and_exit)
    print(json.dumps(run(sys.argv[1], int(sys.argv[2]))))
