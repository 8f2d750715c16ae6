"""Unmodified boto3 and the aws CLI, with signatures over TLS."""

import base64
import hashlib
import json
import os
import subprocess

from functions import EVAL, TOOLS, URL, FunctionsTest, zipped

ROLE = "arn:aws:iam::123456789012:role/lambda"
INVALID = "InvalidParameterValueException"


class Clients(FunctionsTest):
    def setUp(self):
        self.client = self.alpha.client()

    def create(self, **fields):
        code = {"ZipFile": zipped({"app.py": EVAL})}
        defaults = {"FunctionName": "f", "Runtime": "python3", "Handler": "app.handler", "Role": ROLE, "Timeout": 60}
        return self.client.create_function(**{**defaults, "Code": code, **fields})

    def call(self, expression, name="f"):
        return json.load(self.client.invoke(FunctionName=name, Payload=json.dumps(expression))["Payload"])

    def test_worker_options_are_a_tag_only_for_clients_of_format_1(self):
        arn = self.create(Tags={"allot:workers": '{"idle_millis": 5}', "a": "1"})["FunctionArn"]
        self.client.tag_resource(Resource=arn, Tags={"b": "2"})
        self.assertEqual(self.client.list_tags(Resource=arn)["Tags"], {"a": "1", "b": "2"})
        login = base64.b64encode(f"daemon:{self.cluster.allot('user', 'password', 'daemon')}".encode())

        def read(path):
            return json.loads(self.http(f"{URL}/v1/functions{path}", None, {"Authorization": b"Basic " + login})[2])

        old, new = read("/f")["definition"], read("/f?format=2")["definition"]
        self.assertEqual([read(path)[0]["definition"] for path in ["", "?format=2"]], [old, new])
        self.assertEqual(self.alpha.show("f")["definition"], new)
        options = new.pop("worker_options")
        self.assertEqual(options["idle_millis"], 5)
        self.assertEqual(json.loads(old["tags"].pop("allot:workers")), options)
        self.assertEqual(old, new)

        self.assert_rejects(INVALID, "malformed", self.client.tag_resource, Resource=arn, Tags={"allot:workers": "x"})
        self.client.untag_resource(Resource=arn, TagKeys=["allot:workers"])
        self.assertEqual(self.alpha.show("f")["definition"], new)

    def test_boto3_creates_updates_invokes_and_deletes(self):
        client = self.client
        arn = self.create(Environment={"Variables": {"A": "1 '$(x)' é"}})["FunctionArn"]
        client.get_waiter("function_active_v2").wait(FunctionName="f")
        self.assert_rejects("ResourceConflictException", "already exist", self.create)
        self.assertEqual(
            self.call("[os.environ['A'], context.invoked_function_arn]", f"{arn}:$LATEST"), ["1 '$(x)' é", arn]
        )
        logged = client.invoke(FunctionName="f", Payload='"print(6 * 7)"', LogType="Tail")["LogResult"]
        self.assertRegex(base64.b64decode(logged).decode(), "^START .*\n42\nEND .*\nREPORT ")

        client.update_function_configuration(FunctionName="f", Environment={"Variables": {"A": "2"}})
        self.assertEqual(self.call("os.environ['A']"), "2")
        code = zipped({"app.py": "handler = lambda event, context: 'new'"})
        updated = client.update_function_code(FunctionName="f", ZipFile=code)
        client.get_waiter("function_updated").wait(FunctionName="f")
        self.assertEqual(base64.b64decode(updated["CodeSha256"]), hashlib.sha256(code).digest())
        self.assertEqual(self.call(""), "new")
        self.assertEqual(self.http(client.get_function(FunctionName="f")["Code"]["Location"])[2], code)

        client.tag_resource(Resource=arn, Tags={"a b": "1", "c": "2"})
        client.untag_resource(Resource=arn, TagKeys=["a b"])
        self.assertEqual(client.list_tags(Resource=arn)["Tags"], {"c": "2"})
        client.put_function_event_invoke_config(FunctionName="f", MaximumRetryAttempts=0)
        self.assertEqual(client.get_function_event_invoke_config(FunctionName="f")["MaximumRetryAttempts"], 0)
        url = client.create_function_url_config(FunctionName="f", AuthType="NONE")["FunctionUrl"]
        self.assertEqual(self.http(url)[2], b"new")
        client.put_function_concurrency(FunctionName="f", ReservedConcurrentExecutions=0)
        self.assert_rejects("TooManyRequestsException", "limit of 0", self.call, expression="")

        self.create(FunctionName="g")
        pages = client.get_paginator("list_functions").paginate(PaginationConfig={"PageSize": 1})
        self.assertEqual([[f["FunctionName"] for f in page["Functions"]] for page in pages], [["f"], ["g"]])
        for version in [{"FunctionName": "f", "Qualifier": "$LATEST"}, {"FunctionName": "f:$LATEST"}]:
            self.assert_rejects("InvalidParameterValueException", "LATEST", client.delete_function, **version)
        absent = client.update_function_configuration(FunctionName="g", Runtime="python3.29")
        self.assertIn("no agent has `python3.29`", absent["StateReason"])
        client.delete_function(FunctionName="f")
        self.assertRaises(client.exceptions.ResourceNotFoundException, self.call, "")

    def test_the_aws_cli_does_the_same(self):
        key, home = self.alpha.key(), self.alpha.home
        environment = {
            "AWS_ACCESS_KEY_ID": key["id"],
            "AWS_SECRET_ACCESS_KEY": key["secret"],
            "AWS_CA_BUNDLE": self.cluster.directory / "ca.pem",
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": URL,
        }

        def aws(line):
            program = os.environ.get("ALLOT_TEST_AWS", TOOLS / "aws/bin/aws")
            return subprocess.check_output([program, *line.split()], env=environment, cwd=home, text=True)

        self.alpha.write("1.zip", zipped({"app.py": ""}))
        self.alpha.write("2.zip", zipped({"app.py": EVAL}))
        self.alpha.write("event", '"print(11 * 1111) or 7"')
        settings = f"--runtime python3 --handler app.handler --timeout 60 --role {ROLE}"
        aws(f"lambda create-function --function-name f {settings} --zip-file fileb://1.zip")
        aws("lambda update-function-code --function-name f --zip-file fileb://2.zip")
        aws("lambda invoke --function-name f --payload fileb://event result")
        self.assertEqual((home / "result").read_text(), "7")
        self.assertIn('"12221\\n"', aws("logs filter-log-events --log-group-name /aws/lambda/f"))
        aws("lambda delete-function --function-name f")
        self.assertEqual(self.client.list_functions()["Functions"], [])

    def test_a_call_that_boto3_repeats_after_its_read_timeout_runs_once(self):
        self.create()
        self.call("'warm'")
        self.client = self.alpha.client(read_timeout=3, retries={"total_max_attempts": 8})
        runs, release = self.shared / "runs", self.shared / "release"
        self.client.meta.events.register_first("needs-retry.lambda.Invoke", lambda **_: release.touch())
        event = json.dumps(f"os.system('echo run >> {runs}; until [ -e {release} ]; do sleep 0.1; done; sleep 1')")
        response = self.client.invoke(FunctionName="f", Payload=event)
        self.assertGreater(response["ResponseMetadata"]["RetryAttempts"], 0)
        self.assertEqual(runs.read_text(), "run\n")

    def test_bad_input_and_unsupported_features_are_named(self):
        client = self.client
        for words, fields in [
            ("Could not unzip", {"Code": {"ZipFile": zipped({"app.py": EVAL})[:-30]}}),
            ("leaves its directory", {"Code": {"ZipFile": zipped({"../app.py": EVAL})}}),
            ("S3Bucket", {"Code": {"S3Bucket": "code", "S3Key": "a"}}),
            ("Layers", {"Layers": ["arn:aws:lambda:us-east-1:123456789012:layer:a:1"]}),
            ("VpcConfig", {"VpcConfig": {"SubnetIds": ["subnet-1"]}}),
            ("Publish", {"Publish": True}),
            ("java21", {"Runtime": "java21"}),
            ("limit is 4096", {"Environment": {"Variables": {"A": "x" * 5000}}}),
        ]:
            self.assert_rejects(INVALID, words, self.create, **fields)
        self.create()
        for kind, words, call, fields in [
            (INVALID, "versions", client.publish_version, {}),
            (INVALID, "aliases", client.invoke, {"Qualifier": "prod"}),
            (
                INVALID,
                "permissions",
                client.add_permission,
                {"StatementId": "a", "Action": "lambda:*", "Principal": "*"},
            ),
            (INVALID, "event source mappings", client.create_event_source_mapping, {}),
            (INVALID, "response streaming", client.invoke_with_response_stream, {}),
            ("InvalidRequestContentException", "json", client.invoke, {"Payload": "{"}),
            ("RequestTooLargeException", "6291456", client.invoke, {"Payload": "1" * 7_000_000}),
            ("RequestTooLargeException", "1048576", client.invoke, {"Payload": "1" * 2**21, "InvocationType": "Event"}),
        ]:
            self.assert_rejects(kind, words, call, FunctionName="f", **fields)
        self.assertEqual(self.call("1"), 1)
