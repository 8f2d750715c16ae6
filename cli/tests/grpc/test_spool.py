"""The files of spooled jobs, from their upload to their download. It runs as `test_protocols.py` does."""

import getpass
import itertools
import os
import re
import subprocess
import tempfile
import time
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import test_protocols
from test_protocols import CHUNK, SERVERS, TIMEOUT

setUpModule = test_protocols.setUpModule


class SpooledJobs(unittest.TestCase):
    setUp = test_protocols.JobOptions.setUp
    upload = test_protocols.JobOptions.upload

    def submit(self, directory, script, count=1, **fields):
        template = {"executable": "/bin/sh", "transfer_executable": False, "arguments": {"items": ["-c", script]}}
        template |= {"initial_dir": str(directory), "spool": "results", "numbered": True, **fields}
        cluster = {"owner": getpass.getuser(), "batch_name": "", "template": template, "procs": [{"count": count}]}
        return self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[cluster]), timeout=TIMEOUT)

    def finish(self, *arguments, **fields):
        cluster = self.submit(*arguments, **fields).clusters[0].cluster
        list(self.queue.WaitJobs(self.batch.WaitJobsRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT))
        return cluster

    def new_directory(self):
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    def say(self, program, *arguments):
        link = self.new_directory() / program
        link.symlink_to(os.environ["ALLOT_TEST_BINARY"])
        variables = {"ALLOT_MASTER": SERVERS["master"], "HOME": str(link.parent)}
        command = [link, *map(str, arguments)]
        return subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT, text=True, timeout=TIMEOUT)


class Ledger(SpooledJobs):
    """The oracle is a ledger of what was written: each text is on the disk, or a message names its file."""

    fetch = ("allot", "job", "fetch")

    def test_no_edit(self):
        self.check(None)

    def test_early_edit(self):
        self.check("before the end")

    def test_late_edit(self):
        self.check("after the end")

    def check(self, edit):
        # Each step is a script, the texts that must arrive, and a name that a message must have.
        steps = [
            ("echo own#pRoCiD# > own#pRoCiD#", {"own0", "own1"}, ""),
            ("echo same#pRoCiD# > same", {"same0", "same1"}, "same"),
            ("mkdir deep; echo deep > deep/file", set(), "deep"),
            ("echo printed; echo file > out#pRoCiD#", {"file"}, "replaced its stdout"),
        ]
        orders = [[""], [".0", ".1"], [".1", ".0"]]
        for chosen, order in itertools.product(itertools.combinations(steps, 2), orders):
            with self.subTest(steps=chosen, order=order):
                directory = self.new_directory()
                script = "; ".join(script for script, _, _ in chosen)
                cluster = self.submit(directory, script, 2, output=f"{directory}/out#pRoCiD#", hold=True).clusters[0].cluster
                selection = {"clusters": [cluster]}
                if edit == "before the end":
                    time.sleep(0.05)
                    (directory / "own1").write_text("mine")
                self.queue.ReleaseJobs(self.batch.JobActionRequest(selection=selection), timeout=TIMEOUT)
                list(self.queue.WaitJobs(self.batch.WaitJobsRequest(selection=selection), timeout=TIMEOUT))
                if edit == "after the end":
                    time.sleep(0.05)
                    (directory / "own1").write_text("mine")
                said = "".join(self.say(*self.fetch, f"{cluster}{proc}") for proc in order)
                found = {it.read_text().strip() for it in directory.iterdir()} - {""}
                self.assertEqual(found, set().union(*(texts for _, texts, _ in chosen), ["mine"] if edit else []))
                for _, _, name in chosen:
                    self.assertIn(name, said)


class CondorLedger(Ledger):
    fetch = ("condor_transfer_data",)


