"""Checks the .proto files against a running cluster, with a client that grpcio generates from them.

`cli/tests/e2e/grpc.rs` runs it, with the components' URLs in ALLOT_TEST_SERVERS, their data directory in
ALLOT_TEST_DATA, and `allot` in ALLOT_TEST_BINARY.
"""

import importlib
import itertools
import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from queue import SimpleQueue

import grpc
from google.protobuf import any_pb2, descriptor_pb2

ROOT = Path(__file__).resolve().parents[3]
SERVERS = json.loads(os.environ["ALLOT_TEST_SERVERS"])
TIMEOUT = 60
CHUNK = 1024 * 1024
# These files derive messages by hand. They are stored, passed within one machine, or sent as opaque bytes.
NOT_ON_THE_WIRE = (
    "agent/containerizer/src/",
    "agent/network/src/group_firewall.rs",
    "agent/src/edge/probe_request.rs",
    "benches/",
    "client/projects/src/",
    "framework-sdk/src/runtime/replication/checksum_log.rs",
    "frameworks/batch/slurm/src/payload.rs",
    "frameworks/batch/src/core/",
    "frameworks/batch/src/edge/kept_output.rs",
    "frameworks/batch/src/store/",
    "frameworks/functions/src/core/events.rs",
    "master/src/core/",
    "master/src/edge/ingress/acme.rs",
    "master/src/replica/entry.rs",
)


def files(suffix):
    for directory, below, names in os.walk(ROOT):
        below[:] = [name for name in below if name not in ("target", "node_modules", ".git")]
        yield from (Path(directory, name) for name in names if name.endswith(suffix))


def sources():
    """The path and the text of each Rust file of the product, without its tests."""
    for path in files(".rs"):
        if "src" in path.relative_to(ROOT).parts and not re.search("/(tests|compat)", str(path.relative_to(ROOT))):
            yield str(path.relative_to(ROOT)), path.read_text().split("#[cfg(test)]\nmod tests")[0]


def setUpModule():
    global METHODS
    generated = tempfile.TemporaryDirectory()
    unittest.addModuleCleanup(generated.cleanup)
    protos = sorted(files(".proto"))
    includes = {next(it for it in path.parents if it.name == "proto") for path in protos}
    descriptors = Path(generated.name, "descriptors")
    command = [sys.executable, "-m", "grpc_tools.protoc", f"--descriptor_set_out={descriptors}"]
    command += [f"--python_out={generated.name}", f"--grpc_python_out={generated.name}"]
    subprocess.run([*command, *(f"-I{it}" for it in includes), *protos], check=True)
    sys.path.insert(0, generated.name)
    described = descriptor_pb2.FileDescriptorSet.FromString(descriptors.read_bytes())
    METHODS = {
        f"/{file.package}.{service.name}/{method.name}"
        for file in described.file
        for service in file.service
        for method in service.method
    }


def connect(url):
    return grpc.insecure_channel(url.removeprefix("http://"), [("grpc.enable_http_proxy", 0)])


def answers(url, method):
    """Whether the server has the method. The request is malformed, so nothing is done."""
    with connect(url) as channel:
        call = channel.stream_stream(method)(iter([b"\xff"]), timeout=TIMEOUT)
        try:
            next(call, None)
        except grpc.RpcError as error:
            assert error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED), (method, error)
            return error.code() != grpc.StatusCode.UNIMPLEMENTED
        return True


class Routes(unittest.TestCase):
    def test_a_server_answers_every_described_method(self):
        self.assertGreater(len(METHODS), 80)
        for unknown in ["/allot.v1.Batch/Unknown", "/allot.v1.Ingress/Unknown", "/allot.v1.Unknown/List"]:
            self.assertEqual([name for name, url in SERVERS.items() if answers(url, unknown)], [])
        unanswered = [it for it in METHODS if not any(answers(url, it) for url in SERVERS.values())]
        self.assertEqual(unanswered, [])

    def test_every_method_that_a_server_routes_by_hand_is_described(self):
        pattern = re.compile(r'"(/allot\.\w+\.[A-Z]\w+/[A-Z]\w+)"')
        routed = {method for _, text in sources() for method in pattern.findall(text)}
        matrix = (ROOT / "cli/tests/e2e/teams/as_root/matrix.txt").read_text()
        for target in re.findall(r"(?m)^[^#].* RPC +(\S+)", matrix):
            routed.add(f"/{target}" if target.startswith("allot.") else f"/allot.v1.{target}")
        self.assertIn("/allot.batch.SlurmJobs/Requeue", routed)
        self.assertEqual(routed - METHODS, set())

    def test_no_message_on_the_wire_is_derived_by_hand(self):
        derived = {path for path, text in sources() if re.search(r"#\[prost\(", text)}
        self.assertEqual({it for it in derived if not it.startswith(NOT_ON_THE_WIRE)}, set())
        self.assertEqual([it for it in NOT_ON_THE_WIRE if not any(path.startswith(it) for path in derived)], [])


