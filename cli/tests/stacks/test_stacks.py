"""Stacks of ordinary team members on a secured cluster."""

import json
import socket
import subprocess
import sys
from pathlib import Path

import functions
from cluster import eventually

WEB = """
Parameters:
  Command: {Type: String, Default: exec sleep 600}
  Cpus: {Type: Number, Default: 0.1}
  Key: {Type: String, NoEcho: true, Default: none-yet}
Resources:
  Web:
    Type: Allot::App
    Properties:
      cmd: !Sub echo "key $KEY"; ${Command}
      cpus: !Ref Cpus
      env: {KEY: !Ref Key}
      portDefinitions: []
      backoffSeconds: 0
"""

GATEWAY = """
Transform: AWS::Serverless-2016-10-31
Resources:
  Files: {Type: AWS::S3::Bucket}
  Library: {Type: AWS::Serverless::LayerVersion, Properties: {ContentUri: layer}}
  Api:
    Type: AWS::Serverless::Function
    Properties:
      {Runtime: python3.11, Handler: app.handler, CodeUri: code, Layers: [!Ref Library], Timeout: 60,
       Events: {Get: {Type: HttpApi}, Put: {Type: S3, Properties: {Bucket: !Ref Files, Events: 's3:ObjectCreated:*'}}}}
Outputs:
  Url: {Value: !Sub 'https://${ServerlessHttpApi}.execute-api.${AWS::Region}.amazonaws.com/'}
"""


SIBLINGS = """
Transform: AWS::Serverless-2016-10-31
Globals: {Function: {Runtime: python3.11, Handler: app.handler, Timeout: 60, MemorySize: 256}}
Resources:
  Files: {Type: AWS::S3::Bucket, Properties: {BucketName: fixed-name}}
  First: {Type: AWS::Serverless::Function}
  Second: {Type: AWS::Serverless::Function, Properties: {FunctionName: second}}
"""


