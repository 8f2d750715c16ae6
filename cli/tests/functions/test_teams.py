"""Quotas, a full cluster, and what one team can do to another's functions."""

import json

from cluster import eventually
from functions import URL, FunctionsTest

BUSY = "exec allot map -- sleep < <(yes 0.2)"


class Teams(FunctionsTest):
    flags = ("--idle-timeout=2s",)

    def stop(self, process):
        process.terminate()
        process.communicate()

    def test_workers_grow_to_the_quota_and_shrink_to_zero(self):
        self.cluster.allot("role", "quota", "set", "alpha", "--limit=cpus=3")
        self.addCleanup(self.cluster.allot, "role", "quota", "rm", "alpha")
        self.alpha.deploy("f", "--cpus 1")
        self.assertEqual(self.workers(), [])
        busy = self.alpha.start("""exec allot map --function f < <(yes '"time.sleep(0.2)"')""")
        try:
            eventually("three workers run", lambda: len(self.workers("alpha")) == 3)
            eventually("the quota is the reason", lambda: "quota" in self.alpha.sh("allot why functions/f"))
            self.assertEqual(self.alpha.show("f")["workers"], 3)
            self.alpha.deploy("g", "--cpus 1")
            self.assertEqual(self.alpha.invoke("g", "1"), 1)
        finally:
            self.stop(busy)
        eventually("all workers have stopped", lambda: not self.workers())

    def test_an_endless_map_shares_the_cluster_with_another_team(self):
        maps = [self.alpha.start(BUSY)]
        try:
            eventually("the cluster is full", lambda: len(self.workers("alpha")) == 4)
            self.assertEqual(self.beta.sh("allot run --role beta --cpus 2 -- echo done"), "done\n")
            maps.append(self.beta.start(BUSY))
            eventually(
                "each has half", lambda: sorted(t["role"] for t in self.workers()) == ["alpha"] * 2 + ["beta"] * 2
            )
        finally:
            for process in maps:
                self.stop(process)

    def test_another_team_is_kept_out(self):
        self.alpha.deploy("f", "--max-workers 1")
        self.beta.deploy("g", "--host-tmp")
        theirs, denied = self.beta.client(), "AccessDeniedException"
        for call in [theirs.invoke, theirs.delete_function]:
            self.assert_rejects(denied, "nobody", call, FunctionName="f")
        # Tools create a function only after they have not found it.
        self.assert_rejects("ResourceNotFoundException", "", theirs.get_function, FunctionName="f")
        self.assert_rejects(denied, "nobody", theirs.get_function, FunctionName="f@alpha")
        logs = self.beta.client("logs").filter_log_events
        self.assert_rejects(denied, "nobody", logs, logGroupName="/aws/lambda/f@alpha")
        self.assertIn("run:alpha", self.beta.run("allot map --role alpha -- echo", code=2)[1])

        busy = self.alpha.start(
            """exec allot map --function f < <(yes '"time.sleep(0.2) or [os.getcwd(), os.getenv(\\"AWS_LAMBDA_RUNTIME_API\\")]"')"""
        )
        try:
            directory, api = json.loads(busy.stdout.readline())
            self.assertEqual(self.beta.invoke("g", f"os.path.exists('{directory}/f.py')"), False)
            poll = f"__import__('urllib.request').request.urlopen('http://{api}/2018-06-01/runtime/invocation/next').status"
            self.assertRegex(self.beta.invoke("g", poll, code=1)["errorMessage"], "reset|closed|pipe")
        finally:
            self.stop(busy)

    def test_two_teams_use_the_same_name(self):
        members = {"alpha": self.alpha, "beta": self.beta}
        for team, member in members.items():
            member.deploy("same", "--http --public", f"def handler(event, context): return '{team}'")
        self.cluster.kill("functions")
        self.start_framework()
        for team, member in members.items():
            self.assertEqual(member.invoke("same", 1), team)
            self.assertEqual(json.load(member.client().invoke(FunctionName="same")["Payload"]), team)
            self.assertEqual(member.sh("allot map --function same", "1"), f'"{team}"\n')
            self.assertEqual(self.http(member.url("same"))[2].decode(), team)
            self.assertEqual(json.loads(self.cluster.allot("function", "invoke", f"same@{team}", "1")), team)
            self.assertIn("same", member.sh("allot why functions/same"))
        self.assertEqual(self.http(f"{URL}/http/same")[2], b"alpha")
        self.alpha.sh("allot function rm same")
        self.assertEqual(self.beta.invoke("same", 1), "beta")

    def test_a_worker_has_its_own_tmp_and_keeps_its_account_after_an_operators_change(self):
        self.alpha.deploy("f")
        look = f"[os.getuid(), os.path.exists('{self.alpha.home}'), open('/tmp/fixed', 'x').write('a')]"
        first = self.alpha.invoke("f", look)
        self.assertEqual([first[0] > 0, *first[1:]], [True, False, 1])
        self.cluster.allot("function", "deploy", "f", "--mem=200")
        self.assertEqual(self.alpha.invoke("f", look), first)

    def test_wrong_and_revoked_keys_are_rejected(self):
        key = self.alpha.key()
        wrong = self.alpha.client(key={**key, "secret": "wrong"})
        self.assert_rejects("InvalidSignatureException", "does not match", wrong.list_functions)
        client = self.alpha.client(key=key)
        client.list_functions()
        self.alpha.sh(f"allot access-key rm {key['id']}")
        self.assert_rejects(
            "UnrecognizedClientException",
            "invalid",
            eventually,
            what="it fails",
            look=lambda: not client.list_functions(),
        )