class GeneratedClient(unittest.TestCase):
    def test_it_submits_and_lists_an_array_with_options(self):
        batch, batch_grpc, summaries, summaries_grpc, slurm_grpc, projects, projects_grpc = map(
            importlib.import_module,
            [
                "allot.v1.batch_pb2",
                "allot.v1.batch_pb2_grpc",
                "allot.batch.summaries_pb2",
                "allot.batch.summaries_pb2_grpc",
                "allot.batch.slurm_jobs_pb2_grpc",
                "allot.batch.projects_pb2",
                "allot.batch.projects_pb2_grpc",
            ],
        )
        channel = self.enterContext(connect(SERVERS["batch"]))
        queue = batch_grpc.BatchStub(channel)

        def submit(seconds, count, changes=None, **options):
            template = {
                "executable": "/bin/sleep",
                "arguments": {"items": [seconds]},
                "transfer_executable": False,
                "initial_dir": "/",
                "transfer_output": {},
                "file_transfer": batch.FILE_TRANSFER_YES,
                "options": options,
            }
            procs = [{"count": count, "changes": changes}]
            cluster = {"owner": "ann", "batch_name": "", "template": template, "procs": procs}
            request = batch.SubmitJobsRequest(clusters=[cluster])
            return queue.SubmitJobs(request, timeout=TIMEOUT).clusters[0].cluster

        def wait(cluster):
            events = queue.WaitJobs(batch.WaitJobsRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT)
            return sum(event.failed_before + sum(not job.success for job in event.ended) for event in events)

        blocker = submit("999", 1)
        array = submit("0", 3, array_indices="2-6:2", array_throttle=1, dependencies=f"afternotok:{blocker}")
        request = batch.ListJobsRequest(selection={"clusters": [array]}, whole=True)
        # A client of 0.3.0 would send the unknown field back with its changed policies.
        released = queue.ListJobs(request, timeout=TIMEOUT).jobs[0].spec
        self.assertFalse(released.HasField("options"))
        self.assertIn(("ArrayThrottle", "1"), [(it.name, it.value) for it in released.policies.items])
        listed = queue.ListJobs(request, timeout=TIMEOUT, metadata=[("allot-job-format", "2")])
        self.assertEqual([(job.proc, job.state) for job in listed.jobs], [(2, "idle"), (4, "idle"), (6, "idle")])
        self.assertEqual(listed.jobs[0].spec.options.array_throttle, 1)
        # An entry would bring back an option that a client clears in its copy.
        self.assertNotIn("ArrayThrottle", [it.name for it in listed.jobs[0].spec.policies.items])

        request = summaries.SummaryRequest(jobs=[{"id": array}], unfinished=True)
        pages = summaries_grpc.SummariesStub(channel).Summarize(request, timeout=TIMEOUT)
        (summary,) = [cluster for page in pages for cluster in page.clusters]
        self.assertEqual((summary.array, summary.throttle), ("2-6:2", 1))
        self.assertEqual([row.cause for row in summary.rows], [summaries.WAIT_CAUSE_DEPENDENCY])

        # Whatever would have no effect is rejected.
        def edit(changes):
            queue.EditJobs(batch.EditJobsRequest(selection={"clusters": [array]}, changes=changes), timeout=TIMEOUT)

        for name, changes in [
            ("ArrayIndices", {"options": {"array_indices": "5"}}),
            ("ArrayThrottle", {"policies": {"items": [{"name": "arraythrottle", "value": "1"}]}}),
            ("Dependencies", {"options": {"dependencies": f"afterok:{blocker}"}}),
            ("Dependencies", {"policies": {"items": [{"name": "Dependencies", "value": '"singleton"'}]}}),
            ("SlurmMail", {"options": {"mail": {"types": ["END"], "to": "ann"}}}),
        ]:
            self.assertRaisesRegex(grpc.RpcError, name, edit, changes)
            self.assertRaisesRegex(grpc.RpcError, name, submit, "0", 1, changes)
        self.assertRaisesRegex(grpc.RpcError, "SlurmMail", submit, "0", 1, mail={"types": ["BOGUS"], "to": "ann"})
        self.assertRaisesRegex(grpc.RpcError, "SlurmNodes", submit, "0", 1, node_sizing={"nodes_min": 1, "nodes_max": 1})
        self.assertRaisesRegex(grpc.RpcError, "ContainerWorkdir", submit, "0", 1, container_workdir="/usr")
        self.assertRaisesRegex(grpc.RpcError, "ContainerWorkdir", submit, "0", 1, {"options": {"container_workdir": "/"}})
        self.assertRaisesRegex(grpc.RpcError, "ArrayThrottle", submit, "0", 2, {"options": {"array_throttle": 1}})
        edit({"policies": released.policies})
        # As in 0.3.0, this pauses the array.
        edit({"options": {"array_throttle": 0}})
        edit({"options": {"array_throttle": 2, "time_limit_seconds": 600}})

        def limits_of(cluster):
            request = summaries.SummaryRequest(jobs=[{"id": cluster}], unfinished=True, ended_since=0)
            pages = summaries_grpc.SummariesStub(channel).Summarize(request, timeout=TIMEOUT)
            return {(it.throttle, it.time_limit) for page in pages for it in page.clusters}

        self.assertEqual(limits_of(array), {(2, 600)})
        own = submit("0", 1, {"hold": True, "options": {"time_limit_seconds": 70}}, time_limit_seconds=80)
        self.assertEqual(limits_of(own), {(0, 70)})
        self.assertEqual(limits_of(submit("0", 1, {"hold": True, "reset": [54]}, time_limit_seconds=80)), {(0, 0)})

        late = {"executable": "/bin/true", "initial_dir": "/", "hold": True, "max_running": 1}
        late = {"owner": "ann", "batch_name": "", "template": late, "procs": [{"count": 3}]}
        late = queue.SubmitJobs(batch.SubmitJobsRequest(clusters=[late]), timeout=TIMEOUT).clusters[0].cluster
        changes = {"options": {"time_limit_seconds": 90}}
        queue.EditJobs(batch.EditJobsRequest(selection={"clusters": [late]}, changes=changes), timeout=TIMEOUT)
        self.assertEqual(limits_of(late), {(1, 90)})
        self.assertRaisesRegex(grpc.RpcError, "fixed at submission", edit, {"output": "/\ufdd00\ufdd1"})

        # The throttle and the dependencies also apply to a job with options of its own.
        after = f"afterany:{blocker}.0"
        for changes in [
            {"options": {"time_limit_seconds": 70}},
            {"options": {"dependencies": after}},
            {"policies": {"items": [{"name": "PeriodicHold", "value": "false"}]}},
            {"reset": [54]},
        ]:
            cluster = submit("0", 2, {"hold": True, **changes}, array_throttle=1, dependencies=after)
            self.assertEqual({throttle for throttle, _ in limits_of(cluster)}, {1})
            request = batch.ListJobsRequest(selection={"clusters": [cluster]}, whole=True)
            jobs = queue.ListJobs(request, timeout=TIMEOUT, metadata=[("allot-job-format", "2")]).jobs
            self.assertEqual([job.spec.options.dependencies[:9] for job in jobs], ["afterany:"] * 2)

        queue.RemoveJobs(batch.JobActionRequest(selection={"clusters": [blocker]}), timeout=TIMEOUT)
        self.assertEqual(wait(array), 0)
        self.assertEqual(wait(submit("999", 1, time_limit_seconds=1)), 1)
        with self.assertRaisesRegex(grpc.RpcError, "ArrayIndices is malformed"):
            submit("0", 2, array_indices="1-3")

        steps = importlib.import_module("allot.batch.slurm_jobs_pb2").StepsRequest(jobs=[{"cluster": array, "proc": 2}])
        self.assertEqual(len(slurm_grpc.SlurmJobsStub(channel).ListSteps(steps, timeout=TIMEOUT).jobs), 1)
        snapshots = projects_grpc.ProjectsStub(channel).List(projects.ProjectCall(owner="ann"), timeout=TIMEOUT)
        self.assertEqual(list(snapshots.snapshots), [])

    def test_its_task_options_reach_the_agent(self):
        mesos, scheduler, scheduler_grpc, task_options = map(
            importlib.import_module,
            [
                "mesos.v1.mesos_pb2",
                "mesos.v1.scheduler_pb2",
                "allot.v1.scheduler_pb2_grpc",
                "allot.v2.task_options_pb2",
            ],
        )
        calls = SimpleQueue()
        self.addCleanup(calls.put, None)
        channel = self.enterContext(connect(SERVERS["master"]))
        events = scheduler_grpc.SchedulerStub(channel).Connect(iter(calls.get, None), timeout=TIMEOUT)
        info = {"user": "", "name": "options", "roles": ["*"], "capabilities": [{"type": "MULTI_ROLE"}]}
        calls.put(scheduler.Call(type="SUBSCRIBE", subscribe={"framework_info": info}))
        framework = next(events).subscribed.framework_id
        offers = []

        def send(**call):
            calls.put(scheduler.Call(framework_id=framework, **call))

        def receive():
            event = next(events)
            for offer in event.offers.offers:
                if any(it.name == "cpus" and it.scalar.value >= 0.2 for it in offer.resources):
                    offers.append(offer)
            self.assertNotIn(event.type, (scheduler.Event.ERROR, scheduler.Event.CALL_REJECTED), event)
            return event

        def run(name, options):
            """The last status of a task that exits with its `oom_score_adj`."""
            while not offers:
                receive()
            offer = offers.pop()
            packed = any_pb2.Any()
            packed.Pack(options)
            amounts = [("cpus", 0.1), ("mem", 32)]
            resources = [{"name": key, "type": "SCALAR", "scalar": {"value": value}} for key, value in amounts]
            task = {
                "name": name,
                "task_id": {"value": name},
                "agent_id": offer.agent_id,
                "resources": resources,
                "command": {"value": "exit $(cat /proc/self/oom_score_adj)"},
                "container": {"type": "MESOS", "lifecycle": {}},
                "data": packed.SerializeToString(),
            }
            executor = {"type": "DEFAULT", "executor_id": {"value": name}, "resources": resources}
            group = {"executor": {**executor, "framework_id": framework}, "task_group": {"tasks": [task]}}
            operations = [{"type": "LAUNCH_GROUP", "launch_group": group}]
            filters = {"refuse_seconds": 0}
            send(type="ACCEPT", accept={"offer_ids": [offer.id], "operations": operations, "filters": filters})
            while True:
                status = receive().update.status
                if status.uuid:
                    ids = {"agent_id": status.agent_id, "task_id": status.task_id, "uuid": status.uuid}
                    send(type="ACKNOWLEDGE", acknowledge=ids)
                is_over = status.state not in (mesos.TASK_STAGING, mesos.TASK_STARTING, mesos.TASK_RUNNING)
                if status.task_id.value == name and is_over:
                    return status

        status = run("known", task_options.TaskOptions(oom_score_adj=123))
        self.assertEqual(status.exit.code, 123, status)
        field_1000 = b"\xc0\x3e\x01"
        status = run("newer", task_options.TaskOptions.FromString(field_1000))
        self.assertEqual(status.state, mesos.TASK_ERROR, status)
        self.assertIn("upgrade the agent", status.message)
        send(type="TEARDOWN")


