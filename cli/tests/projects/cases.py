"""Generates a user's directory, the programs that run in it, and what the user does meanwhile."""

import itertools
import random
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

DIRECTORIES = ["data", "data/raw", "runs", "lib"]
FILES = ["in.txt", "results.csv", "model.pt", "data/a.csv", "data/b.txt", "data/raw/c.txt", "lib/d.txt", "lib/e.csv"]
SECRETS = [".env", ".npmrc", ".s3cfg", "kaggle.json", ".docker/config.json", ".streamlit/secrets.toml"]
# No command may change these, whatever it writes.
PROTECTED = ["out/model.pt", ".git/description"]
PATTERNS = ["*.csv", "data/", "data/*", "runs/", "*.pt", "raw/", "!a.csv", "/in.txt"]
VERBS = ["read", "read", "list", "append", "write", "rename", "delete", "number"]
# The state that only the programs change, by its verb. No message excuses a difference in it.
STATE = {"checkpoint": "ck", "reshape": "shape", "insert": "r.db"}
# These read or change what a file has besides its contents.
ATTRIBUTE_VERBS = ["stat", "stat", "chmod", "chmod", "date", "link", "append", "write"]


@dataclass
class Stage:
    """One command."""

    steps: list
    # The user rewrites these files before the command, and while it runs.
    edits_before: list
    edits_meanwhile: list
    interruption: str | None
    # The command line names this file too.
    named: str | None
    # The user deletes this file while the command runs.
    deleted: str | None = None
    # The user adds this line to the program, and starts it again.
    setting: str | None = None


class Case:
    def __init__(self, seed, base):
        self.rng = random.Random(seed)
        self.home = base / "home"
        self.top = self.home if self.rng.random() < 0.1 else self.home / "study"
        self.outside = base / "outside"
        self.protected = [*PROTECTED, ".ssh/authorized_keys"] if self.top == self.home else PROTECTED
        self.numbers = itertools.count(1)
        self.script = []
        self.umask = 0o002 if seed % 3 == 0 else 0o022

    def write(self, path, kind="user"):
        """Each version has a line and a size of its own."""
        n = next(self.numbers)
        path = self.top / path
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{kind} {n} {'.' * (200 + 7 * n)}\n")

    def sh(self, script):
        self.script.append(script)
        git = {"GIT_AUTHOR_NAME": "a", "GIT_COMMITTER_NAME": "a", "EMAIL": "a@example.org"}
        environment = {"HOME": str(self.home), "PATH": "/usr/bin:/bin", **git}
        subprocess.run(["sh", "-ec", script], cwd=self.top, env=environment, check=True, capture_output=True)

    def create(self):
        rng = self.rng
        for path in [*rng.sample(FILES, 6), "lib/own.txt", self.outside / "model.pt"]:
            self.write(path)
        for path in rng.sample(SECRETS, 2):
            self.write(path, "secret")
        for name in ["program.py", "caller.py"]:
            shutil.copy(Path(__file__).with_name(name), self.top)
        self.sh(f"ln -s {self.outside} out; ln -s data alias; git init -q; git add program.py")
        if rng.random() < 0.3:
            self.sh("git -C lib init -q; git -C lib add own.txt; git -C lib commit -qm first; git submodule -q add ./lib lib")
        if tracked := [it for it in rng.sample(FILES[:6], 2) if (self.top / it).exists()]:
            self.sh(f"git add {' '.join(tracked)}")
        for file in [".gitignore", rng.choice([".git/info/exclude", "lib/.gitignore", ".allotignore"])]:
            patterns = " ".join(f"'{it}'" for it in rng.sample(PATTERNS, rng.randint(0, 2)))
            self.sh(f"printf '%s\\n' {patterns} > {file}")

    def step(self):
        rng, verb = self.rng, self.rng.choice(VERBS)
        if verb == "number":
            path = "runs"
        elif verb == "list":
            path = rng.choice([*DIRECTORIES, "alias"])
        elif verb == "read":
            path = rng.choice([*FILES, *FILES, *SECRETS, "alias/b.txt", "out/model.pt", "saved.txt"])
        else:
            path = rng.choice([*FILES, *self.protected, "alias/b.txt", "new/f.txt", "../beside.txt"])
        return [verb, rng.choice(["relative"] * 6 + ["script", "absolute"]), path]

    def programs(self):
        """The same program runs twice, then another one, and then one that goes on from its earlier state."""
        rng = self.rng
        first, other = ([self.step() for _ in range(rng.randint(1, 4))] for _ in range(2))
        yield from [first, first, other]
        ignored = " ".join(rng.sample(["ck/", "latest", "shape", "r.db\\*"], rng.randint(1, 3)))
        self.sh(f"printf '%s\\n' {ignored} >> .gitignore")
        steps = [[verb, "relative", path] for verb, path in rng.sample(sorted(STATE.items()), 2)]
        steps.append([rng.choice(["rotate", "truncate"]), "relative", rng.choice(FILES)])
        yield from [steps] * 3

    def attribute_stages(self):
        """The user and the programs set modes and times, and make hard links."""
        rng = self.rng
        for _ in range(2):
            files = rng.sample(FILES, 3)
            for path in files:
                self.write(path)
            paths = [*files, *sorted({str(Path(it).parent) for it in files} - {"."})]
            self.sh(f"chmod {rng.choice(['go=', 'g+w', 'u+x'])} {' '.join(rng.sample(paths, 2))}; touch -d @{rng.randint(1, 999)} {files[0]}")
            self.sh(f"ln -f {files[1]} twin{next(self.numbers)}.txt")
            verbs = rng.sample(ATTRIBUTE_VERBS, 4)
            steps = [[verb, "relative", rng.choice(paths if verb in ("stat", "chmod") else files)] for verb in verbs]
            yield Stage([*steps, ["seal", "relative", "sealed.txt"]], [], [], None, None, rng.choice([None, *files]))

    def stages(self, interruptions):
        rng = self.rng
        for steps in self.programs():
            touched = [path for _, _, path in steps if path in FILES] or FILES
            edits = [[rng.choice(touched)] if rng.random() < 0.3 else [] for _ in range(2)]
            # Every door draws the same numbers, so that a seed means the same case for all.
            kind, named = rng.choice([None] * 4 + ["hold", "remove", "fetch"]), rng.choice([None] * 3 + [steps[0][2]])
            yield Stage(steps, *edits, kind if kind in interruptions else None, named)
        yield from self.attribute_stages()
        verb, path, kind = rng.choice(["rewrite", "rewrite", "stash"]), rng.choice(FILES), rng.choice(["hold", "remove"])
        yield Stage([[verb, "relative", path]], [path], [], kind if kind in interruptions else None, path)
        yield from self.outside_stages()

    def outside_stages(self):
        """Without any ignore file, the programs use directories that only the agent or only the user has."""
        rng = self.rng
        self.sh("rm -f .gitignore .allotignore lib/.gitignore .git/info/exclude")
        path = rng.choice(FILES)
        yield Stage([["park", "relative", path]], [path], [], None, path)
        table = rng.choice([self.outside.with_name("tables"), self.top.with_name("tables")]) / "rates.txt"
        self.write(table)
        setting = f'TABLE = "{rng.choice([table, table.with_name("*.txt")])}"'
        yield Stage([["read", "relative", str(table)], ["write", "relative", path]], [path], [], None, path, setting=setting)
