"""Compares `allot stack add --dry-run --offline` with Heat's engine, which also runs the template of `packaging/heat`."""

from heat_engine import Failed, Heat  # isort: skip

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

import yaml
import yaql_calls

ROOT = Path(__file__).parents[3]
TEMPLATES = Path(__file__).parent / "templates/heat"
CLUSTER = ROOT / "packaging/heat/cluster.yaml"
heat = Heat()


def plan(path, environments=(), parameters=()):
    command = [os.environ["ALLOT_PROGRAM"], "stack", "plan", "--offline", "--output=json", str(path)]
    command += [f"--environment={it}" for it in environments] + [f"-i{k}={v}" for k, v in dict(parameters).items()]
    return subprocess.run(command, capture_output=True, text=True)


def without_nulls(value):
    """Our outputs are texts, and their JSON omits the keys whose value is null."""
    if isinstance(value, dict):
        return {key: without_nulls(it) for key, it in value.items() if it is not None}
    return [without_nulls(it) for it in value] if isinstance(value, list) else value


class Reader(unittest.TestCase):
    maxDiff = None

    def test_outputs_are_the_same(self):
        for names, parameters in [
            (["registry"], {}),
            (
                ["registry"],
                {"text": "é $a", "ratio": "1e2", "flag": "Yes", "names": "", "tree": '{"a": [1, {"b": 2}]}'},
            ),
            (["first", "second"], {"ratio": 3}),
        ]:
            request = TEMPLATES / "language.yaml", [TEMPLATES / f"{it}.yaml" for it in names], parameters
            ours, theirs = plan(*request), heat.create(*request)
            self.assertEqual(ours.stderr, "")
            outputs = json.loads(ours.stdout)["outputs"]
            for name, value in theirs.items():
                with self.subTest(name, environments=names, **parameters):
                    self.assertEqual(
                        outputs[name] if isinstance(value, str) else json.loads(outputs[name] or "null"),
                        without_nulls(value),
                    )

    def test_yaql_gives_the_same_values(self):
        servers = [{"name": "web", "port": 443}, {"name": "db", "port": 80}, {"name": "www", "port": 8080}]
        data = {"numbers": ["3", "10"], "text": " Ab c ", "none": None, "tree": {"b": 1, "a": [2]}, "servers": servers}
        lines = (TEMPLATES / "yaql.txt").read_text().splitlines()
        outputs = {str(n): {"value": [{"yaql": {"expression": it, "data": data}}]} for n, it in enumerate(lines)}
        outputs["if"] = {"value": [{"if": [{"yaql": {"expression": "$.data > 1", "data": 2}}, "yes", "no"]}]}
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
            print(json.dumps({"heat_template_version": "rocky", "outputs": outputs}), file=file, flush=True)
            ours, theirs = plan(file.name), heat.create(file.name)
        self.assertEqual(ours.stderr, "")
        self.assertEqual({name: json.loads(it) for name, it in json.loads(ours.stdout)["outputs"].items()}, theirs)

    def test_generated_yaql_calls_give_the_same_values(self):
        expected = yaql_calls.generate(seed=int(os.environ.get("ALLOT_SEED", "1")), per_signature=80)
        self.assertGreater(len(expected), 1500)

        def differences(calls):
            outputs = {"all": {"value": [{"yaql": {"expression": it, "data": 1}} for it in calls]}}
            with tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
                print(json.dumps({"heat_template_version": "rocky", "outputs": outputs}), file=file, flush=True)
                ours = plan(file.name)
            if ours.returncode == 0:
                values = zip(calls, json.loads(json.loads(ours.stdout)["outputs"]["all"]), strict=True)
                return [(call, it) for call, it in values if it != without_nulls(expected[call])]
            half = len(calls) // 2
            return differences(calls[:half]) + differences(calls[half:]) if half else [(calls[0], "rejected")]

        # The manual says that a list is not turned into a string. The package prints a Python tuple.
        found = [it for it in differences(list(expected)) if it[1] != "rejected" or "(" not in str(expected[it[0]])]
        self.assertEqual("".join(f"{call}: {it!r}, not {expected[call]!r}\n" for call, it in found), "")

    def test_the_same_parameters_are_rejected(self):
        wrong = {"number": [0, 3, 12, "two"], "flag": ["maybe"], "names": ["a,b,c,d"], "tree": ["{"]}
        wrong |= {"size": ["Large"], "code": ["a1", "ab1x", "Xab1"], "unknown": [1]}
        for name, value in ((name, value) for name, values in wrong.items() for value in values):
            request = TEMPLATES / "language.yaml", [TEMPLATES / "registry.yaml"], {name: value}
            with self.subTest(name, value=value):
                self.assertRaisesRegex(Failed, f"{name}|{value!r}", heat.create, *request)
                self.assertRegex(plan(*request).stderr, f"(?s)cannot be planned.*{name}")

    def test_the_same_expressions_are_rejected(self):
        for expression in [
            "get_param: missing",
            "get_resource: missing",
            "get_attr: [value, missing]",
            "if: [missing, 1, 2]",
            "str_split: [',', a, 1]",
            "str_replace_strict: {template: a, params: {b: c}}",
            "str_replace_vstrict: {template: a, params: {a: ''}}",
            "list_join: [',', text]",
            "map_merge: [[1]]",
            "map_replace: [{a: 1, b: 2}, {keys: {a: b}}]",
            "repeat: {permutations: false, for_each: {A: [a], B: [b, c]}, template: A}",
            "make_url: {port: 70000}",
            "digest: [crc, a]",
            "yaql: {expression: '1 +'}",
            "yaql: {expression: $.data.missing, data: {}}",
            "yaql: {expression: 'range(100000000000)'}",
            "Fn::Join: [',', [a]]",
        ]:
            with self.subTest(expression), tempfile.NamedTemporaryFile("w", suffix=".yaml") as file:
                file.write(
                    "heat_template_version: rocky\nresources: {value: {type: OS::Heat::Value, properties: {value: 1}}}\n"
                )
                print(f"outputs: {{out: {{value: {{{expression}}}}}}}", file=file, flush=True)
                self.assertRaises(Failed, heat.create, file.name)
                self.assertIn("line 3", plan(file.name).stderr)

    def test_the_templates_with_containers_are_valid(self):
        with tempfile.NamedTemporaryFile("w", suffix=".yaml") as environment:
            print(f"resource_registry: {{My::Client: '{TEMPLATES}/container.yaml'}}", file=environment, flush=True)
            for request in [(TEMPLATES / "containers.yaml", [environment.name]), (ROOT / "examples/stacks/heat.yaml",)]:
                heat.create(*request)
                theirs = [(it["image"], it["cpu"], it["memory"]) for _, it in heat.created]
                apps = [it["definition"] for it in json.loads(plan(*request).stdout)["resources"]]
                self.assertCountEqual(
                    [(it["container"]["docker"]["image"], it["cpus"], it["mem"]) for it in apps], theirs
                )


