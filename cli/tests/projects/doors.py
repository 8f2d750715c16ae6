"""The commands that take a user's files to a program, and the same program on the user's machine."""

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time

SIZE = ["--cpus", "0.1", "--mem", "128"]
TIMEOUT = 60
# Like any other user, the client is bound by the permissions of files.
AS_USER = ["setpriv", "--bounding-set=-dac_override,-fowner"]


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        time.sleep(0.02)


def reports(text):
    return {it["item"]: it for it in (json.loads(line) for line in text.splitlines() if line.startswith("{"))}


class Door:
    """`start` runs a program, and `finish` returns its reports and the messages to the user."""

    items = (1,)
    interruptions = ()

    def __init__(self, case, environment):
        self.case = case
        self.options = {"cwd": case.top, "env": {**environment, "HOME": str(case.home)}, "text": True, "umask": case.umask}

    def spawn(self, words):
        self.process = subprocess.Popen([*AS_USER, *words], stdout=subprocess.PIPE, stderr=subprocess.PIPE, **self.options)

    def finish(self):
        printed, said = self.process.communicate(timeout=TIMEOUT)
        return reports(printed), said

    def close(self):
        self.process.kill()


class Local(Door):
    """The oracle. It runs in a copy of the user's files, which is mounted at their path."""

    def __init__(self, case, environment, base, copy):
        super().__init__(case, environment)
        script = 'mount --bind "$0" "$1"; cd "$2"; shift 2; exec "$@"'
        self.prefix = ["unshare", "--mount", "sh", "-ec", script, copy, base, case.top]

    def start(self, plan, item):
        self.spawn([*self.prefix, "python3", "program.py", plan, str(item)])


class Run(Door):
    interruptions = ("remove",)

    def start(self, plan, named):
        self.spawn(["allot", "run", *SIZE, "--", "python3", "program.py", plan, "1", *named])

    def interrupt(self, _):
        self.process.send_signal(signal.SIGINT)
        self.process.wait(TIMEOUT)


class Map(Door):
    items = (1, 2)

    def start(self, plan, named):
        self.spawn(["allot", "map", *SIZE, "python3", "program.py", plan, "{}", *named, ":::", "1", "2"])


class Job(Door):
    interruptions = ("hold", "remove", "fetch")

    def allot(self, *words):
        ended = subprocess.run([*AS_USER, "allot", *words], capture_output=True, timeout=TIMEOUT, check=False, **self.options)
        self.said += ended.stderr
        return ended.stdout

    def start(self, plan, named):
        self.said, is_array = "", len(self.items) > 1
        words = ["python3", "program.py", plan, "%a" if is_array else "1", *named]
        printed = self.allot("job", "run", *SIZE, *["--array", "1-2"] * is_array, "--", *words)
        self.cluster = re.search(r"cluster (\d+)", printed + self.said)[1]

    def interrupt(self, kind):
        self.allot("job", {"remove": "rm"}.get(kind, kind), self.cluster)
        wait_for("the job stops", lambda: kind == "fetch" or not subprocess.run(["pgrep", "-f", self.case.plan], capture_output=True, check=False).stdout)

    def resume(self):
        self.allot("job", "release", self.cluster)

    def finish(self):
        self.allot("job", "wait", self.cluster)
        said, procs = self.said, self.items if len(self.items) > 1 else [0]
        return reports("".join(self.allot("logs", f"{self.cluster}.{it}") for it in procs)), said

    def close(self):
        self.allot("job", "rm", "--discard-output", self.cluster)


class Array(Job):
    items = (1, 2)


class Executor(Door):
    process = None

    def start(self, plan, _):
        if not self.process:
            self.messages = tempfile.TemporaryFile()  # noqa: SIM115
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self.messages}
            self.process = subprocess.Popen([*AS_USER, sys.executable, "caller.py"], **pipes, **self.options)
        print(plan, file=self.process.stdin, flush=True)

    def finish(self):
        """What the executor has said at its start holds for every call."""
        printed = self.process.stdout.readline()
        return reports(printed), os.pread(self.messages.fileno(), 1 << 20, 0).decode()

    def close(self):
        self.process.communicate(timeout=TIMEOUT)
        self.messages.close()


DOORS = {"run": Run, "job": Job, "array": Array, "map": Map, "executor": Executor}
