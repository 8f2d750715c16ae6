"""Ordinary users of two teams share a secured cluster of four cores."""

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import cloudpickle
from cluster import DEADLINE, eventually
from functions import ROOT, FunctionsTest, Member, join

HOLD = """
pool = Executor(mem=128, env={"TOKEN": "s3cret"})
calls = [pool.submit(time.sleep, 0.2) for _ in range(5000)]
print(pool.name, flush=True)
input()
calls[0].exception()
pool.shutdown(cancel_futures=True)
print({repr(it.exception()) for it in calls if not it.cancelled()})
"""


class Secured(FunctionsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        join(cls.cluster, "batch")
        cls.packages = cls.cluster.directory / "site-packages"
        shutil.copytree(ROOT / "client/python/src", cls.packages)
        shutil.copytree(cloudpickle.__path__[0], cls.packages / "cloudpickle")
        cls.teammate = Member(cls.cluster, "bin", "alpha")

    def script(self, member, text):
        member.write("study/script.py", "import os, sys, time\nfrom allotment import *\n" + textwrap.dedent(text))
        shutil.chown(member.home / "study", member.user)
        return f"cd study; PYTHONPATH={self.packages} exec python3 script.py"

    def hold(self, member):
        process = self.enterContext(member.start(self.script(member, HOLD)))
        self.addCleanup(process.kill)
        return process, process.stdout.readline().strip()

    def test_workers_keep_to_a_quota_and_make_way_for_another_team(self):
        self.cluster.allot("role", "quota", "set", "alpha", "--limit", "cpus:3")
        first, name = self.hold(self.alpha)
        eventually("the quota is the reason", lambda: "limit" in self.alpha.sh(f"allot why {name}"))
        eventually("the quota is used", lambda: len(self.workers("alpha")) == 3)
        second, _ = self.hold(self.beta)
        eventually("the teams have equal shares", lambda: len(self.workers("alpha")) == len(self.workers("beta")) == 2)
        self.assertEqual([it.communicate("\n", DEADLINE)[0] for it in (first, second)], ["{'None'}\n"] * 2)

    def test_a_suspended_caller_continues_after_two_restarts_of_the_framework(self):
        process, name = self.hold(self.alpha)
        eventually("its calls run", self.workers)
        process.send_signal(signal.SIGSTOP)
        for _ in range(2):
            self.cluster.kill("functions")
            self.start_framework()
            sockets = ["ss", "-Htn", "state", "established", "dport", "7090"]
            eventually("the relay is back", lambda: not self.workers() and subprocess.check_output(sockets))
        process.send_signal(signal.SIGCONT)
        eventually("its calls run again", lambda: self.alpha.show(name)["workers"])
        self.assertEqual(process.communicate("\n", DEADLINE)[0], "{'None'}\n")

    def test_only_its_owner_uses_an_executor(self):
        process, name = self.hold(self.alpha)
        self.teammate.write("other.py", "def handler(event, context): pass")
        for line in (
            f"function invoke {name} 1",
            f"map --function {name}",
            f"logs {name}",
            f"function add {name} other.py",
            f"function rm {name}",
        ):
            denied = self.teammate.run(f"allot {line}", "1\n", code=2)[1]
            self.assertIn("another user's map or Python executor", denied)
        self.assertIn("s3cret", json.dumps(self.alpha.show(name)))
        self.assertNotIn("s3cret", json.dumps(self.teammate.show(name)))
        for option, cause in [("host_user='daemon'", "as:daemon"), ("role='beta'", "run:beta")]:
            self.assertIn(cause, self.teammate.run(self.script(self.teammate, f"Executor({option})"), code=1)[1])
        self.cluster.allot("function", "rm", name)
        self.assertIn("was deleted", process.communicate("\n", DEADLINE)[0])

    def test_workers_have_the_callers_account_or_else_one_of_their_own(self):
        guest = Member(self.cluster, "games", "alpha", self.cluster.allot("user", "add", "guest", "run:alpha"))
        line = self.script(guest, "Executor().submit(int).result()")
        (guest.home / "study").chmod(0o700)
        self.assertRegex(guest.run(line)[1], "without its project.*run:/batch")
        self.cluster.allot("user", "grant", "guest", "run:/batch")
        eventually("the queue knows the permission", lambda: "run:/batch" not in guest.run(line)[1])
        script = "Executor().submit(os.system, 'id -un; touch made').result(); os.remove('made')"
        for member, account in [(self.alpha, "daemon\n"), (guest, "allot-team-_guest\n")]:
            self.assertEqual(member.sh(self.script(member, script)), account)

    def test_the_files_of_calls_come_back_and_no_version_is_lost(self):
        script = """
            def append(text):
                os.makedirs("out/deep", exist_ok=True)
                with open("out/deep/log", "a") as file:
                    file.write(text)
                with open("latest", "w") as file:
                    file.write(text)
            with Executor(1, project=".") as pool:
                for letter in "abc":
                    pool.submit(append, letter).result()
                    print(open("out/deep/log").read(), open("latest").read())
                append("!")
                list(pool.map(append, "de"))
                print(pool.submit(open, "missing").exception().__cause__, file=sys.stderr)"""
        out, err = self.alpha.run(self.script(self.alpha, script))
        self.assertEqual(out, "a a\nab b\nabc c\n")
        self.assertEqual([it.read_text() for it in sorted(self.alpha.home.glob("study/out/deep/*"))], ["abc!de"])
        self.assertRegex(err, r"has only the project: sent project")

    def test_environments_are_built_once_from_files_as_people_save_them(self):
        member, wheels = self.beta, self.shared / "wheels"
        wheels.mkdir()
        for name in ("tqdm", "uv"):
            shutil.copy(next(Path(sys.prefix).glob(f"wheels/{name}-*")), wheels)
        # The agent has no uv, so it installs that too.
        variables = {
            "PIP_FIND_LINKS": str(wheels),
            "PIP_NO_INDEX": "1",
            "UV_FIND_LINKS": str(wheels),
            "UV_OFFLINE": "1",
        }
        flags = "--mem 512 " + " ".join(f"-e {name}={value}" for name, value in variables.items())
        member.write("study/where.py", "import tqdm, os; print(tqdm.__file__, os.stat(tqdm.__file__).st_ctime_ns)")
        project = "[project]\nname='study'\nversion='1'\ndependencies=['tqdm']\n"
        project += "[tool.uv]\nenvironments=['sys_platform==\"linux\"']"
        member.write("study/pyproject.toml", project)
        uv = Path(sys.prefix, "bin/uv")
        subprocess.check_call([uv, "lock", "-qn"], cwd=member.home / "study", env=os.environ | variables)
        frozen = "# frozen\r\ntqdm==4.70.2\r\nallotment @ file:///nowhere/allotment-0.2.0-py3-none-any.whl\r\n"
        for encoding in ("utf-16", "utf-8-sig"):
            member.write(f"study/{encoding} $x.txt", frozen.encode(encoding))

        def call(file):
            executor = f"Executor(python_env={file!r}, env={variables})"
            return self.script(member, f"{executor}.submit(exec, 'import where').result()")

        for file in ("uv.lock", "utf-16 $x.txt", "utf-8-sig $x.txt"):
            lines = [f"cd study; allot {it} {flags} --python-env '{file}' -- python where.py" for it in ("run", "map")]
            for line in (call(file), *lines):
                self.assertEqual(member.sh(line, "1\n"), member.sh(line, "1\n"))
        job = f"cd study; allot job run --follow {flags} --python-env uv.lock -- python where.py"
        self.assertIn("venv/lib", member.sh(job))
        member.write("study/wrong.txt", "no-such-package")
        for line in (call("wrong.txt"), f"cd study; allot map {flags} --python-env wrong.txt true ::: 1"):
            self.assertRegex(member.run(line, code=1)[1], "no-such-package.*cannot build the Python environment")

    def test_another_version_of_python_is_an_error(self):
        script = """
            import allotment._executor as module
            describe = module._describe_caller
            module._describe_caller = lambda: describe() | {"version": "3.99"}
            Executor().submit(int).result()"""
        error = self.alpha.run(self.script(self.alpha, script), code=1)[1]
        self.assertRegex(error, r"ClusterError: .*caller has Python 3.99, but /usr/bin/python3 is Python 3\.")

    def test_executors_and_maps_run_in_images(self):
        storage = {"filesystem": {"rootdirectory": str(self.shared / "registry")}}
        settings = json.dumps({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5000"}})
        serve = ["docker-registry", "serve", self.alpha.write("registry.yml", settings)]
        registry = self.enterContext(subprocess.Popen(serve, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT))
        self.addCleanup(registry.kill)
        with socket.socket() as probe:
            eventually("the registry listens", lambda: probe.connect_ex(("127.0.0.1", 5000)) == 0)
        build = ["bash", ROOT / "benches/src/hosts/images.sh", "localhost:5000", "cpython:3", "lambda:1"]
        subprocess.check_call(build, env=os.environ | {"UV": f"{sys.prefix}/bin/uv"})
        python, bare = (f"localhost:5000/library/{name}" for name in build[-2:])
        wheel, member = next(Path(sys.prefix).glob("wheels/tqdm-*")), self.teammate
        member.write(f"study/{wheel.name}", wheel.read_bytes())
        member.write("study/local.txt", f"--no-index\n./{wheel.name}")
        script = f"""
            pool = Executor(image="{python}")
            print(pool.submit(lambda data: (len(data), os.path.exists("/bin/uv")), bytes(10**6)).result())
            pool = Executor(image="{python}", python_env="local.txt", env={{"UV_OFFLINE": "1"}})
            print(pool.submit(lambda: __import__("tqdm").__file__).result())
            print(Executor(image="{bare}").submit(int).exception())"""
        printed = member.sh(self.script(member, script))
        self.assertRegex(printed, r"\(1000000, True\)\n/mnt/allot-cache/.*\n.*cannot run python3")
        line = f"cd study; allot map --image {bare} --constraint hostname=localhost 'echo $RELEASE > {{}}' ::: a b; cat a b"
        self.assertEqual(member.sh(line), "1\n1\n")
