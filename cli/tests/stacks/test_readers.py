"""Compares `allot stack add --dry-run --offline` with aws-sam-translator and tosca-parser."""

import copy
import json
import math
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from samtranslator.parser.parser import Parser
from samtranslator.translator.translator import Translator
from samtranslator.yaml_helper import yaml_parse
from toscaparser.common.exception import ValidationError
from toscaparser.elements.scalarunit import ScalarUnit_Size
from toscaparser.functions import get_function, is_function
from toscaparser.tosca_template import ToscaTemplate

os.environ.update(AWS_DEFAULT_REGION="us-east-1", AWS_EC2_METADATA_DISABLED="true")
TEMPLATES = Path(__file__).with_name("templates")
EXAMPLES = Path(__file__).parents[3] / "examples/stacks"


def run(path, inputs):
    command = [os.environ["ALLOT_PROGRAM"], "stack", "plan", "--offline", "--name=s", "--output=json", path]
    return subprocess.run(command + [f"--input={k}={v}" for k, v in inputs.items()], capture_output=True, text=True)


def plan(template, inputs):
    """The resources of a file or a dictionary, by their names in it."""
    with tempfile.NamedTemporaryFile("w") as file:
        file.write(json.dumps(template, default=str) if isinstance(template, dict) else template.read_text())
        file.flush()
        done = run(file.name, inputs)
    assert done.returncode == 0, done.stderr
    return {resource["id"]: resource for resource in json.loads(done.stdout)["resources"]}


def take_routes(expanded):
    """Removes the OpenAPI definitions that SAM has generated, and yields their routes."""

    def chosen(value):
        return value["Fn::If"][1] if "Fn::If" in value else value

    stages = [it["Properties"] for it in expanded["Resources"].values() if it["Type"].endswith("::Stage")]
    stages = {(it.get("RestApiId") or it["ApiId"])["Ref"]: it["StageName"] for it in stages}
    for api, resource in expanded["Resources"].items():
        for path, methods in resource.get("Properties", {}).pop("Body", {}).get("paths", {}).items():
            for method, operation in chosen(methods).items():
                integration = chosen(operation)["x-amazon-apigateway-integration"]
                if integration["type"] == "aws_proxy":
                    function = re.search(r"functions/\$\{(\w+?)(Alias\w+|\.Arn)", str(integration["uri"]))[1]
                    route = {"type": "http", "api": f"s-{api}", "public": True, "stage": stages[api]}
                    route["method"] = None if method.startswith("x-") else method.upper()
                    route["path"] = None if path == "$default" else "/" + path.strip("/")
                    version = str(integration.get("payloadFormatVersion", "1.0"))
                    is_http = resource["Type"] == "AWS::ApiGatewayV2::Api"
                    yield function, {**route, "format": "1.0-http" if is_http and version == "1.0" else version}