class Warnings(SpooledJobs):
    def test_a_fetch_says_what_it_lacks_or_has_from_another_run(self):
        directory = self.new_directory()
        directory.chmod(0o777)
        script = f"[ -e {directory}/tried ] || {{ touch {directory}/tried stale; exit 1; }}"
        cluster = self.finish(directory, script, max_retries=1)
        self.assertIn("earlier run", self.say("allot", "job", "fetch", cluster))

        script = "trap 'exit 0' TERM; touch partial; sleep 999 & wait"
        limit = {"time_limit_seconds": 1}
        cluster = self.finish(directory, script, output_on_success=True, log=f"{directory}/log", options=limit)
        self.assertIn("1 of the job(s) failed", self.say("allot", "job", "fetch", cluster))
        self.assertFalse((directory / "partial").exists())
        self.assertIn("time limit", (directory / "log").read_text())
        self.assertIn("time limit", self.say("condor_history", cluster, "-af", "ExitReason"))

        clusters = [self.finish(directory, script) for script in ["echo good > last", ": > last; exit 1"]]
        self.say("allot", "job", "fetch", *clusters)
        self.assertEqual({it.read_text() for it in directory.glob("last*")}, {"good\n", ""})

        cluster = self.finish(directory, "mkdir all; ln -s . all/link", transfer_output={"items": ["all"]})
        self.assertIn("all/link was not returned", self.say("allot", "job", "wait", cluster))

        self.upload("results", "/far/result", b"old")
        reply = self.submit(directory, "cat", input="/far/result", options={"dependencies": f"afterany:{cluster}"})
        self.assertIn("does not get the results", "".join(reply.notes))

        cluster = self.submit(directory, "true", 2, hold=True).clusters[0].cluster
        first = {"jobs": [{"cluster": cluster, "proc": 0}]}
        self.queue.ReleaseJobs(self.batch.JobActionRequest(selection=first), timeout=TIMEOUT)
        list(self.queue.WaitJobs(self.batch.WaitJobsRequest(selection=first), timeout=TIMEOUT))
        self.assertIn(f"{cluster}.1 has not completed", self.say("condor_transfer_data", cluster))
        both = {"jobs": [{"cluster": cluster, "proc": proc} for proc in range(2)]}
        self.queue.RemoveJobs(self.batch.JobActionRequest(selection=both), timeout=TIMEOUT)
        for _ in range(2):
            self.queue.RemoveJobs(self.batch.JobActionRequest(selection={"clusters": [cluster]}), timeout=TIMEOUT)
        self.assertIn("of 1 job(s)", self.say("allot", "job", "fetch", f"{cluster}.0"))

    def test_an_upload_is_kept_for_its_job_and_a_missing_one_is_named(self):
        directory = self.new_directory()
        self.upload("again", "/far/first", b"first")
        finished = self.finish(directory, "cat", spool="again", input="/far/first")
        self.upload("again", "/far/second", b"second")
        self.queue.RemoveJobs(self.batch.JobActionRequest(selection={"clusters": [finished]}), timeout=TIMEOUT)
        self.assertEqual(self.submit(directory, "cat", spool="again", input="/far/second", hold=True).notes, [])
        cluster = self.finish(directory, "cat > copy", spool="again", input="/far/second")
        self.say("allot", "job", "fetch", cluster)
        self.assertEqual((directory / "copy").read_text(), "second")

        reply = self.submit(directory, "cat", spool="again", input="/far/forgotten")
        self.assertIn("/far/forgotten", "".join(reply.notes))
        request = self.batch.ShowJobRequest(job={"cluster": reply.clusters[0].cluster, "proc": 0})
        while (job := self.queue.ShowJob(request, timeout=TIMEOUT)).state != "held":
            time.sleep(0.1)
        self.assertIn("forgotten", job.reason)
        self.assertIn("SpoolFiles", str(self.queue.WhyJob(request, timeout=TIMEOUT)))

        def notes(indices, count):
            fields = {"spool": "again", "input": "/far/in#pRoCiD#", "options": {"array_indices": indices}}
            return "".join(self.submit(directory, "cat", count, hold=True, **fields).notes)

        for index in [1, 2]:
            self.upload("again", f"/far/in{index}", b"a" * CHUNK)
        self.assertEqual(notes("1-2", 2), "")
        self.assertIn("in3 is not in the spool", notes("1-3", 3))
        first = {"path": "/far/in3", "mode": 0o600, "data": b"a" * CHUNK}
        request = self.batch.SpoolFilesRequest(spool="again", pieces=[first, {**first, "data": b"rest"}])
        self.assertRaisesRegex(grpc.RpcError, "no offset", self.queue.SpoolFiles, request, timeout=TIMEOUT)
        self.queue.SpoolFiles(self.batch.SpoolFilesRequest(spool="again", pieces=[first]), timeout=TIMEOUT)
        del request.pieces[0]
        self.assertRaisesRegex(grpc.RpcError, "no offset", self.queue.SpoolFiles, request, timeout=TIMEOUT)
        self.assertIn("/far/in3 lacks its last chunk", notes("1-3", 3))
        whole = self.submit(directory, "cat", spool="again", hold=True, transfer_input={"items": ["/far"]})
        self.assertIn("/far/in3 lacks its last chunk", "".join(whole.notes))
        self.upload("again", "/far/in3", b"a" * CHUNK)

        for name, n_notes in [("a", 0), ("b", 1)]:
            self.upload("twice", f"/far/all/{name}", b"")
            fields = {"spool": "twice", "hold": True, "transfer_input": {"items": ["/far/all"]}}
            self.assertEqual(len(self.submit(directory, "true", **fields).notes), n_notes)

        template = {"executable": "/bin/cat", "transfer_executable": False, "initial_dir": "/far", "spool": "again", "hold": True}
        patterns = [{"input": "/far/\ufdd00\ufdd1", "output": "/far/\ufdd01\ufdd1"}]
        for rows, expected in [(b"0 in1 a\n0 in2 b\n", ""), (b"0 in1 a\n0 in2 a\n", "/far/a"), (b"0 in1 a\n0 in4 b\n", "/far/in4")]:
            cluster = {"owner": "ann", "batch_name": "", "template": template, "procs": [{"count": 2}]}
            request = self.batch.SubmitJobsRequest(clusters=[{**cluster, "tables": [{"first": 0, "patterns": patterns, "rows": rows}]}])
            said = "".join(self.queue.SubmitJobs(request, timeout=TIMEOUT).notes)
            self.assertEqual(re.findall(r"/far/\w+", said), [expected] if expected else [])

        request = self.batch.ListJobsRequest(selection={"clusters": [reply.clusters[0].cluster]}, whole=True)
        (listed,) = self.queue.ListJobs(request, timeout=TIMEOUT).jobs
        self.assertEqual(self.submit(directory, "cat", spool=listed.spec.spool, input="/far/in1").notes, [])

    def test_a_name_that_is_not_utf_8_is_the_reason_of_the_hold(self):
        cluster = self.submit(self.new_directory(), r"echo > $(printf 'caf\351')").clusters[0].cluster
        request = self.batch.ShowJobRequest(job={"cluster": cluster, "proc": 0})
        while (job := self.queue.ShowJob(request, timeout=TIMEOUT)).state not in ["held", "completed"]:
            time.sleep(0.1)
        self.assertRegex(job.reason, "caf.*not UTF-8")

    def test_a_fetch_removes_the_draft_of_a_killed_one(self):
        directory = self.new_directory()
        (directory / ".result.0.part").write_text("half")
        self.say("allot", "job", "fetch", self.finish(directory, "echo whole > result"))
        self.assertEqual({it.name: it.read_text() for it in directory.iterdir()}, {"result": "whole\n"})

    def test_a_fetch_that_fails_names_the_files_that_it_has_renamed(self):
        directory = self.new_directory()
        clusters = [self.finish(directory, f"echo result > {name}", spool=name) for name in ["edited", "damaged"]]
        (directory / "edited").write_text("mine")
        (stored,) = Path(os.environ["ALLOT_TEST_DATA"]).glob("batch/**/damaged")
        stored.write_text("broken\n")
        with self.assertRaises(subprocess.CalledProcessError) as failed:
            self.say("allot", "job", "fetch", *clusters)
        self.assertIn(f"edited.~{clusters[0]}.0~", failed.exception.output)
        self.say("allot", "job", "rm", "--discard-output", *clusters)

    def test_a_rerun_replaces_the_result_or_says_what_it_lacks(self):
        def rerun(cluster, change=lambda spec: None):
            request = self.batch.ListHistoryRequest(selection={"clusters": [cluster]}, whole=True)
            (job,) = self.queue.ListHistory(request, timeout=TIMEOUT, metadata=[("allot-job-format", "2")]).jobs
            change(job.spec)
            copy = {"owner": job.owner, "batch_name": "", "template": job.spec, "procs": [{"count": 1}]}
            return self.queue.SubmitJobs(self.batch.SubmitJobsRequest(clusters=[copy]), timeout=TIMEOUT)

        orders = ["failed rerun fixed", "rerun fixed failed", "rerun failed fixed"]
        for order, has_delivery in itertools.product(orders, [False, True]):
            directory, said = self.new_directory(), ""
            fields = {"delivery": {"submitted_ns": time.time_ns()}} if has_delivery else {}
            script = 'echo "${FIX:-partial}" > result; [ "$FIX" ]'
            clusters = {"failed": self.finish(directory, script, log=f"{directory}/new/deep/log", **fields)}
            for step in order.split():
                if step == "rerun":
                    time.sleep(0.05)
                    reply = rerun(clusters["failed"], lambda spec: spec.environment.items.add(name="FIX", value="good"))
                    clusters["fixed"] = reply.clusters[0].cluster
                    request = self.batch.WaitJobsRequest(selection={"clusters": [clusters["fixed"]]})
                    list(self.queue.WaitJobs(request, timeout=TIMEOUT))
                else:
                    said = self.say("allot", "job", "fetch", clusters[step])
            # A result that arrived after the last submission moves beside that one's (docs/projects.md).
            if has_delivery and order == "rerun failed fixed":
                self.assertIn(f"which is now result.~{clusters['failed']}.0~", said)
            self.assertEqual((directory / "result").read_text(), "good\n", (order, fields))
            self.assertEqual((directory / "new/deep/log").read_text().count("Job terminated"), 2)

        self.upload("auto1", "/far/in", b"text")
        self.upload("auto1", "/far/more", b"text")
        cluster = self.finish(directory, "cat > copy", spool="auto1", input="/far/in", transfer_input={"items": ["/far/more"]})
        self.say("allot", "job", "fetch", cluster)
        reply = rerun(cluster, lambda spec: setattr(spec.options, "array_throttle", 0))
        self.assertRegex("".join(reply.notes), "`array_throttle` is 0.*/far/in is not in the spool.*/far/more")

    def test_an_edited_stream_of_job_run_survives_the_next_run(self):
        directory = self.new_directory()
        output = directory / "out"
        for text, edit, kept in [("one", "", []), ("two", "", []), ("three", "mine", ["mine"]), ("four", "", ["mine"])]:
            if edit:
                output.write_text(edit)
            time.sleep(0.05)
            cluster = self.finish(directory, f"printf {text}", output=str(output), delivery={"submitted_ns": time.time_ns()})
            said = self.say("allot", "job", "fetch", cluster)
            self.assertEqual(output.read_text(), text)
            self.assertEqual([it.read_text() for it in directory.glob("out.*")], kept)
            self.assertEqual(f"out.~before-{cluster}.0~" in said, bool(edit))
        for text in ["first failure", "second failure"]:
            cluster = self.finish(directory, f"printf '{text}'; false", output=str(output), delivery={"submitted_ns": time.time_ns()})
            self.say("allot", "job", "fetch", cluster)
            self.assertEqual({it.read_text() for it in directory.glob("out*")}, {"mine", "four", text})

    def test_missing_output_has_its_cause(self):
        directory = self.new_directory()
        directory.chmod(0o777)
        fetched = self.finish(directory, "echo text > file")
        self.say("allot", "job", "fetch", fetched)
        held = self.submit(directory, "true", hold=True).clusters[0].cluster
        causes = {fetched: "was fetched", held: "has not ended", self.finish(directory, "true", spool=None): "is not spooled"}
        self.assertIn("none waits", self.say("allot", "job", "fetch", fetched))
        for cluster, cause in [*causes.items(), (99999, "not in the history")]:
            with self.assertRaisesRegex(grpc.RpcError, cause):
                list(self.queue.FetchOutput(self.batch.ShowJobRequest(job={"cluster": cluster, "proc": 0}), timeout=TIMEOUT))

    def test_condor_rm_finds_only_materialized_jobs(self):
        cluster = self.submit(self.new_directory(), "true", 6, hold=True, max_running=2).clusters[0].cluster
        self.say("allot", "job", "rm", f"{cluster}.5")
        for proc, is_pending in [(2, True), (4, True), (5, False), (6, False)]:
            with self.assertRaises(subprocess.CalledProcessError) as failed:
                self.say("condor_rm", f"{cluster}.{proc}")
            self.assertEqual("not materialized" in failed.exception.output, is_pending, proc)
        self.assertIn("marked for removal", self.say("condor_rm", f"{cluster}.1"))
        with self.assertRaises(subprocess.CalledProcessError) as failed:
            self.say("condor_rm", cluster, f"{cluster}.4")
        self.assertNotIn("not materialized", failed.exception.output)
        with self.assertRaises(subprocess.CalledProcessError) as failed:
            self.say("allot", "job", "rm", f"{cluster}.4")
        self.assertIn(f"job {cluster}.4 not found", failed.exception.output)

    def test_a_constraint_names_the_jobs_that_it_skips(self):
        cluster = self.submit(self.new_directory(), "true", 5, hold=True, max_running=2).clusters[0].cluster
        said = self.say("condor_rm", "-constraint", f"ClusterId == {cluster} && ProcId > 0")
        self.assertIn(f"3 job(s) of cluster {cluster}", said)
        self.assertNotIn("note", self.say("condor_rm", "-constraint", f"ClusterId == {cluster}"))

    def test_the_log_of_a_throttled_list_ends_with_its_cluster(self):
        directory = self.new_directory()
        self.say("allot", "job", "fetch", self.finish(directory, "true", 3, max_running=1, log=f"{directory}/log"))
        events = re.findall(r"^(000|005|03[56]) ", (directory / "log").read_text(), re.MULTILINE)
        self.assertEqual(events, ["035", *["000", "005"] * 3, "036"])

    def test_overlapping_fetches_bring_whole_files(self):
        for _ in range(6):
            directory = self.new_directory()
            cluster = self.finish(directory, f"yes | head -c {3 * CHUNK} > big#pRoCiD#", 3)
            with ThreadPoolExecutor() as pool:
                fetches = [pool.submit(self.say, "allot", "job", "fetch", cluster) for _ in range(3)]
            # A fetch fails if another has just removed the output.
            self.assertIn(None, [it.exception() for it in fetches])
            found = {it.name: it.stat().st_size for it in directory.iterdir()}
            self.assertEqual(found, {f"big{proc}": 3 * CHUNK for proc in range(3)})

    def test_an_input_returns_only_if_the_job_has_changed_it(self):
        programs = [("cat in", set()), ("echo >> in", {"/far/in"})]
        for mode, (script, expected) in itertools.product([0o644, 0o755, 0o700], programs):
            spool = f"mode{mode}"
            piece = {"path": "/far/in", "mode": mode, "data": b"input"}
            self.queue.SpoolFiles(self.batch.SpoolFilesRequest(spool=spool, pieces=[piece]), timeout=TIMEOUT)
            cluster = self.finish("/far", script, 40, spool=spool, transfer_input={"items": ["/far/in"]})
            for proc in range(40):
                request = self.batch.ShowJobRequest(job={"cluster": cluster, "proc": proc})
                user = [("allot-user-bin", getpass.getuser().encode())]
                pieces = self.queue.FetchOutput(request, timeout=TIMEOUT, metadata=user)
                self.assertEqual({it.path for it in pieces if not it.folder}, expected, (oct(mode), script))


if __name__ == "__main__":
    unittest.main()
