"""A secured cluster with the functions framework, and two team members who are ordinary Unix users."""

import io
import json
import os
import pwd
import re
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import unittest
import urllib.error
import urllib.request
import zipfile
from pathlib import Path

from cluster import DEADLINE, Cluster, eventually

ROOT = Path(__file__).parents[3]
TOOLS = Path(sys.prefix).parent
URL = "https://localhost:7090"

EVAL = """
import os, sys, time
def handler(event, context):
    return eval(event)
"""
"""A handler whose event is a Python expression."""

tempfile.tempdir = "/tmp"
assert [name for _, name in socket.if_nameindex() if name.startswith("e")] == [], "run this in a new network namespace"
os.environ.update(PATH="/usr/local/bin:/usr/bin:/bin:/usr/sbin", AWS_EC2_METADATA_DISABLED="true")


def zipped(files, *packages):
    """An archive of these files, with the contents of these wheels."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as out:
        for name, text in files.items():
            out.writestr(name, text)
        for package in packages:
            with zipfile.ZipFile(next(TOOLS.glob(f"wheels/{package}-*"))) as wheel:
                for name in wheel.namelist():
                    out.writestr(name, wheel.read(name))
    return archive.getvalue()


def install_wheels(directory, *packages):
    """Installs packages with their dependencies and bytecode, as `pip install --target` does."""
    options = ["--quiet", "--no-index", f"--find-links={TOOLS}/wheels", f"--target={directory}"]
    subprocess.check_call([sys.executable, "-m", "pip", "install", *options, *packages])


def pids(pattern):
    """The processes in this test's network namespace whose command line matches."""
    found = subprocess.run(["pgrep", "--ns", str(os.getpid()), "--nslist=net", "-f", pattern], capture_output=True)
    return [int(pid) for pid in found.stdout.split()]


def install(cluster):
    """Other users may have no access to the build directory."""
    try:
        os.link(os.environ["ALLOT_PROGRAM"], cluster.directory / "allot")
    except OSError:
        shutil.copy(os.environ["ALLOT_PROGRAM"], cluster.directory)


def join(cluster, *frameworks):
    """Starts frameworks with their own service accounts, and waits until they serve."""
    for name in frameworks:
        place = "data" if name in ("batch", "pools") else "credentials"
        token = cluster.allot("token", "add", "program", name)
        cluster.start(name, name, "--join", token, f"--{place}={cluster.directory / name}")
        command = {"services": "app", "batch": "job", "pools": "pool"}.get(name, name)
        eventually(f"{name} serves", lambda command=command: cluster.run(command, "list").returncode == 0)


class Member:
    def __init__(self, cluster, user, team, token=None):
        self.cluster, self.user, self.home = cluster, user, cluster.directory / user
        self.home.mkdir()
        shutil.chown(self.home, user)
        self.environment = {"PATH": f"{cluster.directory}:{os.environ['PATH']}", "HOME": str(self.home)}
        token = token or cluster.allot("user", "add", user, f"run:{team}", f"run:/{team}", "run:/batch")
        self.sh(f"allot login {token}")

    def start(self, line, **options):
        account = pwd.getpwnam(self.user)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
        identity = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
        return subprocess.Popen(
            ["bash", "-c", line], cwd=self.home, env=self.environment, text=True, **identity, **pipes
        )

    def run(self, line, stdin="", code=0):
        """The stdout and stderr of a shell command that must exit with `code`."""
        process = self.start(line)
        try:
            out, err = process.communicate(stdin, DEADLINE)
        finally:
            process.kill()
        assert process.returncode == code, f"{line} exited with {process.returncode}: {out[-500:]}{err[-2000:]}"
        return out, err

    def sh(self, line, stdin=""):
        return self.run(line, stdin)[0]

    def write(self, name, contents, mode=0o644):
        path = self.home / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(contents if isinstance(contents, bytes) else contents.encode())
        path.chmod(mode)
        return path

    def deploy(self, name, flags="", source=EVAL):
        self.write(f"{name}.py", source)
        return self.sh(f"allot function add {name}.py --timeout 80 {flags}")

    def invoke(self, name, event, code=0):
        return json.loads(self.run(f"allot function invoke {name} -", json.dumps(event), code)[0])

    def show(self, name):
        return json.loads(self.sh(f"allot function show {name} -o json"))

    def url(self, name):
        (url,) = self.show(name)["urls"].values()
        return url.rstrip("/")

    def key(self):
        return json.loads(self.sh("allot access-key add -o json"))

    def client(self, service="lambda", key=None, **config):
        import boto3
        from botocore.config import Config

        key = key or self.key()
        return boto3.client(
            service,
            "eu-west-1",
            endpoint_url=URL,
            verify=str(self.cluster.directory / "ca.pem"),
            aws_access_key_id=key["id"],
            aws_secret_access_key=key["secret"],
            config=Config(**{"retries": {"total_max_attempts": 1}, **config}),
        )


class FunctionsTest(unittest.TestCase):
    """The tests of a class share one cluster with four cores."""

    maxDiff = None
    flags = master_flags = ()

    @classmethod
    def setUpClass(cls):
        cluster = cls.cluster = Cluster()
        cls.addClassCleanup(cluster.stop)
        cls.addClassCleanup(lambda: print(*(f"--- {name}\n{log[-1500:]}" for name, log in cluster.logs().items())))
        install(cluster)
        cluster.start_master("master-0", "--secure", *cls.master_flags)
        cluster.start_agent(resources="cpus:4;mem:4096", flags=["--insecure-registries=localhost:5000"])
        certificates = re.findall("-----BEGIN CERTIFICATE.*?END CERTIFICATE-----\n", cluster.admin.read_text(), re.S)
        (cluster.directory / "ca.pem").write_text("".join(certificates))
        cls.start_framework("functions", "--join", cluster.allot("token", "add", "program", "functions"))
        cls.alpha, cls.beta = Member(cluster, "daemon", "alpha"), Member(cluster, "nobody", "beta")
        cls.shared = Path(cls.enterClassContext(tempfile.TemporaryDirectory(dir="/var/tmp")))
        cls.shared.chmod(0o777)

    @classmethod
    def start_framework(cls, name="functions", *flags):
        address = cls.cluster.start(name, "functions", f"--data={cls.cluster.directory}/functions", *cls.flags, *flags)
        cls.await_framework()
        return address

    @classmethod
    def await_framework(cls):
        eventually("the framework serves", lambda: cls.cluster.run("function", "list").returncode == 0)

    def tearDown(self):
        for function in self.cluster.list("function"):
            self.cluster.run("function", "rm", function.get("unique_name") or function["name"])
        eventually("no worker is left", lambda: not self.workers() and not pids("function-worker --"))

    def workers(self, role=None):
        tasks = [task for task in self.cluster.list("task") if task["name"].startswith("function ")]
        return [task for task in tasks if task["state"] == "TASK_RUNNING" and role in (None, task["role"])]

    def http(self, url, data=None, headers=None):
        """The status, headers and body of a response."""
        context = ssl.create_default_context(cafile=self.cluster.directory / "ca.pem")
        try:
            response = urllib.request.urlopen(urllib.request.Request(url, data, headers or {}), context=context)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.headers, response.read()

    def assert_rejects(self, kind, words, call, **parameters):
        with self.assertRaisesRegex(Exception, rf"\({kind}\).*{words}"):
            call(**parameters)
