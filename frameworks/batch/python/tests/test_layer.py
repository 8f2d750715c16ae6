"""Where the layer differs from HTCondor, and what it does with bad input."""

import copy
from importlib import import_module
from pathlib import Path

from allotment_batch.compat import enable
from support import SHELL, Case

enable()
htcondor, htcondor2, classad = map(import_module, ["htcondor", "htcondor2", "classad"])
schedd, Submit, JobAction = htcondor2.Schedd(), htcondor2.Submit, htcondor2.JobAction
HELD = {**SHELL, "hold": True}


class Layer(Case):
    def submit(self, description, target=schedd, **options):
        cluster = target.submit(description, **options).cluster()
        self.addCleanup(schedd.act, JobAction.Remove, cluster)
        return cluster

    def test_an_unsupported_feature_is_named(self):
        for feature, call in {
            "Suspend": lambda: schedd.act(JobAction.Suspend, "true"),
            "VacateFast": lambda: schedd.act(JobAction.VacateFast, "true"),
            "SummaryOnly": lambda: schedd.query(opts=htcondor.QueryOpts.SummaryOnly),
            "flag": lambda: schedd.edit("true", "A", "1", flags=1),
            "ad_results": lambda: htcondor.Schedd().submit(Submit(HELD), ad_results=[]),
            "Negotiator": lambda: htcondor.Collector().query(htcondor.AdTypes.Negotiator),
            "Credd": lambda: htcondor.Collector().locate(htcondor.DaemonTypes.Credd),
            "include": lambda: Submit("include : more.sub"),
            "after `queue`": lambda: Submit("a = 1\nqueue\na = 2\nqueue"),
            "valgrind": lambda: Submit.from_dag("a.dag", {"valgrind": True}),
            "use_oauth_services": lambda: Submit(use_oauth_services="box").issue_credentials(),
            "SCHEDD_NAME": lambda: htcondor.param.__setitem__("SCHEDD_NAME", "a"),
            "htcondor.SecMan": lambda: htcondor.SecMan,
            "export_jobs": lambda: schedd.export_jobs,
        }.items():
            with self.subTest(feature), self.assertRaisesRegex((NotImplementedError, AttributeError), feature):
                call()

    def test_bad_input_raises_htcondors_exceptions(self):
        value, kind, io = htcondor.HTCondorValueError, htcondor.HTCondorTypeError, htcondor.HTCondorIOError
        for error, cause, call in [
            (value, "request_cpus", lambda: schedd.submit(Submit(HELD, request_cpus="1 +"))),
            (value, "newline", lambda: schedd.submit(Submit(HELD), itemdata=["a\nb"])),
            (kind, "itemdata", lambda: schedd.submit(Submit(HELD), itemdata="abc")),
            (value, "closing line", lambda: Submit("queue a from (\n1\n")),
            (value, "expression", lambda: schedd.query("A ==")),
            (kind, "list of attribute names", lambda: schedd.query("true", "ProcId")),
            (value, "attribute name", lambda: schedd.edit("true", "A=1 B", "1")),
            (value, "newline", lambda: Submit.from_dag("a.dag", {"batch-name": "a\nqueue"})),
            (htcondor.HTCondorException, "absent.dag", lambda: Submit.from_dag("absent.dag")),
            (io, "999999.0", lambda: schedd.edit("999999.0", "A", "1")),
            (htcondor.HTCondorLocateError, "other", lambda: htcondor.Collector().locate(3, "other")),
            (htcondor.HTCondorLocateError, "MyAddress", lambda: htcondor.Schedd({"Name": "other"})),
            (classad.ClassAdParseError, "unbalanced", lambda: classad.ExprTree("1) + (2")),
            (classad.ClassAdParseError, "name = expression", lambda: classad.ClassAd("[ a ]")),
        ]:
            with self.subTest(cause), self.assertRaisesRegex(error, cause):
                call()

    def test_a_macro_in_item_data_is_expanded_as_by_htcondor(self):
        cluster = self.submit(Submit(HELD, **{"+Note": '"$(Item)"'}), itemdata=["$(Process) $(DOLLAR)(x) $5"])
        self.assertEqual(schedd.query(f"ClusterId == {cluster}")[0]["note"], "0 $(x) $5")

    def test_version_2_returns_items_as_dictionaries(self):
        self.assertEqual(list(Submit("queue 2 in (a, b)").itemdata()), [{"Item": "a"}, {"Item": "b"}])
        self.assertEqual(list(Submit().itemdata("matching *.absent")), [])

    def test_a_value_can_be_bytes_as_toil_passes_it(self):
        self.assertEqual(htcondor.Submit(arguments=b"a b")["arguments"], "a b")

    def test_a_copy_is_independent(self):
        for original in (Submit(a="1"), classad.ClassAd({"a": "1"})):
            copy.copy(original)["a"] = "2"
            self.assertEqual(original["a"], "1")

    def test_an_expression_can_be_an_ad_or_a_list(self):
        self.assertEqual(classad.ExprTree("[ a = 1 ]").eval(), {"a": 1})
        self.assertEqual(classad.ExprTree('split("a b")').eval(), ["a", "b"])

    def test_param_lists_its_settings_with_their_types(self):
        self.assertIsInstance(dict(htcondor.param)["DETECTED_CPUS"], int)

    def test_version_1_warns_that_it_ignores_queue_arguments(self):
        description = htcondor.Submit(HELD)
        description.setQArgs("3")
        with self.assertWarnsRegex(UserWarning, "queue 3"):
            self.submit(description, htcondor.Schedd())

    def test_a_number_as_job_spec_is_a_cluster_and_not_a_true_constraint(self):
        kept, removed = self.submit(Submit(HELD)), self.submit(Submit(HELD), count=2)
        self.assertEqual(schedd.act(JobAction.Remove, str(removed))["TotalSuccess"], 2)
        self.assertEqual(len(schedd.query(f"ClusterId == {kept}")), 1)

    def test_a_damaged_event_log_is_an_error(self):
        log = Path("log")
        log.write_text("nonsense\n...\n013 (001.000.000) 2026-01-02 03:04:05 Job was released.\n\twhy\n...\n")
        events = htcondor.JobEventLog(log).events(0)
        self.assertRaisesRegex(htcondor.HTCondorIOError, "nonsense", next, events)
        self.assertEqual([event["Reason"] for event in events], ["why"])
        log.write_text("")
        self.assertRaisesRegex(htcondor.HTCondorIOError, "truncated", next, events)
        log.write_text("<c>\n")
        self.assertRaisesRegex(NotImplementedError, "XML", htcondor.JobEventLog, log)
