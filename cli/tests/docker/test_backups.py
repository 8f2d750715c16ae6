"""Destroys, exports and restores volumes with the real commands. See docs/testing.md.

The oracles are SQLite's own check, and a ledger of the rows and files that were acknowledged.
"""

import json
import os
import random
import re
import signal
import sqlite3
import subprocess
import sys
import tempfile
import unittest
from contextlib import ExitStack, closing
from pathlib import Path
from urllib.request import Request, urlopen

import host
import image
from life_cases import DATA

DISK = host.ROOT / "disk"
"""The work directory of the agent `one`, on a file system of its own."""

WRITER = """
import os, sqlite3, sys
db = sqlite3.connect("data/db", isolation_level=None)
db.executescript("pragma journal_mode=%s; pragma synchronous=off; pragma wal_autocheckpoint=20; create table if not exists t (n primary key, b)")
n = db.execute("select count(*) from t").fetchone()[0]
while True:
    n += 1
    db.execute("insert into t values (?, randomblob(300))", (n,))
    for path in ("log/count", "%s"):
        with open(path + ".new", "w") as file:
            file.write(str(n))
        os.replace(path + ".new", path)
"""
"""It commits a row, and then acknowledges it in a second volume and outside."""


def attempt(*words):
    done = subprocess.run([ALLOT, *map(str, words)], capture_output=True, text=True, timeout=host.DEADLINE, cwd=host.ROOT, check=False)
    return done.returncode, done.stdout + done.stderr


def allot(*words):
    code, said = attempt(*words)
    assert code == 0, (words, said)
    return said


def volumes(*flags):
    return json.loads(subprocess.run([ALLOT, "-o", "json", "volume", "list", *flags], capture_output=True, check=True).stdout)


def agent(name, work_dir):
    flags = [f"--hostname={name}", f"--work-dir={work_dir}", "--resources=cpus:8;mem:8192;disk:8192", f"--host-path-volumes={DATA}"]
    return host.daemon(name, [ALLOT, "agent", "--port=0", *flags], "ready agent")


def save(name, value):
    (host.ROOT / name).write_text(json.dumps(value))
    return name


def unpacked(archive):
    directory = Path(tempfile.mkdtemp(dir=host.ROOT))
    host.run("tar", "-xf", str(archive), "-C", str(directory))
    return directory


def count_rows(directory):
    with closing(sqlite3.connect(directory / "db")) as db:
        assert db.execute("pragma integrity_check").fetchall() == [("ok",)]
        n_rows, last = db.execute("select count(*), max(n) from t").fetchone()
    assert n_rows == last
    return n_rows


def app(name, command, paths=("data",), node="two"):
    mounts = [{"containerPath": it, "mode": "RW", "persistent": {"size": 64}} for it in paths]
    container = {"type": "MESOS", "volumes": mounts}
    return {"id": name, "cmd": command, "cpus": 0.5, "mem": 128, "container": container, "constraints": [["hostname", "IS", node]]}


def project(name, source="data", variant="plain", /, **volume):
    """Each start adds a line to the file `starts` in its volume."""
    command = ["sh", "-c", "echo x >> /data/starts; trap exit TERM; while sleep 0.1; do :; done"]
    service = {"image": image.name(variant), "command": command, "restart": "always", "volumes": [f"{source}:/data"]}
    return save(f"{name}.yml", {"name": name, "services": {"db": service}, "volumes": {"data": volume}})


def wait_for_text(name, path, text):
    host.wait_until(f"{text!r} in {name}", lambda: attempt("task", "exec", name, "--", "cat", path) == (0, text))


def wait_for_failure(name, pattern):
    """Returns the match in the explanation of an app."""
    host.wait_until(f"{pattern!r} for {name}", lambda: re.search(pattern, attempt("why", name)[1]))
    return re.search(pattern, attempt("why", name)[1])