class JobOptions(unittest.TestCase):
    """The oracle is the rule for all other fields of a job: what a request does not name stays."""

    def setUp(self):
        self.batch = importlib.import_module("allot.v1.batch_pb2")
        channel = self.enterContext(connect(SERVERS["batch"]))
        self.queue = importlib.import_module("allot.v1.batch_pb2_grpc").BatchStub(channel)

    def submit(self, template, procs, reserved=None):
        template = {"executable": "/bin/true", "initial_dir": "/", "hold": True, **template}
        cluster = {"owner": "ann", "batch_name": "", "template": template, "procs": procs, "cluster": reserved}
        return self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[cluster]), timeout=TIMEOUT).clusters[0].cluster

    def edit(self, selection, changes):
        self.queue.EditJobs(self.batch.EditJobsRequest(selection=selection, changes=changes), timeout=TIMEOUT)

    def specs(self, cluster):
        request = self.batch.ListJobsRequest(selection={"clusters": [cluster]}, whole=True)
        return [job.spec for job in self.queue.ListJobs(request, timeout=TIMEOUT, metadata=[("allot-job-format", "2")]).jobs]

    def test_a_job_keeps_what_its_changes_do_not_name(self):
        fields = {"TimeLimit": "time_limit_seconds", "ContainerWorkdir": "container_workdir"}

        def subsets(values):
            chosen = (itertools.combinations(values.items(), n) for n in range(len(values) + 1))
            return [dict(it) for it in itertools.chain(*chosen)]

        def described(values):
            """Each option as a field, as an entry, or as both, which is how the CLI sends it."""
            for entries, options in itertools.product(subsets(values), subsets({it: values[it] for it in fields})):
                spec = {}
                if entries:
                    spec["policies"] = {"items": [{"name": name, "value": json.dumps(it)} for name, it in entries.items()]}
                if options:
                    spec["options"] = {fields[name]: it for name, it in options.items()}
                yield spec, entries, options

        def listed(spec):
            options = {name: getattr(spec.options, it) for name, it in fields.items() if spec.options.HasField(it)}
            return {**{it.name: json.loads(it.value) for it in spec.policies.items}, **options}

        own = described({"TimeLimit": 70, "ContainerWorkdir": "/own", "PeriodicRemove": False})
        jobs = list(itertools.product(own, [[], [28], [54], [28, 54]]))
        procs = [{"count": 1, "changes": {**changes, "reset": reset}} for (changes, _, _), reset in jobs]
        for template, entries, options in described({"TimeLimit": 80, "ContainerWorkdir": "/all", "PeriodicHold": False}):
            cluster = self.submit({**template, "container": {"image": "127.0.0.1:1/unused"}}, procs)
            for spec, ((changes, own_entries, own_options), reset) in zip(self.specs(cluster), jobs, strict=True):
                # As in 0.3.0, `policies` is one field, and an option that is only an entry is part of it.
                kept = options if own_entries or 28 in reset else {**entries, **options}
                kept = {name: it for name, it in kept.items() if not (54 in reset and name in fields)}
                self.assertEqual(listed(spec), {**kept, **own_entries, **own_options}, (template, changes, reset))
            self.queue.RemoveJobs(self.batch.JobActionRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT)

    def test_what_the_jobs_repeat_of_their_template_is_limited(self):
        template = {"policies": {"items": [{"name": "PeriodicHold", "value": f'Owner == "{"x" * 10_000}"'}]}}
        procs = [{"count": 1, "changes": {"options": {"time_limit_seconds": 1}}}] * 10_000
        self.assertRaisesRegex(grpc.RpcError, "submit fewer at a time", self.submit, template, procs)

    def test_no_job_passes_the_throttle_of_its_cluster(self):
        template, higher = {"options": {"array_throttle": 0}, "hold": False}, {"options": {"array_throttle": 2}}
        self.assertRaisesRegex(grpc.RpcError, "whole cluster", self.submit, template, [{"count": 2, "changes": higher}])
        cluster = self.submit(template, [{"count": 1}, {"count": 1, "changes": template}])
        first = {"cluster": cluster, "proc": 0}
        self.assertRaisesRegex(grpc.RpcError, "whole cluster", self.edit, {"jobs": [first]}, higher)
        self.assertEqual([it.options.array_throttle for it in self.specs(cluster)], [0, 0])
        why = self.queue.WhyJob(self.batch.ShowJobRequest(job=first), timeout=TIMEOUT)
        self.assertIn("its cluster is paused", str(why))
        entry = {"items": [{"name": "ArrayThrottle", "value": "2"}]}
        for changes in [{"policies": entry}, {"attributes": entry}]:
            self.assertRaisesRegex(grpc.RpcError, "whole cluster", self.edit, {"jobs": [first]}, changes)
        # A client can send back what it has listed, or name each job.
        self.edit({"jobs": [first]}, {"options": {"array_throttle": 0, "time_limit_seconds": 9}})
        self.queue.HoldJobs(self.batch.JobActionRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT)
        self.edit({"jobs": [first, {**first, "proc": 1}]}, higher)
        self.assertEqual([it.options.array_throttle for it in self.specs(cluster)], [2, 2])

        pause, limit = {"options": {"array_throttle": 0}}, {"max_running": 3}
        for template, own, edits in [
            ({**pause, **limit}, None, []),
            (pause, limit, []),
            (pause, None, [limit]),
            (limit, None, [pause]),
            (pause, None, [{"attributes": {"items": [{"name": "JobMaterializeLimit", "value": "3"}]}}]),
        ]:
            selection = {"clusters": [cluster := self.submit(template, [{"count": 2, "changes": own}])]}
            for changes in edits:
                self.edit(selection, changes)
            self.queue.ReleaseJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
            why = self.queue.WhyJob(self.batch.ShowJobRequest(job={"cluster": cluster, "proc": 0}), timeout=TIMEOUT)
            self.assertIn("its cluster is paused", str(why), (template, own, edits))

        cluster = self.submit({"max_running": 0}, [{"count": 2}])
        command = [os.environ["ALLOT_TEST_BINARY"], "why", str(cluster)]
        with tempfile.TemporaryDirectory() as home:
            why = subprocess.check_output(command, env={"ALLOT_MASTER": SERVERS["master"], "HOME": home}, text=True)
        self.assertIn(f"job {cluster}.0", why)

    def test_a_pipeline_runs_each_job_once_and_into_its_own_file(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        directory.chmod(0o777)
        script = {"executable": "/bin/sh", "transfer_executable": False, "initial_dir": str(directory), "numbered": True}

        def wait(selection):
            first, *rest = self.queue.WaitJobs(self.batch.WaitJobsRequest(selection=selection), timeout=TIMEOUT)
            return first.total, first.failed_before + sum(not job.success for it in rest for job in it.ended)

        reserved = self.queue.ReserveClusters(self.batch.ReserveClustersRequest(count=1), timeout=TIMEOUT).first
        self.submit(script, [{"count": 2}], reserved)
        options = {"dependencies": f"aftercorr:{reserved}", "remove_if_unsatisfiable": True}
        second = self.submit({**script, "options": options}, [{"count": 2}])
        for cluster in [second, reserved]:
            arguments = {"items": ["-c", "echo #pRoCiD#; [ #pRoCiD# = 1 ]"]}
            self.edit({"clusters": [cluster]}, {"arguments": arguments, "output": f"{cluster}.#pRoCiD#"})
            self.queue.ReleaseJobs(self.batch.JobActionRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT)
        self.assertEqual(wait({"clusters": [reserved, second]}), (4, 2))
        outputs = {it.name: it.read_text() for it in directory.iterdir()}
        self.assertEqual(outputs, {f"{reserved}.0": "0\n", f"{reserved}.1": "1\n", f"{second}.1": "1\n"})

        failed = {"cluster": reserved, "proc": 0}
        self.assertEqual(wait({"clusters": [reserved], "jobs": [failed]}), (2, 1))
        self.assertEqual(wait({"jobs": [failed, failed]}), (1, 1))
        self.assertRaisesRegex(grpc.RpcError, "NOT_FOUND", wait, {"clusters": [reserved], "jobs": [{**failed, "proc": 9}]})
        self.assertRaisesRegex(grpc.RpcError, "ALREADY_EXISTS", self.submit, script, [{"count": 2}], reserved)

    def upload(self, spool, path, data):
        for offset in range(0, len(data) + 1, CHUNK):
            piece = {"path": path, "mode": 0o644, "offset": offset, "data": data[offset : offset + CHUNK]}
            self.queue.SpoolFiles(self.batch.SpoolFilesRequest(spool=spool, pieces=[piece]), timeout=TIMEOUT)

    def test_a_spooled_job_keeps_its_input_and_its_output(self):
        versions = [b"", b"a", b"b", b"ab", b"a" * CHUNK, b"a" * (CHUNK + 1), b"a" * (CHUNK + 2), b"a" * CHUNK + b"b"]
        for number, first in enumerate(versions):
            spool = f"inputs{number}"
            self.upload(spool, "/far/in", b"replaced before the submission")
            self.upload(spool, "/far/in", first)
            job = {"executable": "/bin/cat", "transfer_executable": False, "initial_dir": "/far", "spool": spool}
            cluster = self.submit({**job, "input": "/far/in", "output": "/far/out", "log": "/far/log"}, [{"count": 1}])
            selection = {"clusters": [cluster]}
            for second in versions:
                if second != first:
                    self.assertRaisesRegex(grpc.RpcError, "new spool name", self.upload, spool, "/far/in", second)
            self.upload(spool, "/far/in", first)
            if first:
                piece = {"path": "/far/in", "mode": 0o644, "offset": len(first), "data": b"more"}
                request = self.batch.SpoolFilesRequest(spool=spool, pieces=[piece])
                self.assertRaisesRegex(grpc.RpcError, "new spool name", self.queue.SpoolFiles, request, timeout=TIMEOUT)
            self.submit(job, [{"count": 1, "changes": {"spool": spool}}])
            for template in [job, {}]:
                self.assertRaisesRegex(grpc.RpcError, "spool", self.submit, template, [{"count": 1, "changes": {"spool": "own"}}])
            self.upload(spool, "/far/other", versions[-1])
            self.edit(selection, {"log": "/far/log", "priority": 1})
            self.assertRaisesRegex(grpc.RpcError, "event log", self.edit, selection, {"log": "/far/elsewhere"})
            self.queue.ReleaseJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
            with tempfile.TemporaryDirectory() as home:
                command = [os.environ["ALLOT_TEST_BINARY"], "job", "wait", str(cluster)]
                variables = {"ALLOT_MASTER": SERVERS["master"], "HOME": home}
                said = subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT)
            self.assertIn("allot job fetch", said)

            self.queue.RemoveJobs(self.batch.JobActionRequest(selection=selection, discard_output=False), timeout=TIMEOUT)
            request = self.batch.ShowJobRequest(job={"cluster": cluster, "proc": 0})
            pieces = self.queue.FetchOutput(request, timeout=TIMEOUT, metadata=[("allot-user-bin", b"ann")])
            self.assertEqual(b"".join(it.data for it in pieces if it.path == "/far/out"), first)
            self.queue.RemoveJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
            self.assertRaisesRegex(grpc.RpcError, "NOT_FOUND", list, self.queue.FetchOutput(request, timeout=TIMEOUT))

    def test_no_placeholder_is_left_in_a_job(self):
        for field in ["initial_dir", "output_destination"]:
            template = {field: "/#pRoCiD#", "numbered": True}
            self.assertRaisesRegex(grpc.RpcError, "is not expanded", self.submit, template, [{"count": 2}])

        def submit_rows(rows):
            table = {"first": 0, "patterns": [{"arguments": {"items": ["\ufdd01\ufdd1"]}}], "rows": rows}
            template = {"executable": "/bin/true", "initial_dir": "/", "hold": True}
            cluster = {"owner": "ann", "batch_name": "", "template": template, "procs": [{"count": 2}], "tables": [table]}
            return self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[cluster]), timeout=TIMEOUT).clusters[0].cluster

        self.assertRaisesRegex(grpc.RpcError, "row 1 .* lacks a word", submit_rows, b"0 a b\n0 c\n")
        self.assertEqual([it.arguments.items[0] for it in self.specs(submit_rows(b"0 a b\n0 c d\n"))], ["b", "d"])

        def array(index):
            variables = {"items": [{"name": "ALLOT_ARRAY_INDEX", "value": index}]}
            return {"environment": variables, "numbered": True, "options": {"array_indices": "4-5"}}

        listed = self.specs(self.submit(array("#pRoCiD#"), [{"count": 2}]))
        self.assertEqual([it.environment.items[0].value for it in listed], ["4", "5"])
        self.assertRaisesRegex(grpc.RpcError, "ALLOT_ARRAY_INDEX", self.submit, array("4"), [{"count": 2}])

    def test_an_edit_has_warnings_and_cannot_empty_a_required_field(self):
        selection = {"clusters": [self.submit({}, [{"count": 2}])]}
        for changes, n_notes in [({"output": "same"}, 1), ({"output": "own.#pRoCiD#", "numbered": True}, 0)]:
            request = self.batch.EditJobsRequest(selection=selection, changes=changes)
            self.assertEqual(len(self.queue.EditJobs(request, timeout=TIMEOUT).notes), n_notes)
        changes = {"priority": 1, "options": {"array_indices": "1"}}
        for proc, n_notes in [(0, 1), (1, 0)]:
            one = {"jobs": [{"cluster": selection["clusters"][0], "proc": proc}]}
            request = self.batch.EditJobsRequest(selection=one, changes=changes)
            self.assertEqual(len(self.queue.EditJobs(request, timeout=TIMEOUT).notes), n_notes)
        for field in ["executable", "initial_dir"]:
            self.assertRaisesRegex(grpc.RpcError, "a job has no", self.edit, selection, {field: ""})

    def test_jobs_that_lose_their_own_values_get_a_warning(self):
        def environment(**variables):
            return {"environment": {"items": [{"name": name, "value": it} for name, it in variables.items()]}}

        template = {**environment(N="1", SEED="#pRoCiD#"), "executable": "/bin/true", "initial_dir": "/", "hold": True}
        cluster = {"owner": "ann", "batch_name": "", "template": template, "procs": [{"count": 2}]}
        reply = self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[cluster]), timeout=TIMEOUT)
        self.assertIn("set `numbered`", "".join(reply.notes))
        cluster["procs"] = [{"count": 1, "changes": environment(SEED="1")}]
        reply = self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[cluster]), timeout=TIMEOUT)
        self.assertIn("lacks the template's variable N", "".join(reply.notes))
        for changes, expected in [
            ({**environment(N="2", SEED="#pRoCiD#"), "numbered": True}, []),
            (environment(N="2", SEED="0"), ["now have the same"]),
            ({**environment(SEED="#pRoCiD#"), "numbered": True}, ["loses its variable N"]),
        ]:
            selection = {"clusters": [self.submit({**template, "numbered": True}, [{"count": 2}])]}
            notes = self.queue.EditJobs(self.batch.EditJobsRequest(selection=selection, changes=changes), timeout=TIMEOUT).notes
            for note, text in zip(notes, expected, strict=True):
                self.assertIn(text, note)

    def test_a_wait_counts_the_same_before_and_after_a_removal(self):
        for limit, alone in itertools.product([None, 0, 1, 2], [[], [3], [4, 2], [4, 3, 2, 1]]):
            cluster = self.submit({"max_running": limit}, [{"count": 5}])
            selection = {"clusters": [cluster]}
            request = self.batch.WaitJobsRequest(selection=selection)
            early = self.queue.WaitJobs(request, timeout=TIMEOUT)
            self.assertEqual(next(early).total, 5)
            for n, proc in enumerate(alone, 1):
                removal = self.batch.JobActionRequest(selection={"jobs": [{"cluster": cluster, "proc": proc}]})
                self.assertEqual(self.queue.RemoveJobs(removal, timeout=TIMEOUT).changed, 1)
                self.assertEqual(next(self.queue.WaitJobs(request, timeout=TIMEOUT)).failed_before, n)
            removed = self.queue.RemoveJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
            self.assertEqual(removed.changed, 5 - len(alone))
            self.assertEqual(sum(not job.success for it in early for job in it.ended), 5)
            (late,) = self.queue.WaitJobs(request, timeout=TIMEOUT)
            self.assertEqual((late.total, late.failed_before), (5, 5), limit)

    def test_a_copy_of_a_listed_job_does_what_the_job_did(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        directory.chmod(0o777)
        script = {"executable": "/bin/sh", "transfer_executable": False, "initial_dir": str(directory), "numbered": True}
        script |= {"arguments": {"items": ["-c", "echo #pRoCiD# $ALLOT_ARRAY_INDEX; grep ^ProcId $_CONDOR_JOB_AD"]}}
        script |= {"output": f"{directory}/#pRoCiD#", "job_ad": True}
        variable = {"environment": {"items": [{"name": "ALLOT_ARRAY_INDEX", "value": "#pRoCiD#"}]}}
        arrays = [{"array_indices": "4,9"}, {"array_indices": "0-1", "array_throttle": 1}]

        def run(cluster):
            selection = {"clusters": [cluster]}
            self.queue.ReleaseJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
            list(self.queue.WaitJobs(self.batch.WaitJobsRequest(selection=selection), timeout=TIMEOUT))
            written = {it.name: it.read_text() for it in directory.iterdir()}
            for it in directory.iterdir():
                it.unlink()
            return written

        for options, more in [*itertools.product([{}, *arrays], [{}, variable]), ({}, {"max_running": 2}), ({}, {"max_idle": 5})]:
            cluster = self.submit({**script, **more, "options": options}, [{"count": 2}])
            listed = self.specs(cluster)[1]
            # An edit can send back what was listed.
            self.edit({"clusters": [cluster]}, {"options": listed.options, "priority": 1})
            index = {"options": {"array_indices": listed.options.array_indices}}
            self.assertRaisesRegex(grpc.RpcError, "ArrayIndices", self.edit, {"clusters": [cluster]}, index)
            last = max(run(cluster).items())
            self.assertIn(f"ProcId = {last[0]}", last[1])
            request = self.batch.ListHistoryRequest(selection={"jobs": [{"cluster": cluster, "proc": int(last[0])}]}, whole=True)
            (ended,) = self.queue.ListHistory(request, timeout=TIMEOUT, metadata=[("allot-job-format", "2")]).jobs
            self.assertEqual((listed.hold, ended.spec.hold), (True, False))
            for template in [listed, ended.spec]:
                copy = {"owner": "ann", "batch_name": "", "template": template, "procs": [{"count": 1}]}
                reply = self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[copy]), timeout=TIMEOUT)
                self.assertEqual(list(run(reply.clusters[0].cluster).items()), [last], (options, more))
        slurm = {"array_indices": "1-3", "slurm": {"tasks_per_node": [1], "submit_dir": "/"}}
        copy = {"template": self.specs(self.submit({"options": slurm}, [{"count": 3}]))[1], "procs": [{"count": 1}]}
        request = self.batch.SubmitJobsRequest(clusters=[{"owner": "ann", "batch_name": "", **copy}])
        self.assertRaisesRegex(grpc.RpcError, "SLURM_ARRAY_TASK_COUNT", self.queue.SubmitJobs, request, timeout=TIMEOUT)
        self.assertRaisesRegex(grpc.RpcError, "another user's", self.submit, {"options": {"is_redacted": True}}, [{"count": 1}])

    def test_a_misspelt_policy_is_rejected(self):
        selection = {"clusters": [self.submit({}, [{"count": 1}])]}
        for name in ["OnExitHold", "PeriodicRemove", "LeaveJobInQueue", "DeferralTime", "TimeLimit"]:
            command = "leave_in_queue" if name == "LeaveJobInQueue" else re.sub("(?<=.)([A-Z])", r"_\1", name).lower()
            for spelling in [command, command.upper(), name.lower(), name[:-1], name + "s"]:
                changes = {"policies": {"items": [{"name": spelling, "value": "true"}]}}
                self.assertRaisesRegex(grpc.RpcError, name, self.submit, changes, [{"count": 1}])
                self.assertRaisesRegex(grpc.RpcError, name, self.submit, {}, [{"count": 1, "changes": changes}])
                self.assertRaisesRegex(grpc.RpcError, name, self.edit, selection, changes)
        self.assertRaisesRegex(grpc.RpcError, "ContainerWorkdir", self.edit, selection, {"options": {"container_workdir": "/x"}})

    def test_an_edit_of_slurms_settings_takes_effect_or_is_rejected(self):
        settings = {"partition": "batch", "tasks_per_node": [1], "submit_dir": "/", "output": "/dev/null"}
        cluster = self.submit({"options": {"slurm": settings}}, [{"count": 1}])
        selection = {"clusters": [cluster]}
        (before,) = [it.options.slurm for it in self.specs(cluster)]
        editable = {"input", "output", "error", "appends", "warning"}
        others = {"warning": {"signal": 10, "seconds": 5}, "labels": {"comment": "x"}, "tasks_per_node": [2]}
        for field in before.DESCRIPTOR.fields:
            value = others.get(field.name) or {field.TYPE_BOOL: True, field.TYPE_STRING: "other"}.get(field.type, 3)
            with self.subTest(field.name):
                self.assertRaisesRegex(grpc.RpcError, "SlurmJob", self.edit, selection, {"options": {"slurm": {field.name: value}}})
                changes = {"options": {"slurm": {**settings, field.name: value}}}
                if field.name in editable:
                    self.edit(selection, changes)
                    self.assertEqual(self.specs(cluster)[0].options.slurm, type(before)(**changes["options"]["slurm"]))
                else:
                    self.assertRaisesRegex(grpc.RpcError, "SlurmJob", self.edit, selection, changes)
        self.edit(selection, {"options": {"slurm": {**settings, "output": "/moved"}}})
        shown = self.queue.ShowJob(self.batch.ShowJobRequest(job={"cluster": cluster, "proc": 0}), timeout=TIMEOUT)
        self.assertEqual(shown.output, "/moved")

        # The job runs the script among its variables, and opens the files in its settings.
        names, pairs = {"items": ["x"]}, {"items": [{"name": "x", "value": "/x"}]}
        ignored = [{it: "/x"} for it in ["executable", "input", "output", "error"]]
        ignored += [{it: names} for it in ["arguments", "transfer_input", "transfer_output"]]
        ignored += [{it: pairs} for it in ["environment", "output_remaps"]]
        ignored += [{"attributes": {"items": [{"name": it, "value": '"a=b"'}]}} for it in ["Cmd", "Args", "Env", "Out"]]
        for changes in ignored:
            self.assertRaisesRegex(grpc.RpcError, "of a Slurm job would have no effect", self.edit, selection, changes)
        self.edit(selection, {"executable": "/bin/true", "priority": 1})

        excluded = 'Machine != "a"'
        template = {"options": {"slurm": {**settings, "tasks_per_node": [2]}}, "cpus_milli": 2000, "requirements": excluded}
        two_tasks = {"clusters": [self.submit(template, [{"count": 1}])]}
        self.assertRaisesRegex(grpc.RpcError, "cores of its tasks", self.edit, two_tasks, {"cpus_milli": 1000})
        for form in ["true", "({}) || true", "!({})", "true ? true : {}"]:
            self.assertRaisesRegex(grpc.RpcError, "OLD", self.edit, two_tasks, {"requirements": form.format(excluded)})
        self.edit(two_tasks, {"cpus_milli": 3000, "requirements": f"({excluded}) && Memory > 1"})

        changes = {"options": {"slurm": settings}}
        self.assertRaisesRegex(grpc.RpcError, "SlurmJob", self.submit, {}, [{"count": 1, "changes": changes}])
        self.assertRaisesRegex(grpc.RpcError, "SlurmJob", self.edit, {"clusters": [self.submit({}, [{"count": 1}])]}, changes)


if __name__ == "__main__":
    unittest.main()