class ClusterTemplate(unittest.TestCase):
    """`packaging/systemd.sh --ansible` runs the servers' user data on real machines."""

    def test_it_is_valid(self):
        self.assertNotIn("Error", heat.validate(CLUSTER))
        self.assertRegex(plan(CLUSTER).stderr, r"node.yaml.*OS::Nova::Server is not supported.*Heat itself.*cluster.yaml")
        playbook = ["ansible-playbook", "--syntax-check", "--inventory=inventory.ini", "site.yml"]
        checked = subprocess.run(
            playbook, cwd=ROOT / "packaging/ansible", capture_output=True, env={"LC_ALL": "C.UTF-8", "PATH": "/usr/bin"}
        )
        self.assertEqual(checked.returncode, 0, checked.stderr)

    def test_each_server_gets_the_whole_role_and_its_token(self):
        servers = []

        def boot(_, user_data):
            files = {
                it["path"].removeprefix("/root/allotment/"): it["content"]
                for it in yaml.safe_load(user_data)["write_files"]
            }
            servers.append(files)
            subprocess.run(["sh", "-c", files["signal.sh"], "-", "-so/dev/null", "-d", '{"data": "|M|A|"}'])

        heat.boot = boot
        outputs = heat.create_cluster(package_url="http://localhost/a.deb", package_sha256="0" * 64, agents=1)
        self.assertEqual([len(outputs["master_addresses"]), len(outputs["agent_addresses"])], [3, 1])
        variables = [json.loads(it["site.json"])[0]["vars"] for it in servers]
        self.assertCountEqual([it["allotment_token"] for it in variables], ["", "M", "M", "A"])
        self.assertCountEqual(
            [it["allotment_name"] for it in variables], outputs["master_addresses"] + outputs["agent_addresses"]
        )
        for file in (ROOT / "packaging/ansible/roles").rglob("*.*"):
            self.assertEqual(servers[0][str(file.relative_to(ROOT / "packaging/ansible"))], file.read_text())