class Cluster(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        stack = cls.enterClassContext(ExitStack())
        DISK.mkdir()
        host.run("mkfs.ext4", "-q", f"{DISK}.img", "400M")
        host.run("mount", "-o", "loop,errors=remount-ro", f"{DISK}.img", str(DISK))
        stack.enter_context(image.served())
        stack.enter_context(host.daemon("master", [ALLOT, "master", f"--data={host.ROOT}/master"], "ready master"))
        stack.enter_context(agent("two", host.ROOT / "two"))
        stack.enter_context(host.daemon("services", [ALLOT, "services"], "ready services"))

    def start_writer(self, name, mode, node="two"):
        """Returns a function that reads the last acknowledged row."""
        ledger = host.VOLUMES / name
        (host.VOLUMES / f"{name}.py").write_text(WRITER % (mode, ledger))
        allot("app", "add", save("app.json", app(f"/{name}", f"python3 {ledger}.py; true", ("data", "log"), node)), "--wait")
        host.wait_until("rows", ledger.exists)
        return lambda: int(ledger.read_text())

    def test_an_export_has_every_acknowledged_row_of_a_running_database(self):
        for mode in ("wal", "delete"):
            acknowledged, series = self.start_writer(mode, mode), host.ROOT / f"backups-{mode}"
            self.assertIn(f"of /{mode}", attempt("status")[1])
            for _ in range(4):
                before = acknowledged()
                said = allot("volume", "export", f"/{mode}", series, "--keep", 2, "--freeze", "100s")
                log, data = sorted(re.findall(r" to (\S+\.tar); its tasks were frozen", said), key=lambda it: "_data_" in it)
                n_rows, n_logged = count_rows(unpacked(data)), int((unpacked(log) / "count").read_text())
                self.assertTrue(before <= n_logged <= n_rows <= n_logged + 1, (before, n_logged, n_rows))
                host.wait_until("more rows", lambda n=n_rows + 300, read=acknowledged: read() > n)
            self.assertTrue(all(len(list(it.iterdir())) <= 2 for it in series.iterdir()))
            self.assertNotIn(f"of /{mode}", attempt("status")[1])

            kept = sorted(series.glob("*/*"))
            code, said = attempt("volume", "export", f"/{mode}", series, "--keep", 1, "--freeze", "1us", "--after", "touch ended")
            self.assertTrue(code and "--freeze" in said and sorted(series.glob("*/*")) == kept, said)
            allot("task", "exec", mode, "--", "test", "-e", "ended")
            hooks = ["--before", "touch begun; sleep 100", "--after", "rm begun"]
            with subprocess.Popen([ALLOT, "volume", "export", f"/{mode}", series, *hooks]) as export:
                host.wait_until("--before", lambda it=mode: attempt("task", "exec", it, "--", "test", "-e", "begun")[0] == 0)
                export.send_signal(signal.SIGINT)
            self.assertEqual((export.returncode, attempt("task", "exec", mode, "--", "test", "-e", "begun")[0]), (1, 1))
            host.wait_until("rows after a failure", lambda n=acknowledged(), read=acknowledged: read() > n)
            allot("app", "rm", mode, "--wait")

    def test_every_command_names_the_data_that_it_destroys_and_that_can_be_restored(self):
        def wipe(name):
            url = re.search(r"ready services (?:http://)?(\S+)", (host.ROOT / "services.log").read_text())[1]
            return urlopen(Request(f"http://{url}/v2/apps{name}/tasks?wipe=true", method="DELETE")).read().decode()

        def when_stopped(name, *words):
            allot("app", "scale", name, 0, "--wait")
            return allot("volume", *words)

        host.run("tar", "-cf", str(host.ROOT / "other.tar"), "-C", "/etc", "hostname")
        commands = [
            lambda name: allot("app", "rm", name),
            lambda name: allot("app", "rm", "--group", name[:-3]),
            lambda name: allot("app", "update", name[:-3], save("group.json", {"apps": []})),
            wipe,
            lambda name: when_stopped(name, "rm", name, "--force"),
            lambda name: when_stopped(name, "import", name, "other.tar", "--replace"),
        ]
        allot("app", "add", save("app.json", app("/heir", "sleep 999")), "--wait")
        allot("app", "scale", "/heir", 0, "--wait")
        for number, command in enumerate(commands):
            name, text = f"/group{number}/db", f"{random.Random(number).random()}\n"
            allot("app", "add", save("app.json", app(name, f"echo '{text[:-1]}' > data/rows; sleep 999")), "--wait")
            wait_for_text(name, "data/rows", text)
            (volume,) = (it["id"] for it in volumes() if it["owner"] == name)
            self.assertIn(volume, allot("app", "rm", name, "--dry-run"))
            self.assertIn(volume, command(name))

            def kept(prefix=volume):
                return [it["id"] for it in volumes("--destroyed") if it["id"].startswith(prefix)]

            host.wait_until("the destruction", kept)
            allot("volume", "restore", *kept(), "--into", "/heir", "--replace")
            allot("volume", "export", "/heir", "heir.tar")
            self.assertEqual((unpacked(host.ROOT / "heir.tar") / "rows").read_text(), text)
            allot("volume", "rm", *kept())
            self.assertEqual(kept(), [])

    def test_a_named_volume_outlives_its_app_its_removal_and_its_node(self):
        with agent("three", host.ROOT / "three"):
            allot("node", "deactivate", "two")
            allot("app", "import", project("shop"), "--wait")
            allot("node", "activate", "two")
            wait_for_text("/shop/db", "/data/starts", "x\n")
            self.assertIn("shop_data, which keeps its data", allot("app", "rm", "/shop/db", "--wait"))
            self.assertIn("0/shop_data", allot("volume", "list", "--orphans"))
            allot("volume", "rm", "shop_data")
            code, said = attempt("app", "import", project("blog", external=True, name="shop_data"))
            self.assertTrue(code and "no agent has it" in said, said)
            allot("volume", "restore", *(it["id"] for it in volumes("--destroyed") if "shop_data" in it["id"]))
            allot("app", "import", "blog.yml", "--wait")
            wait_for_text("/blog/db", "/data/starts", "x\n" * 2)
            allot("volume", "export", "/blog/db", "blog.tar", "--no-freeze", "--before", "echo saved | tee -a /data/starts")
            allot("app", "scale", "/blog/db", 0, "--wait")
        allot("node", "rm", "three")
        host.wait_until("the loss", lambda: any((it["state"], it["node"]) == ("missing", "three") for it in volumes()))
        allot("app", "scale", "/blog/db", 1)
        self.assertNotIn("another volume", allot("volume", "import", "/blog/db", "blog.tar", "--to", "two"))
        wait_for_text("/blog/db", "/data/starts", "x\nx\nsaved\nx\n")

        # The lost node returns with its stale copy, and is the only one that takes work.
        with agent("three", host.ROOT / "three"):
            host.wait_until("the stale copy", lambda: "0/shop_data" in allot("volume", "list", "--orphans"))
            allot("node", "deactivate", "two")
            self.assertIn("starts on two, where", allot("app", "import", project("news", name="shop_data")))
            allot("node", "activate", "two")
            wait_for_text("/news/db", "/data/starts", "x\nx\nsaved\nx\nx\n")

            # It goes to a volume on the other node, and comes back.
            self.assertIn("another volume, 0/shop_data", allot("volume", "import", "0/other", "blog.tar", "--to", "three"))
            for name, starts in [("other", "x\nx\nsaved\nx\n"), ("shop_data", "x\nx\nsaved\nx\nx\nx\n")]:
                allot("app", "import", project("news", name=name), "--wait")
                wait_for_text("/news/db", "/data/starts", starts)
        allot("node", "rm", "three")

    def test_a_directory_with_data_is_never_replaced_by_an_empty_one_unnoticed(self):
        path = DATA / "wiki"
        self.assertIn(f"no agent that allows {path} has it", allot("app", "import", project("wiki", path), "--wait"))
        wait_for_text("/wiki/db", "/data/starts", "x\n")
        self.assertIn(f"{path} of /wiki/db is not exported", attempt("volume", "export", "--all", "all")[1])
        path.rename(f"{path}.away")
        self.assertIn("had this app's data", attempt("app", "restart", "/wiki/db", "--wait")[1])
        Path(f"{path}.away").rename(path)
        allot("app", "restart", "/wiki/db", "--force", "--wait")
        wait_for_text("/wiki/db", "/data/starts", "x\nx\n")
        self.assertIn(f"no longer mounts {path}", allot("app", "import", project("wiki"), "--wait"))

        wait_for_text("/wiki/db", "/data/starts", "x\n")
        allot("volume", "export", "/wiki/db", "series", "--keep", 1)
        allot("app", "scale", "/wiki/db", 0, "--wait")
        allot("volume", "rm", "0/wiki_data")
        self.assertIn("no longer exists", allot("app", "import", "wiki.yml", "--wait"))
        allot("volume", "export", "/wiki/db", "series", "--keep", 1)
        self.assertEqual(len(list(host.ROOT.glob("series/*/*.tar"))), 2)

        directory = host.ROOT / "two/named-volumes/0/wiki_data"
        directory.rename(host.ROOT / "lost")
        self.assertIn("had this volume's data", attempt("app", "restart", "/wiki/db", "--wait")[1])
        directory.mkdir()
        allot("app", "restart", "/wiki/db", "--force", "--wait")
        allot("volume", "export", "/wiki/db", "series", "--keep", 1)
        self.assertEqual(len(list(host.ROOT.glob("series/*/*.tar"))), 3)

        allot("app", "scale", "/wiki/db", 0, "--wait")
        allot("volume", "import", "/wiki/db", min(host.ROOT.glob("series/*/*.tar")), "--replace")
        allot("volume", "export", "/wiki/db", "series", "--keep", 1)
        self.assertEqual(len(list(host.ROOT.glob("series/*/*.tar"))), 4)
        self.assertIn("is not compressed", allot("volume", "export", "/wiki/db", "wiki.tgz"))
        allot("volume", "import", "0/wiki_copy", "wiki.tgz", "--to", "two")
        self.assertIn("archive of another volume, 0/wiki_data", allot("volume", "export", "wiki_copy", "wiki.tgz"))

    def test_a_service_that_starts_first_expects_its_data_and_hears_of_separate_copies(self):
        file = json.loads((host.ROOT / project("eager")).read_text())
        file["services"]["db"]["deploy"] = {"update_config": {"order": "start-first"}}
        allot("app", "import", save("eager.yml", file), "--wait")
        wait_for_text("/eager/db", "/data/starts", "x\n")
        self.assertNotIn("separate", allot("app", "scale", "/eager/db", 2, "--dry-run"))
        with agent("ten", host.ROOT / "ten"):
            host.wait_until("the note", lambda: "separate, empty copy" in allot("app", "scale", "/eager/db", 2, "--dry-run"))
        allot("node", "rm", "ten")
        allot("app", "scale", "/eager/db", 0, "--wait")
        (host.ROOT / "two/named-volumes/0/eager_data").rename(host.ROOT / "eager")
        allot("app", "scale", "/eager/db", 1)
        wait_for_failure("/eager/db", "had this volume's data")
        allot("app", "rm", "/eager/db", "--wait")

    def test_a_pinned_service_keeps_its_images_volume_and_holds_no_volume_of_another_user(self):
        file = json.loads((host.ROOT / project("pin", "data", "volume")).read_text())
        file["services"]["db"] |= {"volumes": ["data:/other"], "deploy": {"placement": {"constraints": ["node.hostname == two"]}}}
        allot("app", "import", save("pin.yml", file), "--wait")
        wait_for_text("/pin/db", "/data/starts", "x\n")
        allot("app", "restart", "/pin/db", "--wait")
        wait_for_text("/pin/db", "/data/starts", "x\nx\n")
        (host.ROOT / "docker/data").mkdir(parents=True)
        for words, has_note in [(["data"], True), (["-z", "data"], True), (["."], False)]:
            host.run("tar", "-cf", f"{host.ROOT}/docker.tar", "-C", f"{host.ROOT}/docker", *words)
            self.assertEqual("starts with data" in allot("volume", "import", "7/pin_data", "docker.tar", "--to", "two", "--replace"), has_note)
        self.assertEqual([it["id"] for it in volumes() if it["tasks"] and it["id"].endswith("/pin_data")], ["0/pin_data"])
        self.assertIn("uses the volume", attempt("volume", "import", "0/pin_data", "docker.tar", "--replace")[1])
        self.assertIn("as in 0/unknown", attempt("volume", "import", "unknown", "docker.tar", "--to", "two")[1])
        allot("volume", "rm", "7/pin_data")
        allot("app", "rm", "/pin/db", "--wait")

    def test_volumes_that_are_restored_to_different_nodes_are_named(self):
        file = json.loads((host.ROOT / project("split")).read_text())
        file["services"]["db"]["volumes"].append("logs:/logs")
        file["volumes"]["logs"] = {}
        with agent("gone", host.ROOT / "gone"):
            allot("node", "deactivate", "two")
            allot("app", "import", save("split.yml", file), "--wait")
            allot("node", "activate", "two")
            allot("volume", "export", "split_data", "split.tar")
            allot("app", "scale", "/split/db", 0, "--wait")
        allot("node", "rm", "gone")
        self.assertIn("waits for the volume split_data, which was on gone", allot("app", "import", "split.yml", "--dry-run"))
        with agent("apart", host.ROOT / "apart"):
            self.assertNotIn("also needs", allot("volume", "import", "split_logs", "split.tar", "--to", "two"))
            self.assertIn("also needs 0/split_logs, which is on two", allot("volume", "import", "split_data", "split.tar", "--to", "apart"))
            allot("app", "scale", "/split/db", 1)
            wait_for_failure("/split/db", "split_data.*split_logs were moved to different nodes")
            allot("volume", "move", "split_data", "--to", "two")
            wait_for_text("/split/db", "/data/starts", "x\nx\n")
        allot("node", "rm", "apart")
        allot("app", "rm", "/split/db", "--wait")

    def test_each_import_runs_a_migration_again_before_the_service_that_awaits_it(self):
        file = json.loads((host.ROOT / project("moves")).read_text())
        services = file["services"]
        services["migrate"] = {"image": image.name("plain"), "command": ["sh", "-c", "sleep 1; echo m >> /data/starts"], "volumes": ["data:/data"]}
        services["db"]["depends_on"] = {"migrate": {"condition": "service_completed_successfully"}}
        for starts in ["m\nx\n", "m\nx\nm\n"]:
            allot("app", "import", save("moves.yml", file), "--wait")
            wait_for_text("/moves/db", "/data/starts", starts)
        allot("app", "scale", "/moves/db", 0, "--wait")
        allot("volume", "rm", "moves_data", "--force")
        allot("app", "import", "moves.yml", "--wait")
        wait_for_text("/moves/db", "/data/starts", "m\nx\n")

        # The old writer ends before the migration, and stays down if that fails.
        writer = "trap 'sleep 1; echo end >> /data/starts; exit' TERM; echo {} >> /data/starts; while sleep 0.1; do :; done"
        services["db"]["command"] = ["sh", "-c", writer.format("a")]
        allot("app", "import", save("moves.yml", file), "--wait")
        services["db"]["command"], services["migrate"]["command"] = ["sh", "-c", writer.format("b")], ["sh", "-c", "echo bad >> /data/starts; exit 1"]
        wait_for_text("/moves/db", "/data/starts", "m\nx\nm\na\n")
        code, said = attempt("app", "import", save("bad.yml", file), "--wait")
        self.assertTrue(code and "/moves/db stays stopped" in said and "keeps running while" not in said, said)
        self.assertIn("which has stopped. The step", attempt("app", "scale", "/moves/db", 2)[1])
        self.assertIn("although the step /moves/migrate has failed", allot("app", "scale", "/moves/db", 2, "--force", "--dry-run"))
        allot("app", "import", "moves.yml", "--wait")
        wait_for_text("/moves/db", "/data/starts", "m\nx\nm\na\nend\nbad\nm\na\n")
        services["migrate"]["command"] = ["sh", "-c", "echo good >> /data/starts"]
        self.assertNotIn("although", allot("app", "import", save("moves.yml", file), "--wait"))
        wait_for_text("/moves/db", "/data/starts", "m\nx\nm\na\nend\nbad\nm\na\nend\ngood\nb\n")
        allot("app", "rm", "/moves", "--group", "--wait")

    def test_a_removed_service_is_reachable_until_its_dependents_have_stopped(self):
        def service(command, **keys):
            return {"image": image.name("plain"), "command": ["sh", "-c", command], "volumes": ["data:/data"], **keys}

        loop = "while sleep 0.1; do :; done"
        store = service(f"trap 'echo store >> /data/ends; exit' TERM; echo job > /tmp/job; busybox httpd -p 8000 -h /tmp; {loop}", expose=[8000])
        worker = service(f"trap 'sleep 2; busybox wget -qO- store:8000/job >> /data/ends; exit' TERM; touch /data/up; {loop}", depends_on=["store"])
        allot("app", "import", save("order.yml", {"name": "order", "services": {"store": store, "worker": worker}, "volumes": {"data": {}}}), "--wait")
        wait_for_text("/order/worker", "/data/up", "")
        allot("task", "exec", "/order/worker", "--", "busybox", "wget", "-O-", "store:8000/job")
        allot("app", "rm", "/order", "--group", "--wait")
        allot("volume", "export", "order_data", "order.tar")
        self.assertEqual((unpacked(host.ROOT / "order.tar") / "ends").read_text(), "job\nstore\n")

    def test_a_service_does_not_start_on_the_mount_point_of_its_disk(self):
        path, away = DATA / "disk", DATA / "away"
        path.mkdir()
        away.mkdir()
        host.run("mount", "--bind", str(away), str(path))
        allot("app", "import", project("logs", path), "--wait")
        wait_for_text("/logs/db", "/data/starts", "x\n")
        host.run("umount", "--lazy", str(path))
        allot("app", "restart", "/logs/db")
        wait_for_failure("/logs/db", f"no longer mounted at {path}")
        allot("app", "import", project("dumps", path / "dumps"))
        wait_for_failure("/dumps/db", f"no longer mounted at {path}")
        allot("app", "rm", "/dumps/db", "--wait")
        # A retry would otherwise start it once more than the test counts.
        allot("app", "scale", "/logs/db", 0, "--force", "--wait")
        host.run("mount", "--bind", str(away), str(path))
        allot("app", "scale", "/logs/db", 1, "--wait")
        wait_for_text("/logs/db", "/data/starts", "x\nx\n")

        allot("app", "rm", "/logs/db", "--wait")
        host.run("umount", "--lazy", str(path))
        self.assertNotIn("created empty", allot("app", "import", "logs.yml"))
        with agent("seven", host.ROOT / "seven"):
            self.assertIn("starts on two", allot("app", "import", project("copy", path), "--dry-run"))
        allot("node", "rm", "seven")
        record = Path(wait_for_failure("/logs/db", r"or delete (\S+) to start without")[1])
        allot("app", "scale", "/logs/db", 0, "--force", "--wait")
        record.unlink()
        allot("app", "scale", "/logs/db", 1, "--wait")
        wait_for_text("/logs/db", "/data/starts", "x\n")
        allot("app", "rm", "/logs/db", "--wait")

    def test_a_service_does_not_write_under_a_disk_that_containers_cannot_see(self):
        path = DATA / "private/late"
        host.run("mount", "--mkdir", "-t", "tmpfs", "late", str(path))
        allot("app", "import", project("late", path / "data"))
        wait_for_failure("/late/db", "after the agent started")
        allot("app", "rm", "/late/db", "--wait")
        host.run("umount", str(path))
        self.assertEqual(list(path.iterdir()), [])

    def test_a_rollback_does_not_replace_a_volume_that_has_stayed_on_another_node(self):
        allot("app", "import", project("back", name="first"), "--wait")
        wait_for_text("/back/db", "/data/starts", "x\n")
        version = json.loads(allot("-o", "json", "app", "show", "/back/db"))["version"]
        allot("app", "import", project("back", name="second"), "--wait")
        allot("app", "scale", "/back/db", 0, "--wait")
        with agent("eight", host.ROOT / "eight"):
            host.wait_until("its offers", lambda: attempt("volume", "move", "second", "--to", "eight")[0] == 0)
            allot("app", "scale", "/back/db", 1, "--wait")
            code, said = attempt("app", "rollback", "/back/db", version, "--wait")
            self.assertTrue(code, said)
            allot(*re.search(r"`allot (volume move.*?)`", said)[1].split())
            allot("app", "rollback", "/back/db", version, "--wait")
            wait_for_text("/back/db", "/data/starts", "x\nx\n")
            allot("app", "rm", "/back/db", "--wait")
        allot("node", "rm", "eight")

    def test_a_rollback_returns_to_its_volume_and_says_that_it_stops_the_app(self):
        allot("app", "import", project("undo"), "--wait")
        wait_for_text("/undo/db", "/data/starts", "x\n")
        version = json.loads(allot("-o", "json", "app", "show", "/undo/db"))["version"]
        file = json.loads((host.ROOT / "undo.yml").read_text())
        file["services"]["db"] |= {"volumes": [], "command": ["sleep", "600"], "stop_grace_period": "0s"}
        with agent("ten", host.ROOT / "ten"):
            file["services"]["db"]["deploy"] = {"placement": {"constraints": ["node.hostname == ten"]}}
            allot("app", "import", save("undo.yml", file), "--wait")
            allot("app", "rollback", "/undo/db", version, "--wait")
            wait_for_text("/undo/db", "/data/starts", "x\nx\n")
        allot("node", "rm", "ten")
        for n in (0, 1):
            allot("app", "scale", "/undo/db", n, "--wait")
        self.assertIn("has 0 instance(s) instead of 1", allot("app", "rollback", "/undo/db", "--wait"))
        allot("app", "rm", "/undo/db", "--wait")

    def test_an_unchanged_import_fails_to_wait_for_a_service_whose_node_is_gone(self):
        file = json.loads((host.ROOT / project("gone")).read_text())
        file["services"]["db"]["deploy"] = {"placement": {"constraints": ["node.hostname == eleven"]}}
        with agent("eleven", host.ROOT / "eleven"):
            for _ in range(2):
                allot("app", "import", save("gone.yml", file), "--wait")
        allot("node", "rm", "eleven")
        wait_for_failure("/gone/db", "no agent is available")
        code, said = attempt("app", "import", "gone.yml", "--wait")
        self.assertEqual((code, "a service is down" in said), (1, True), said)
        allot("app", "rm", "/gone/db", "--wait")

    def test_the_volume_of_a_removed_app_is_not_replaced_while_its_node_is_away(self):
        for name in ("away", "spent"):
            file = json.loads((host.ROOT / project(name, name=f"{name}_data")).read_text())
            file["services"]["db"]["deploy"] = {"placement": {"constraints": ["node.hostname == twelve"]}}
            save(f"{name}.yml", file)
        with agent("twelve", host.ROOT / "twelve"):
            for name in ("away", "spent"):
                allot("app", "import", f"{name}.yml", "--wait")
                wait_for_text(f"/{name}/db", "/data/starts", "x\n")
                allot("app", "rm", f"/{name}", "--group", "--wait")
            allot("volume", "export", "away_data", "away.tar")
            allot("volume", "rm", "spent_data")
        file = json.loads((host.ROOT / project("away", name="away_data")).read_text())
        imports = ["away.yml", save("renamed.yml", file | {"services": {"pg": file["services"]["db"]}}), save("other.yml", file | {"name": "other"})]
        for is_removed in (False, True):
            for name in imports:
                code, said = attempt("app", "import", name)
                self.assertEqual((code, "last used on twelve" in said, "created empty" in said), (2, True, False), said)
            if not is_removed:
                allot("node", "rm", "twelve")
        host.wait_until("the claim", lambda: "/away/db (removed)" in allot("volume", "list"))
        self.assertNotIn("spent_data", allot("volume", "list"))
        self.assertNotIn("away_data", attempt("status")[1])
        allot("volume", "import", "away_data", "away.tar", "--to", "two")
        allot("app", "import", "renamed.yml", "--wait")
        wait_for_text("/away/pg", "/data/starts", "x\nx\n")

        allot("app", "scale", "/away/pg", 0, "--wait")
        self.assertNotIn("two writers", allot("app", "import", "away.yml", "--wait"))
        self.assertIn("starts beside /away/db", allot("app", "scale", "/away/pg", 1, "--wait"))
        allot("app", "rm", "/away", "--group", "--wait")

    def test_a_service_that_is_scaled_up_and_down_keeps_its_first_copy(self):
        for name, source, deploy in [("spread", "data:/data", {"labels": {"a": "b"}}), ("pair", "/data", {})]:
            file = json.loads((host.ROOT / project(name)).read_text())
            service = file["services"]["db"]
            service["volumes"] = [source]
            allot("app", "import", save("one.yml", file), "--wait")
            allot("task", "exec", f"/{name}/db", "--", "sh", "-c", "echo first > /data/mark")
            first = re.search(rf"{name}_db\.\S+", allot("task", "list"))[0]
            with agent(name, host.ROOT / name):
                service["deploy"] = deploy | {"replicas": 2}
                allot("app", "import", save("two.yml", file), "--wait")
                attempt("task", "kill", first)
                allot("app", "restart", f"/{name}/db", "--wait")
                self.assertIn("has 2 separate copies", allot("app", "import", "one.yml", "--wait"))
                wait_for_text(f"/{name}/db", "/data/mark", "first\n")
                allot("app", "rm", f"/{name}", "--group", "--wait")
                for orphan in (it for it in volumes("--orphans") if it["node"] == name):
                    attempt("volume", "rm", orphan["id"], "--node", name)
            allot("node", "rm", name)

    def test_an_app_that_is_not_imported_hears_that_its_images_volume_is_not_kept(self):
        self.assertIn("VOLUME at /data is empty after each", allot("app", "run", "--dry-run", "--name", "bare", image.name("volume")))
        allot("app", "import", project("covered"), "--wait")
        self.assertNotIn("VOLUME at /data", allot("app", "update", "/covered/db", "--dry-run", "--image", image.name("volume")))
        allot("app", "rm", "/covered/db", "--wait")

    def test_a_destroyed_volume_is_restored_where_its_app_now_runs(self):
        allot("app", "import", project("oops"), "--wait")
        allot("task", "exec", "/oops/db", "--", "sh", "-c", "echo first > /data/mark")
        allot("app", "scale", "/oops/db", 0, "--wait")
        with agent("other", host.ROOT / "other"):
            host.wait_until("its offers", lambda: attempt("volume", "move", "oops_data", "--to", "other")[0] == 0)
            kept = next(it["id"] for it in volumes("--destroyed") if "oops_data" in it["id"])
            self.assertIn("on other", attempt("volume", "restore", kept)[1])
            self.assertIn("(node other)", allot("volume", "restore", kept, "--replace"))
            allot("app", "scale", "/oops/db", 1, "--wait")
            wait_for_text("/oops/db", "/data/mark", "first\n")
            allot("app", "rm", "/oops/db", "--wait")
        allot("node", "rm", "other")

    def test_a_read_only_directory_that_was_empty_gets_its_later_files(self):
        service = {"image": image.name("plain"), "command": ["sleep", "600"], "stop_grace_period": "0s", "volumes": ["./in:/in:ro", "./out:/out"]}
        allot("app", "import", save("late.yml", {"name": "late", "services": {"a": service}}), "--wait")
        for name in ("in", "out"):
            (host.ROOT / name).mkdir()
            (host.ROOT / name / "new").write_text("new")
        code, said = attempt("app", "import", "late.yml", "--dry-run")
        self.assertEqual((code, "so it is sent as" in said, "has on this machine are not sent" in said), (0, True, True), said)
        allot("app", "rm", "/late/a", "--wait")

    def test_an_app_follows_its_removed_volume_when_that_is_imported_and_otherwise_hears_of_it(self):
        allot("app", "import", project("redo"), "--wait")
        wait_for_text("/redo/db", "/data/starts", "x\n")
        allot("volume", "export", "redo_data", "redo.tar")
        with agent("spare", host.ROOT / "spare"):
            for node in ("spare", "two"):
                allot("app", "scale", "/redo/db", 0, "--wait")
                allot("volume", "rm", "/redo/db", "--force")
                self.assertIn("the removed volume redo_data", allot("app", "scale", "/redo/db", 1, "--dry-run"))
                allot("volume", "import", "0/redo_data", "redo.tar", "--to", node)
                self.assertNotIn("removed", allot("app", "scale", "/redo/db", 1, "--wait"))
                wait_for_text("/redo/db", "/data/starts", "x\nx\n")
        allot("node", "rm", "spare")
        allot("app", "import", project("redo", name="redo_next"), "--wait")
        allot("volume", "rm", "redo_data")
        self.assertIn("the removed volume redo_data", allot("app", "rollback", "/redo/db", "--wait"))

        wait_for_text("/redo/db", "/data/starts", "x\n")
        allot("app", "scale", "/redo/db", 0, "--wait")
        host.run("rm", "-r", str(host.ROOT / "two/named-volumes/0/redo_data"))
        self.assertRegex(attempt("status")[1], "missing or partly moved: .*redo_data")
        self.assertTrue(attempt("volume", "export", "/redo/db", "none.tar")[0])
        allot("volume", "import", "redo_data", "redo.tar", "--to", "two")
        allot("app", "scale", "/redo/db", 1, "--wait")
        wait_for_text("/redo/db", "/data/starts", "x\nx\n")
        allot("app", "rm", "/redo/db", "--wait")

    def test_the_labels_of_an_import_do_not_outlast_a_restore_or_a_removal(self):
        allot("app", "import", project("label"), "--wait")
        wait_for_text("/label/db", "/data/starts", "x\n")
        allot("volume", "export", "/label/db", "label.tar")
        for name, cure, starts in [("lost1", ("import", "/label/db", "label.tar", "--to", "two"), "x\nx\n"), ("lost2", ("rm", "/label/db", "--force"), "x\n")]:
            with agent(name, host.ROOT / name):
                allot("volume", "import", f"0/{name}", "label.tar", "--to", name)
                allot("app", "import", project("label", name=name), "--wait")
                run = ["run", "--image", image.name("plain"), "-v", f"{name}:/d", "--", "ls", "/d"]
                advice = re.search(r"pass `(--constraint \S+)`", allot(*run))[1].split()
                self.assertIn("starts", allot("run", *advice, *run[1:]))
                allot("app", "scale", "/label/db", 0, "--wait")
                attempt("volume", "rm", name, "--node", "two")
            allot("node", "rm", name)
            allot("volume", *cure)
            allot("app", "scale", "/label/db", 1, "--wait")
            wait_for_text("/label/db", "/data/starts", starts)
        allot("app", "rm", "/label/db", "--wait")

    def test_another_path_of_a_directory_hears_of_the_volume_that_it_has_become(self):
        def file(name, *mounts):
            service = {"image": image.name("plain"), "command": ["sleep", "600"], "stop_grace_period": "0s", "volumes": mounts}
            return save(name, {"name": "nest", "services": {"a": service}})

        allot("app", "import", file("nest.yml", "./var/db:/db"), "--wait")
        allot("app", "rm", "/nest", "--group", "--wait")
        (host.ROOT / "deploy").mkdir()
        for name, mounts, has_note in [
            ("nest.yml", ["./var:/all:ro"], True), ("nest.yml", ["./var/db/sub:/db"], True), ("deploy/nest.yml", ["../var/db:/db"], True),
            ("nest.yml", ["./var/db:/db", "./var/dbs:/other"], False),
        ]:
            said = allot("app", "import", file(name, *mounts), "--dry-run")
            self.assertEqual("files of the named volume nest_dir.var__db" in said, has_note, said)
        self.assertIn("of that name in nest_dir.var__db", allot("app", "import", "nest.yml", "--name", "nest2", "--dry-run"))
        self.assertIn("for that path in nest_dir.var__db", allot("app", "import", file("deploy/side.yml", "../nest/var/db:/db"), "--name", "side", "--dry-run"))

    def test_a_service_goes_to_the_only_agent_that_allows_its_new_path(self):
        allot("app", "import", project("path", f"{DATA}/before"), "--wait")
        only = "/mnt"
        host.run("mount", "-t", "tmpfs", "tmpfs", only)
        flags = ["--hostname=only", f"--work-dir={host.ROOT}/only-work", f"--host-path-volumes={only}"]
        with host.daemon("only", [ALLOT, "agent", "--port=0", *flags], "ready agent"):
            host.wait_until("its paths", lambda: "starts on only" in attempt("app", "import", project("path", f"{only}/after"), "--dry-run")[1])
            allot("app", "import", "path.yml", "--wait")
            wait_for_text("/path/db", "/data/starts", "x\n")
            self.assertIn("host paths with the data of /path/db", allot("node", "drain", "only"))
            allot("app", "rm", "/path/db", "--wait")
        allot("node", "rm", "only")

    def test_a_renamed_service_hears_that_its_anonymous_volume_stays_behind(self):
        service = {"image": image.name("plain"), "command": ["sleep", "600"], "stop_grace_period": "0s", "volumes": ["/data"]}
        allot("app", "import", save("anon.yml", {"name": "anon", "services": {"a": service}}), "--wait")
        said = allot("app", "import", save("anon.yml", {"name": "anon", "services": {"b": service}}), "--dry-run")
        self.assertIn("services.b does not get the files that /anon/a has at /data", said)
        allot("app", "rm", "/anon/a", "--wait")

    def test_a_reader_that_is_pinned_elsewhere_has_a_note_and_draws_no_writer_to_its_copy(self):
        allot("app", "import", project("main"), "--wait")
        wait_for_text("/main/db", "/data/starts", "x\n")
        reader = {"image": image.name("plain"), "command": ["sleep", "600"], "stop_grace_period": "0s", "volumes": ["main_data:/data:ro"]}
        file = {"name": "view", "services": {"rd": reader}, "volumes": {"main_data": {"external": True}}}
        allot("app", "import", save("view.yml", file), "--wait")
        with agent("nine", host.ROOT / "nine"):
            reader["deploy"] = {"placement": {"constraints": ["node.hostname == nine"]}}
            self.assertIn("runs on nine, so it gets an empty or stale copy", allot("app", "import", save("view.yml", file), "--wait"))
            allot("app", "rm", "/main/db", "--wait")
            allot("app", "import", project("renamed", name="main_data"), "--wait")
            wait_for_text("/renamed/db", "/data/starts", "x\nx\n")
            allot("app", "rm", "/view/rd", "--wait")
        allot("node", "rm", "nine")

    def test_a_new_service_hears_that_two_hosts_have_its_volume(self):
        (host.ROOT / "starts").write_text("x\n")
        host.run("tar", "-cf", f"{host.ROOT}/plain.tar", "-C", str(host.ROOT), "starts")
        with agent("six", host.ROOT / "six"):
            for node in ("two", "six"):
                self.assertNotIn("another volume", allot("volume", "import", "0/twin_data", "plain.tar", "--to", node))
            self.assertIn("each have a copy of it", attempt("app", "import", project("twin"), "--dry-run")[1])
            self.assertIn("each have files in", allot("app", "import", "twin.yml", "--dry-run", "--force"))
        allot("node", "rm", "six")

    def test_a_removed_app_returns_to_the_copy_that_was_restored_last(self):
        allot("app", "import", project("mail"), "--wait")
        wait_for_text("/mail/db", "/data/starts", "x\n")
        allot("volume", "export", "/mail/db", "mail.tar", "--before", "echo good >> /data/starts", "--after", "echo bad >> /data/starts")
        with agent("five", host.ROOT / "five"):
            self.assertIn("/mail/db keeps the copy on two", allot("volume", "import", "0/mail_data", "mail.tar", "--to", "five"))
            self.assertIn("on five is not exported", attempt("volume", "export", "--all", "all")[1])
            allot("app", "rm", "--group", "/mail", "--wait")
            self.assertIn("two has another copy", allot("volume", "import", "0/mail_data", "mail.tar", "--to", "five", "--replace"))
            allot("app", "import", "mail.yml", "--wait")
            wait_for_text("/mail/db", "/data/starts", "x\ngood\nx\n")
            self.assertIn("--group", attempt("app", "rm", "/mail")[1])
            allot("app", "rm", "--group", "/mail", "--wait")
        allot("node", "rm", "five")

    def test_a_service_waits_until_all_its_volumes_have_moved(self):
        # The image's second VOLUME becomes a persistent one.
        allot("app", "import", project("mixed", "data", "volume"), "--wait")
        wait_for_text("/mixed/db", "/data/starts", "x\n")
        allot("app", "scale", "/mixed/db", 0, "--wait")
        with agent("four", host.ROOT / "four"):
            host.wait_until("its offers", lambda: attempt("volume", "move", "mixed_data", "--to", "four")[0] == 0)
            allot("app", "scale", "/mixed/db", 1)
            host.wait_until("the wait", lambda: "only a part of its data" in attempt("why", "/mixed/db")[1])
            allot("volume", "move", "/mixed/db", "--to", "four")
            wait_for_text("/mixed/db", "/data/starts", "x\nx\n")
            allot("app", "scale", "/mixed/db", 0, "--wait")
            allot("volume", "move", "/mixed/db", "--to", "two")
        allot("node", "rm", "four")
        allot("app", "scale", "/mixed/db", 1, "--wait")
        wait_for_text("/mixed/db", "/data/starts", "x\nx\nx\n")

    def test_volumes_are_rescued_from_a_disk_that_has_turned_read_only(self):
        with agent("one", DISK):
            acknowledged = self.start_writer("sick", "delete", "one")
            (volume,) = (it["id"] for it in volumes() if it["owner"] == "/sick" and "#data#" in it["id"])
            code, said = attempt("volume", "export", volume, "sick.tar", "--work-dir", DISK)
            self.assertTrue(code and "uses the volume" in said, said)
            pids = host.run("pgrep", "-f", "^python3 .*sick.py").split()
            os.kill(int(*pids), signal.SIGSTOP)
            device = Path(host.run("findmnt", "-no", "SOURCE", str(DISK)).strip()).name
            Path(f"/sys/fs/ext4/{device}/trigger_fs_error").write_text("test")
            allot("volume", "export", volume, "with-agent.tar")
            allot("app", "scale", "/sick", 0, "--wait")
            self.assertFalse(Path("/proc", *pids).exists())
            allot("volume", "export", volume, "stopped.tar")
        allot("volume", "export", volume, "without.tar", "--work-dir", DISK)
        for archive in ("with-agent.tar", "stopped.tar", "without.tar"):
            self.assertGreaterEqual(count_rows(unpacked(host.ROOT / archive)), acknowledged())
        allot("node", "rm", "one")


class RestoredCluster(unittest.TestCase):
    def daemons(self, data, *flags):
        stack = ExitStack()
        stack.enter_context(host.daemon(data, [ALLOT, "master", f"--data={host.ROOT / data}", *flags], "ready master"))
        stack.enter_context(host.daemon(f"{data}-services", [ALLOT, "services"], "ready services"))
        return stack

    def test_a_task_that_a_restored_registry_lacks_is_stopped_when_its_agent_returns(self):
        with self.daemons("third"):
            process = self.enterContext(agent("late", host.ROOT / "late"))
            allot("app", "add", save("app.json", {"id": "/twice", "cmd": "sleep 600", "cpus": 0.1}), "--wait")
            allot("master", "backup", "late.backup")
            allot("app", "restart", "/twice", "--wait")
            unknown = re.search(r"twice\.\S+", allot("task", "list"))[0]
            process.send_signal(signal.SIGSTOP)
        allot("master", "restore", "late.backup", "--data", "fourth")
        with self.daemons("fourth", "--bootstrap"):
            process.send_signal(signal.SIGCONT)
            host.wait_until("a replacement alone", lambda: "twice" in (tasks := allot("task", "list")) and unknown not in tasks)
            allot("app", "rm", "/twice", "--wait")

    def test_a_registry_from_before_a_move_starts_no_service_on_an_empty_volume(self):
        self.enterContext(image.served())
        apps = {"/named/db": ("/data/starts", "had this volume's data"), "/kept": ("data/starts", "after a restore of the cluster")}
        with self.daemons("first"):
            self.enterContext(agent("old", host.ROOT / "old"))
            allot("app", "import", project("named"), "--wait")
            kept = app("/kept", "echo x >> data/starts; sleep 600") | {"constraints": []}
            allot("app", "add", save("app.json", kept), "--wait")
            for name, (path, _) in apps.items():
                wait_for_text(name, path, "x\n")
            allot("master", "backup", "old.backup")
            self.enterContext(agent("new", host.ROOT / "new"))
            for name in apps:
                allot("app", "scale", name, 0, "--wait")
                host.wait_until("the move", lambda name=name: attempt("volume", "move", name, "--to", "new")[0] == 0)
        self.assertIn("check that its app has the current copy", allot("master", "restore", "old.backup", "--data", "second"))
        with self.daemons("second", "--bootstrap"):
            for name, (_, failure) in apps.items():
                wait_for_failure(name, failure)
                allot("app", "scale", name, 0, "--force", "--wait")
            host.wait_until("the warning", lambda: "which may be newer" in attempt("status")[1])
            for orphan in volumes("--orphans"):
                allot("volume", "move", orphan["id"], "--node", "new", "--to", "old")
            for name, (path, _) in apps.items():
                allot("app", "scale", name, 1, "--wait")
                wait_for_text(name, path, "x\nx\n")


if __name__ == "__main__":
    host.isolate()
    host.run("mount", "-t", "tmpfs", "tmpfs", str(DATA))
    # Under systemd, the host's mounts are shared. Without it, they are private.
    host.run("mount", "--make-shared", str(DATA))
    host.run("mount", "--mkdir", "--make-private", "-t", "tmpfs", "tmpfs", str(DATA / "private"))
    ALLOT = sys.argv[2]
    unittest.main(argv=["backups", *sys.argv[3:]])
