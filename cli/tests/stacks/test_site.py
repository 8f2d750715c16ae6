"""`examples/stacks/site.yaml` on a secured cluster without agents, used by an ordinary member of its team."""

import json
import os
import shutil
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

from cluster import ClusterTest, eventually
from functions import ROOT, Member, install, join, pids

EXAMPLES = ROOT / "examples/stacks"
QUICK = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"


class Origin(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"one two three")


class Site(ClusterTest):
    def test_jobs_and_spark_run_on_new_agents_and_rm_leaves_none(self):
        cluster, work = self.cluster, self.cluster.directory / "work"
        origin = self.enterContext(HTTPServer(("127.0.0.1", 8000), Origin))
        origin.requests = []
        threading.Thread(target=origin.serve_forever, daemon=True).start()
        install(cluster)
        work.mkdir()
        cluster.start_master("master-0", "--secure")
        join(cluster, "services", "batch", "pools", "spark")
        for pool in ["site-workers", "site-highmem"]:
            self.addCleanup(cluster.run, "pool", "rm", pool, "--force")
        self.assertEqual(cluster.list("node"), ())

        inputs = ["--input=members=[daemon]", f"--input=provider_options={{work-dir: {work}}}"]
        apply = ["stack", "apply", str(EXAMPLES / "site.yaml"), *inputs]
        self.assertIn("is at revision 1", cluster.allot(*apply))
        self.assertIn("nothing has changed", cluster.allot(*apply))
        self.assertEqual([task["role"] for task in cluster.list("task")], ["physics"])

        member = Member(cluster, "daemon", "physics", cluster.allot("token", "add", "user", "daemon"))
        for name in ["analysis.sub", "sum.py"]:
            shutil.copy(EXAMPLES / name, member.home)
        member.sh("allot job add analysis.sub --wait")
        self.assertEqual((member.sh("cat words-*.out"), origin.requests), ("3\n3\n", ["/part-00.txt"]))
        self.assertEqual([len(pool["machines"]) for pool in cluster.list("pool")], [1, 1])
        member.sh("sed 's/1GB 32GB/64GB/' analysis.sub > large.sub && allot job add large.sub")
        eventually("the quota holds", lambda: "quota" in member.sh("allot why 2.0"))
        member.sh("allot job rm 2")

        # The team cannot read the home directory that Spark was installed in.
        copy = 'cp -rl "$0"/lib/*/site-packages/pyspark . || cp -r "$0"/lib/*/site-packages/pyspark .'
        subprocess.check_call(["sh", "-c", copy, os.environ["SPARK_ENVIRONMENT"]], cwd=cluster.directory)
        member.environment["SPARK_HOME"] = str(cluster.directory / "pyspark")
        member.environment["SPARK_CONF_DIR"] = member.sh("allot spark conf --role physics").strip()
        settings = [f"{part}.extraJavaOptions={QUICK}" for part in ("driver", "executor")]
        settings += ["dynamicAllocation.maxExecutors=1", "executorEnv.ALLOT_SPARK_CACHE=", "ui.enabled=false"]
        flags = " ".join(f"--conf 'spark.{setting}'" for setting in settings)
        self.assertIn("sum 5050", member.sh(f"$SPARK_HOME/bin/spark-submit {flags} sum.py"))
        self.assertEqual([app["role"] for app in json.loads(member.sh("allot spark list --all -o json"))], ["physics"])

        cluster.allot("stack", "rm", "site")
        for kind in ["node", "pool", "app", "task", "team", "stack"]:
            self.assertEqual(cluster.allot(kind, "list", "--output=json"), "[]", kind)
        self.assertEqual([role for role in cluster.list("role") if role.get("limits")], [])
        eventually("nothing is left on the host", lambda: not pids("allot agent|nginx") and not os.listdir(work))