class Sam(unittest.TestCase):
    maxDiff = None

    def compare(self, template, inputs):
        """A template means the same as its expansion into plain CloudFormation."""
        expanded = Translator({}, Parser()).translate(copy.deepcopy(template), dict(inputs))
        routes = list(take_routes(expanded))
        for resource in expanded["Resources"].values():
            if resource["Type"].startswith("AWS::CodeDeploy"):
                resource.update(Type="AWS::IAM::Role", Properties={})
        ours, theirs = plan(template, inputs), plan(expanded, inputs)
        self.assertEqual({k: v["name"] for k, v in ours.items()}, {k: v["name"] for k, v in theirs.items()})
        for name in (name for name in ours if ours[name]["kind"] == "function"):
            own, other = ours[name]["definition"], theirs[name]["definition"]
            other["tags"].pop("lambda:createdBy", None)
            for route in (it for it in own["triggers"] if it.get("api")):
                route["stage"] = route.get("stage", {}).get("name") or "$default"
            self.assertCountEqual(own.pop("triggers"), other.pop("triggers") + [r for f, r in routes if f == name])
            self.assertEqual(own, other)
            # Both plans are ours, so the translator's literal values are also compared directly.
            fields = {"Runtime": "runtime", "Handler": "handler", "Timeout": "timeout_secs", "MemorySize": "memory_mib"}
            for key, value in expanded["Resources"][name]["Properties"].items():
                if key in fields and not isinstance(value, dict):
                    self.assertEqual(str(own[fields[key]]), str(value))
        return expanded

    def test_globals_events_and_conditions_expand_alike(self):
        self.compare(yaml_parse((EXAMPLES / "api.yaml").read_text()), {})
        template = yaml_parse((TEMPLATES / "sam.yaml").read_text())
        self.assertEqual(plan(template, {}), plan(TEMPLATES / "sam.yaml", {}))
        self.compare(template, {})
        generated = self.compare(template, {"Stage": "live", "Memory": 512})["Resources"]
        # Templates refer to the generated resources that have no hash in their name.
        names = [name for name in generated if not re.search("[0-9a-f]{10}$|Permission|EventInvokeConfig", name)]
        self.assertIn("ServerlessRestApiProdStage", names)
        plan({**template, "Outputs": {name: {"Value": {"Ref": name}} for name in names}}, {"Stage": "live"})


def evaluated(tosca, node, value):
    if is_function(value):
        return evaluated(tosca, node, get_function(tosca.topology_template, node, value).result())
    if isinstance(value, dict):
        return {key: evaluated(tosca, node, inner) for key, inner in value.items()}
    return value


class Tosca(unittest.TestCase):
    def test_values_sizes_and_dependencies_are_the_same(self):
        for inputs in [{}, {"cpus": 2.0, "memory": "2 GB", "greeting": "Hi"}, {"memory": "1.5 GiB"}]:
            tosca, ours = ToscaTemplate(str(TEMPLATES / "indigo.yaml"), inputs), plan(TEMPLATES / "indigo.yaml", inputs)
            containers = [node for node in tosca.nodetemplates if "Application" in node.type]
            self.assertCountEqual(ours, [node.name for node in containers])
            for node in containers:
                related = list(node.relationships.values())
                host = next(other for other in related if "Runtime" in other.type).get_capability("host")
                found = {**node.get_properties(), **host.get_properties()}
                theirs = evaluated(tosca, node, {name: it.value for name, it in found.items()})
                own = ours[node.name]["definition"]
                self.assertEqual(own.get("cmd") or own["command"][2], theirs["command"])
                self.assertEqual([own["env"], own["cpus"]], [theirs["environment_variables"], theirs["num_cpus"]])
                size = ScalarUnit_Size(theirs["mem_size"]).get_num_from_scalar_unit("B")
                self.assertEqual(own["mem"], math.ceil(size / 2**20))
                for other in (other for other in related if other.name in ours):
                    self.assertLess(ours[other.name]["level"], ours[node.name]["level"])

    def test_the_same_inputs_are_rejected(self):
        for inputs in [{"cpus": 2.5}, {"memory": "2 XB"}, {"greeting": "a"}, {"greeting": "a1"}, {"port": 80}]:
            with self.subTest(inputs), self.assertRaises(ValidationError):
                # The parser checks an input's type by itself, and its constraints only on request.
                for declared in ToscaTemplate(str(TEMPLATES / "indigo.yaml"), inputs).inputs:
                    for constraint in declared.constraints if declared.name in inputs else []:
                        constraint.validate(inputs[declared.name])
            self.assertRegex(run(TEMPLATES / "indigo.yaml", inputs).stderr, rf"line \d+: {min(inputs)}: the value")

    def test_the_example_is_valid_tosca(self):
        nodes = ToscaTemplate(str(EXAMPLES / "site.yaml"), {"members": ["user1"]}).nodetemplates
        self.assertCountEqual(plan(EXAMPLES / "site.yaml", {}), [node.name for node in nodes])
