"""The native client, with good and bad input."""

import os
from pathlib import Path
from unittest import mock

from allotment_batch import Action, CommandError, Expression, Queue, quote
from support import PATIENCE, SHELL, Case

HELD = {**SHELL, "hold": True}
queue = Queue()


class Client(Case):
    def held(self, commands=(), **options):
        cluster = queue.submit({**HELD, **dict(commands)}, **options).id
        self.addCleanup(queue.act, Action.REMOVE, cluster)
        return cluster

    def test_items_reach_the_job_as_text(self):
        texts = ["$(Process)", "$ENV(HOME)", "$(DOLLAR)", "# a", ")", "a)", "", "a, b  c", "é; `id` $HOME", "queue 9\\"]
        commands = {**SHELL, "arguments": "\"-c 'printenv TEXT'\"", "environment": "\"TEXT='$(from)'\""}
        cluster = queue.submit({**commands, "output": Path("out.$(Process)")}, items=[{"from": t} for t in texts])
        queue.wait(cluster.id, PATIENCE)
        self.assertEqual([Path(f"out.{n}").read_text()[:-1] for n in range(cluster.n_jobs)], texts)
        self.assertEqual(queue.history(cluster.id, ["ExitCode"], limit=2), [{"ExitCode": 0}] * 2)

    def test_items_can_set_commands_and_attributes(self):
        cluster = self.held({"priority": 9}, items=[{"priority": n, "+Size": n * 2} for n in (1, 2)])
        self.assertEqual(queue.jobs(cluster, ["JobPrio", "Size"]), [{"JobPrio": n, "Size": n * 2} for n in (1, 2)])

    def test_a_value_cannot_add_statements(self):
        text = "a\n@end\nqueue 5\n+Added = 1"
        with self.assertWarnsRegex(UserWarning, "`one`"):
            cluster = self.held({"one": text, "two": "b\\", "batch_name": "$(two)", "+Three": "1 +\n2"})
        ads = queue.jobs(cluster, ["Added", "JobBatchName", "Three"])
        self.assertEqual(ads, [{"JobBatchName": "b\\", "Three": Expression("1 + 2")}])

    def test_values_and_reasons_survive_the_queue(self):
        cluster = self.held()
        text = "-x=\"a\" 'b' \\ $(c)\n\x01é"
        for value in (
            text,
            "/Expr(1)/",
            '"\\/Expr(',
            -3,
            1e-7,
            True,
            None,
            [1, "}", [2.5]],
            {"a": ";"},
            Expression("{ 1,2 }[0]"),
        ):
            self.assertEqual(queue.edit(cluster, "Note", value), 1)
            self.assertEqual(queue.jobs(cluster, ["Note"]), [{"Note": value}])
        cluster, reason = self.held({"hold": False, "requirements": "false"}), "-all \"a\" 'b' $(c) `d`"
        self.assertEqual(queue.act(Action.HOLD, [f"{cluster}.0", f"{cluster}.7"], reason), 1)
        found = queue.jobs(f"JobStatus == 5 && substr(HoldReason, 0, {len(reason)}) == {quote(reason)}", ["ClusterId"])
        self.assertEqual(found, [{"ClusterId": cluster}])

    def test_a_bad_or_empty_selection_changes_no_job(self):
        cluster = self.held()
        self.assertEqual([queue.act(Action.REMOVE, []), queue.jobs([])], [0, []])
        for jobs in (["-all"], ["root"], [cluster, "1.x"], -1, True, 2**32, [1.1]):
            with self.subTest(jobs), self.assertRaisesRegex(ValueError, "not a job ID"):
                queue.act(Action.REMOVE, jobs)
        for jobs in ("", "JobStatus ==", "true) || (true"):
            with self.subTest(jobs), self.assertRaisesRegex(CommandError, "ClassAd expression"):
                queue.act(Action.REMOVE, jobs)
        self.assertEqual(len(queue.jobs(cluster)), 1)

    def test_a_bad_submission_names_its_cause_and_queues_nothing(self):
        before = queue.jobs(attributes=["ClusterId"])
        for kind, cause, commands, options in [
            (ValueError, "not a submit command", {"a\nqueue": 1}, {}),
            (ValueError, "not a submit command", {"queue": 1}, {}),
            (ValueError, "NUL", {"a": "\0"}, {}),
            (TypeError, "arguments must be", {"arguments": ["a"]}, {}),
            (ValueError, "count", {}, {"count": 0}),
            (ValueError, "no items", {}, {"items": []}),
            (ValueError, "newline", {}, {"items": [{"a": "1\n)\nqueue"}]}),
            (ValueError, "U\\+001F", {}, {"items": [{"a": "1\x1f2"}]}),
            (ValueError, "white space", {}, {"items": [{"a": " 1"}]}),
            (ValueError, "item 1 has the names", {}, {"items": [{"a": 1}, {"b": 2}]}),
            (CommandError, "lots", {"request_memory": "1 lots"}, {}),
            (CommandError, "cron_minute", {"cron_minute": 77}, {}),
        ]:
            with self.subTest(cause), self.assertRaisesRegex(kind, cause):
                queue.submit({**HELD, **commands}, **options)
        self.assertEqual(queue.jobs(attributes=["ClusterId"]), before)

    def test_a_typo_is_a_warning(self):
        with self.assertWarnsRegex(UserWarning, "reqest_cpus"):
            self.held({"reqest_cpus": 2})

    def test_waiting_ends_with_an_error_if_it_cannot_succeed(self):
        self.assertRaises(TimeoutError, queue.wait, self.held(), 0)
        self.assertRaisesRegex(ValueError, "neither", queue.wait, 999_999)

    def test_an_address_overrides_the_environment(self):
        cluster = self.held()
        queues = [Queue(address=os.environ["ALLOT_BATCH"]), Queue(master=os.environ["ALLOT_MASTER"])]
        with mock.patch.dict(os.environ, ALLOT_BATCH="http://"):
            self.assertEqual([len(one.jobs(cluster)) for one in queues], [1, 1])
            self.assertRaises(CommandError, queue.act, Action.REMOVE, cluster)

    def test_a_missing_program_is_named(self):
        with mock.patch.dict(os.environ, ALLOT_PROGRAM="/absent"), self.assertRaisesRegex(CommandError, "/absent"):
            queue.jobs()
