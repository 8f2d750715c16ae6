"""Each kind of code, and each way to fail. AWS's awslambdaric is the reference for our Python client."""

import io
import json
import os
import socket
import subprocess
import zipfile

from cluster import eventually
from functions import EVAL, ROOT, FunctionsTest, zipped

RIC = ("awslambdaric", "simplejson", "snapshot_restore_py")
BOOTSTRAP = r"""#!/bin/sh
api=http://$AWS_LAMBDA_RUNTIME_API/2018-06-01/runtime/invocation
while id=$(curl -sf -o event -w '%header{lambda-runtime-aws-request-id}' "$api/next"); do
    curl -s -d "[$(cat event)]" "$api/$id/response"
done
"""


def comparable(result):
    if isinstance(result, dict) and "errorType" in result:
        return result["errorType"], result["errorMessage"], sorted(result), len(result.get("stackTrace", ()))
    return result


class Runtimes(FunctionsTest):
    flags = ("--runtime=python3.6=python3", "--runtime=shell=image:localhost:5000/library/lambda:1")

    def setUp(self):
        self.client = self.alpha.client()

    def call(self, name, event):
        response = self.client.invoke(FunctionName=name, Payload=json.dumps(event))
        return response.get("FunctionError"), comparable(json.load(response["Payload"], parse_float=str))

    def deploy_both(self, files, flags):
        for name, packages in [("ours", ()), ("theirs", RIC)]:
            self.alpha.write(f"{name}.zip", zipped(files, *packages))
            self.alpha.sh(f"allot function add {name}.zip {flags}")

    def test_our_python_client_answers_as_awslambdaric(self):
        files = {"app.py": EVAL, "broken.py": "def (", "raises.py": "1 / 0", "sub/app.py": EVAL}
        self.deploy_both(files, "--timeout 60 --runtime python3.6")
        loaded = [self.call(name, "'awslambdaric' in sys.modules")[1] for name in ("ours", "theirs")]
        self.assertEqual(loaded, [False, True])
        for expression in [
            "None",
            "{'é': (1, 2.5, True), 3: 10 ** 30}",
            "b'[1]'",
            "{'a': b'text'}",
            "[__import__('decimal').Decimal(n) for n in ('7', '0.10', '1.00000000000000000001')]",
            "__import__('collections').namedtuple('Point', 'x y')(1, 2)",
            "{1}",
            "1 / 0",
            "{}['key']",
            "[context.memory_limit_in_mb, context.function_version, context.client_context]",
            "[0 < context.get_remaining_time_in_millis() <= 60000, len(context.aws_request_id)]",
            "[os.getcwd() == os.environ['LAMBDA_TASK_ROOT'], __import__('logging').getLogger().level]",
        ]:
            with self.subTest(expression):
                self.assertEqual(self.call("ours", expression), self.call("theirs", expression))
        for handler in ["app.missing", "missing.handler", "broken.handler", "raises.handler", "app", "sub/app.handler"]:
            results = []
            for name in ("ours", "theirs"):
                self.client.update_function_configuration(FunctionName=name, Handler=handler)
                is_error, result = self.call(name, "1")
                results.append(result[:2] if is_error else result)
            with self.subTest(handler):
                self.assertEqual(*results)

    def test_failures_get_lambdas_errors_and_affect_no_other_call(self):
        self.deploy_both({"app.py": EVAL}, "--timeout 80")
        started, release = self.shared / "started", self.shared / "release"
        wait = f"os.system('touch {started}; until [ -e {release} ]; do sleep 0.1; done')"
        self.alpha.write("wait.json", json.dumps(wait))
        bystander = self.alpha.start("allot function invoke theirs --file wait.json")
        eventually("the other call runs", started.exists)
        for expression, kind, words in [
            ("os._exit(3)", "Runtime.ExitError", "exit status 3"),
            ("os.kill(os.getpid(), 11)", "Runtime.ExitError", "segmentation fault"),
            ("len('x' * (400 << 20))", "Runtime.OutOfMemory", "128 MiB"),
            ("'x' * 7_000_000", "Function.ResponseSizeTooLarge", "6291456"),
        ]:
            error = self.alpha.invoke("theirs", expression, code=1)
            self.assertEqual(error["errorType"], kind, error)
            self.assertIn(words, error["errorMessage"])
            self.assertEqual(self.call("theirs", "1"), (None, 1))
        self.alpha.sh("allot function add theirs --timeout 2")
        self.assertEqual(self.alpha.invoke("theirs", "time.sleep(99)", code=1)["errorType"], "Sandbox.Timedout")
        self.assertIn("timed out after 2.00 seconds", self.alpha.sh("allot why theirs"))
        self.assertEqual(self.call("theirs", "1"), (None, 1))
        release.touch()
        self.assertEqual(bystander.communicate()[0], "0\n")

    def test_bootstraps_and_node_handlers_run(self):
        for file, text in [
            ("shell/bootstrap", BOOTSTRAP),
            ("module/index.mjs", "export const handler = async (event) => [event];"),
            ("callback/index.js", "exports.handler = (event, context, done) => { done(null, [event]); };"),
        ]:
            name = self.alpha.write(file, text).parent.name
            self.alpha.sh(f"allot function add {name}/ --timeout 60")
            self.assertEqual([self.call(name, n) for n in (1, "é")], [(None, [1]), (None, ["é"])])
        self.alpha.write("shell/bootstrap", BOOTSTRAP.replace("\n", "\r\n"))
        self.alpha.sh("allot function add shell")
        self.assertIn("CRLF", self.alpha.invoke("shell", 1, code=1)["errorMessage"])
        self.alpha.deploy("future", "--runtime python3.99")
        self.assertIn("cannot run python3.99", self.alpha.invoke("future", 1, code=1)["errorMessage"])

    def test_nodes_uncaught_errors_keep_their_message(self):
        self.alpha.write("node/index.js", "exports.handler = (event) => new Promise((done) => eval(event));")
        self.alpha.sh("allot function add node/ --timeout 60")
        for statement, kind, message in [
            ("setTimeout(() => { throw new TypeError('late') })", "TypeError", "late"),
            (
                "Promise.reject(new Error('lost')), setTimeout(done, 60000)",
                "Runtime.UnhandledPromiseRejection",
                "Error: lost",
            ),
        ]:
            error = self.alpha.invoke("node", statement, code=1)
            self.assertEqual([error["errorType"], error["errorMessage"]], [kind, message])
            self.assertEqual(self.alpha.invoke("node", "done(1)"), 1)

    def test_only_current_bytecode_is_used(self):
        self.alpha.write("code/app.py", EVAL)
        stale = self.alpha.write("code/stale.py", "value = 1")
        subprocess.check_call(["python3", "-m", "compileall", "-q", stale.parent])
        stale.write_text("value = 22")
        self.alpha.sh("allot function add code --timeout 60")
        # Python replaces bytecode that it rejects, and then clears this flag.
        self.assertEqual(self.call("code", "[open(__cached__, 'rb').read()[4], __import__('stale').value]")[1], [1, 22])
        # Another tool's archive has bytecode that records its source's time.
        self.alpha.sh("cd code && TZ=Asia/Kolkata python3 -m zipfile -c ../other.zip *")
        self.alpha.sh("allot function add other.zip --handler app.handler --timeout 60")
        recorded = int((stale.parent / "app.py").stat().st_mtime)
        self.assertEqual(
            self.call("other", "[os.stat(__file__).st_mtime, __import__('stale').value]")[1], [f"{recorded}.0", 22]
        )

    def test_images_run_and_an_update_follows_a_moved_tag(self):
        storage = {"filesystem": {"rootdirectory": str(self.shared / "registry")}}
        settings = self.alpha.write(
            "registry.yml", json.dumps({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5000"}})
        )
        registry = subprocess.Popen(
            ["docker-registry", "serve", settings], stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT
        )
        self.addCleanup(registry.wait)
        self.addCleanup(registry.kill)

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", 5000)) == 0

        eventually("the registry listens", listens)
        zipfile.ZipFile(io.BytesIO(zipped({"app.py": EVAL}, *RIC))).extractall(self.shared / "task")
        build = ["bash", ROOT / "benches/src/hosts/images.sh", "localhost:5000", "lambda:1", "lambda:2", "python:3"]
        subprocess.check_call(build, env={**os.environ, "LAMBDA_CODE": self.shared / "task"})
        images = "localhost:5000/library"
        code = {"ImageUri": f"{images}/python:3"}
        self.client.create_function(FunctionName="ric", PackageType="Image", Code=code, Role="none", Timeout=60)
        self.assertEqual(self.call("ric", "[os.getcwd(), 'awslambdaric' in sys.modules]"), (None, ["/var/task", True]))
        self.alpha.deploy("zip", "--runtime shell --handler a.b")
        self.assertEqual(self.alpha.invoke("zip", 5), ["1", "a.b", 5])
        for release in "12":
            copy = [
                "skopeo",
                "copy",
                "--quiet",
                "--preserve-digests",
                "--src-tls-verify=false",
                "--dest-tls-verify=false",
            ]
            subprocess.check_call([*copy, f"docker://{images}/lambda:{release}", f"docker://{images}/lambda:latest"])
            self.alpha.sh(f"allot function add moved --image {images}/lambda --handler own --timeout 60")
            self.assertEqual(self.alpha.invoke("moved", 5), [release, "own", 5])
        self.alpha.sh(f"allot function add moved --image {images}/missing")
        self.assertIn("library/missing", self.alpha.invoke("moved", 5, code=1)["errorMessage"])