class Stacks(functions.FunctionsTest):
    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        functions.join(cls.cluster, "services", "batch")
        cls.cluster.allot("team", "add", "alpha", "daemon")
        cls.cluster.allot("team", "add", "beta", "nobody")

    def setUp(self):
        self.alpha.write("s.yaml", WEB)

    def tearDown(self):
        for stack in self.cluster.list("stack"):
            self.cluster.allot("stack", "rm", stack["name"], "--delete-volumes")
        for kind in ["app", "function", "secret", "stack"]:
            self.assertEqual(self.cluster.allot(kind, "list", "--output=json"), "[]", kind)

    def stack(self, line, code=0):
        return "".join(self.alpha.run(f"allot stack {line}", code=code))

    def json(self, line):
        return json.loads(self.alpha.sh(f"allot stack {line} -o json"))

    def tasks(self):
        return [task["id"] for task in self.cluster.list("task") if task["state"] == "TASK_RUNNING"]

    def log(self):
        return self.alpha.sh(f"allot task logs {self.tasks()[0]}")

    def serve(self, port, *command):
        server = self.enterContext(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.STDOUT))
        self.addCleanup(server.kill)
        probe = self.enterContext(socket.socket())
        eventually(f"port {port} is open", lambda: probe.connect_ex(("127.0.0.1", port)) == 0)
        probe.close()

    def test_secrets_reach_the_app_and_no_output_and_drift_is_repaired(self):
        printed = self.stack("apply s.yaml -i Key=sesame-1")
        before = self.tasks()
        self.assertFalse(self.json("apply s.yaml -i Key=sesame-1")["changed"])
        self.assertEqual(self.tasks(), before)
        self.alpha.sh("allot app scale /alpha/s/web 0")
        self.assertRegex(self.stack("plan s.yaml -i Key=sesame-1"), r"change .* drift.*\s+instances: 0 -> 1")
        for line in ["plan s.yaml", "plan s.yaml -o json", "apply s.yaml"]:
            printed += self.stack(f"{line} -i Key=sesame-2")
        self.assertIn("key sesame-2", self.log())
        printed += self.stack("rollback s") + self.stack("show s -o json")
        self.assertIn("key sesame-1", self.log())
        self.assertNotIn("sesame", printed + self.alpha.sh("allot app show /alpha/s/web -o json"))
        for file in (self.cluster.directory / "master-0").rglob("*"):
            self.assertFalse(file.is_file() and b"sesame" in file.read_bytes(), file)

        self.assertIn("run:/alpha", self.beta.run("! allot stack rm alpha/s")[1])
        self.assertEqual(self.beta.sh("allot stack list -o json").strip(), "[]")

    def test_a_crash_and_a_full_cluster_are_explained_and_rolled_back(self):
        self.stack("apply s.yaml")
        failed = self.stack("apply s.yaml -i 'Command=exit 7'", 1)
        self.assertRegex(failed, r"(?s)tasks have failed.*7.*rolled back to revision 1")
        self.beta.write("s.yaml", WEB)
        self.beta.sh("allot stack add s.yaml -i Cpus=3.8")
        before = self.tasks()
        failed = self.stack("apply s.yaml -i Cpus=2 --timeout 2s", 1)
        self.assertRegex(failed, r"(?s)gave up after 2 s.*cpus: requested 2.*rolled back to revision 1")
        self.assertEqual(self.tasks(), before)
        self.assertEqual([step["action"] for step in self.json("plan s.yaml")["steps"]], ["unchanged"])

    def test_a_second_apply_is_rejected_and_a_killed_one_resumes(self):
        command = f"cd {self.shared}; echo ran >> runs; until [ -e go ]; do sleep 0.1; done"
        job = f"    DependsOn: Job\n  Job: {{Type: Allot::Job, Properties: {{command: '{command}'}}}}"
        self.alpha.write("s.yaml", WEB + job)
        with self.alpha.start("exec allot stack add s.yaml") as first:
            try:
                eventually("the job runs", (self.shared / "runs").exists)
                self.assertIn("is being changed by daemon", self.stack("apply s.yaml -i Key=other", 1))
            finally:
                first.kill()
        self.assertEqual(self.cluster.list("app"), ())
        (self.shared / "go").touch()
        self.assertRegex(self.stack("apply s.yaml"), r"(?s)resume +job.*is at revision 1")
        self.assertEqual((self.shared / "runs").read_text(), "ran\n")

    def test_a_volume_outlives_its_stack(self):
        volume = "      container: {type: MESOS, volumes: [{containerPath: d, mode: RW, persistent: {size: 10}}]}"
        self.alpha.write("s.yaml", WEB + volume)
        apply = "apply s.yaml -i 'Command=echo start >> d/f; cat d/f; exec sleep 600'"
        self.stack(apply)
        self.assertIn("keeps its persistent volumes", self.stack("rm s"))
        self.assertEqual(self.tasks(), [])
        self.stack(apply)
        self.assertIn("start\nstart", self.log())

    def test_a_bad_template_changes_nothing(self):
        for more, cause in [
            ("    DependsOn: Web", "line 7: Web: dependency cycle"),
            ("      id: /beta/web", "outside team alpha"),
            ("  Mine: {Type: Allot::Quota, Properties: {role: alpha, weight: 9}}", "needs an administrator"),
            ("  Job: {Type: Allot::Job, Properties: {submit: queue}}", "executable"),
        ]:
            self.alpha.write("s.yaml", WEB + more)
            self.assertIn(cause, self.stack("apply s.yaml", 2))
        self.alpha.write("s.yaml", WEB.replace(", Default: 0.1", ""))
        self.assertIn("--input Cpus=VALUE", self.stack("apply s.yaml", 2))
        self.assertEqual(self.json("list"), [])

    def test_sam_serves_its_api_watches_its_bucket_and_rolls_back_to_the_old_code(self):
        self.serve(8333, sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "8333")
        self.alpha.environment.update(AWS_ACCESS_KEY_ID="id", AWS_SECRET_ACCESS_KEY="sesame")
        self.alpha.write("s.yaml", GATEWAY)
        self.alpha.write("code/app.py", "import words\ndef handler(event, _):\n    return print(event) or words.word")
        apply, bucket = "apply s.yaml --s3 http://127.0.0.1:8333", "http://127.0.0.1:8333/alpha-s-files"
        for word in ["old", "new"]:
            self.alpha.write("layer/python/words.py", f"word = '{word}'")
            url = self.json(apply)["outputs"]["Url"]
            self.assertEqual(self.http(url)[2].decode(), word)
        self.assertFalse(self.json(apply)["changed"])
        self.stack("rollback s")
        self.assertEqual(self.http(url)[2], b"old")
        self.alpha.sh(f"curl -fsS -T s.yaml {bucket}/uploaded")
        eventually("the event arrives", lambda: "uploaded" in self.alpha.sh("allot function logs alpha-s-Api"))
        self.stack("rm s")
        self.assertIn(b"uploaded", self.http(bucket)[2])

    def test_default_clients_reach_the_stacks_bucket_and_functions_and_no_others(self):
        self.serve(8334, sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", "8334")
        self.alpha.environment.update(AWS_ACCESS_KEY_ID="id", AWS_SECRET_ACCESS_KEY="sesame")
        self.alpha.write("sam/template.yaml", SIBLINGS)
        self.alpha.write("sam/app.py", "import boto3" + functions.EVAL)
        functions.install_wheels(self.alpha.home / "sam", "boto3")
        self.stack("apply sam/template.yaml --s3 http://127.0.0.1:8334")
        self.alpha.deploy("outside")

        def invoke(name, event):
            return f"boto3.client('lambda').invoke(FunctionName={name!r}, Payload={json.dumps(event)!r})['Payload'].read().decode()"

        put = "boto3.client('s3').put_object(Bucket='fixed-name', Key='k', Body=b'stored') and 1"
        self.assertEqual(self.alpha.invoke("alpha-sam-First", invoke("second", put)), "1")
        get = "boto3.client('s3').get_object(Bucket='fixed-name', Key='k')['Body'].read().decode()"
        self.assertEqual(self.alpha.invoke("alpha-sam-First", get), "stored")
        self.assertEqual(self.alpha.invoke("second", "open(boto3.__cached__, 'rb').read()[4]"), 1)
        self.assertRegex(self.alpha.invoke("second", invoke("outside", "1"), code=1)["errorMessage"], "stack")
        self.alpha.sh("allot function rm outside")

    def serve_nginx_image(self):
        storage = {"filesystem": {"rootdirectory": str(self.shared / "registry")}}
        settings = json.dumps({"version": "0.1", "storage": storage, "http": {"addr": "127.0.0.1:5000"}})
        self.serve(5000, "docker-registry", "serve", self.alpha.write("registry.yml", settings))
        subprocess.check_call(["bash", functions.ROOT / "benches/src/hosts/images.sh", "localhost:5000", "nginx:1.27"])

    def test_heat_containers_find_each_other_and_keep_their_random_string(self):
        self.serve_nginx_image()
        for name in ("containers.yaml", "container.yaml"):
            self.alpha.write(name, (Path(__file__).parent / "templates/heat" / name).read_text())
        self.alpha.write("two.yaml", "parameters: {count: 2}\nresource_registry: {My::Client: container.yaml}")
        apply = "apply containers.yaml -e two.yaml"
        printed = self.stack(apply)
        (secret,) = json.loads(self.alpha.sh("allot secret list -o json"))
        password = self.alpha.sh(f"allot secret get {secret['path']}").strip()
        self.assertRegex(password, "^[0-9]{12}$")
        self.assertNotIn(password, printed + self.stack("show containers -o json"))
        for index in "01":
            logs = f"allot app logs /alpha/containers/clients-{index}-main"
            eventually("the client has the page", lambda logs=logs: "Welcome to nginx" in self.alpha.sh(logs))
            self.assertIn(f"{index} has {password}", self.alpha.sh(logs))
        self.assertFalse(self.json(apply)["changed"])
        self.stack(f"{apply} -i count=1")
        self.assertEqual(
            [len(self.tasks()), self.alpha.sh(f"allot secret get {secret['path']}").strip()], [2, password]
        )

    def test_indigo_apps_and_jobs_run_from_their_image(self):
        self.serve_nginx_image()
        self.alpha.write("s.yaml", (Path(__file__).parent / "templates/indigo.yaml").read_text())
        self.assertRegex(self.stack("apply s.yaml"), r"(?s)web is ready.*first is finished.*second is finished")
        again = self.json("apply s.yaml")
        self.assertFalse(again["changed"])
        self.assertIn(b"Welcome to nginx", self.http(again["outputs"]["url"])[2])
        failed = self.stack("apply s.yaml -i greeting=Absent", 1)
        self.assertRegex(failed, r"(?s)1 of 1 jobs have failed.*rolled back to revision 1")
