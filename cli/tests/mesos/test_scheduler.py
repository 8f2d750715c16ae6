"""The scheduler and executor drivers of pymesos."""

from collections import Counter

import pymesos  # type: ignore[import-not-found]
from api import Client, total
from cluster import ClusterTest, eventually
from framework import ACTIVE, Framework


class Failover(ClusterTest):
    def test_500_tasks_finish_once_although_the_leader_is_killed(self) -> None:
        cluster = self.cluster
        cluster.start_three_masters()
        for name in ("agent-0", "agent-1"):
            cluster.start_agent(name)
        leader = cluster.leader()
        framework = Framework(self, cluster.follower(), survives_masters=True)
        framework_id = framework.id
        self.assertEqual(framework.driver.master, cluster.masters[leader])

        names = [f"task-{n}" for n in range(500)]
        held = names[:5]
        for name in names[:350]:
            framework.submit_to_executor(name, "hold" if name in held else "0.2")
        for name in held:
            framework.wait_for(name, "TASK_RUNNING")
        eventually("200 tasks have finished", lambda: len(framework.in_state("TASK_FINISHED")) >= 200)
        cluster.kill(leader)
        for name in names[350:]:
            framework.submit_to_executor(name, "0.2")

        # Without ZooKeeper, pymesos only retries its last master. That one redirects once it is back.
        eventually("another master leads", lambda: cluster.leader() != leader)
        cluster.start_master(leader)
        eventually("the framework has resubscribed", lambda: len(framework.subscriptions) > 1)
        self.assertEqual(framework.id, framework_id)
        self.assertEqual(framework.driver.master, cluster.masters[cluster.leader()])

        # A launch that died with the leader is reported as lost, and is submitted again.
        answers = framework.reconcile(framework.in_state(*ACTIVE))
        self.assertEqual({answers[name]["state"] for name in held}, {"TASK_RUNNING"})
        eventually("only the held tasks are left", lambda: len(framework.in_state("TASK_FINISHED")) == 495)
        for name in held:
            framework.send(framework.launched[name]["agent_id"], b"release")
        for name in held:
            framework.wait_for(name, "TASK_FINISHED")

        self.assertEqual(Counter(framework.runs()), Counter(names))
        # An update may be delivered twice, but then with the same uuid.
        ends = {
            update["uuid"]: framework.launched[update["task_id"]["value"]]["name"]
            for update in framework.updates
            if update["state"] == "TASK_FINISHED" and "uuid" in update
        }
        self.assertEqual(Counter(ends.values()), Counter(names))
        self.assertEqual(len({task["agent_id"]["value"] for task in framework.launched.values()}), 2)
        self.assertEqual((framework.errors, framework.lost_agents), ([], []))

        # The operator client follows redirects too.
        operator = pymesos.MesosOperatorMasterDriver(cluster.follower())
        self.addCleanup(operator.on_close)
        eventually("every update is acknowledged", lambda: not operator.getTasks()["get_tasks"].get("tasks"))
        framework.stop()
        eventually("the executors are gone", lambda: not operator.getExecutors()["get_executors"].get("executors"))
        completed = operator.getFrameworks()["get_frameworks"]["completed_frameworks"]
        self.assertEqual([entry["framework_info"]["id"]["value"] for entry in completed], [framework_id])


class Calls(ClusterTest):
    def setUp(self) -> None:
        self.cluster.start_master("master-0", "--heartbeat-interval=200ms")
        self.cluster.start_agent()
        self.framework = Framework(self, self.cluster.master)

    def test_an_offer_has_the_shape_of_mesos(self) -> None:
        offer = eventually("an offer arrives", lambda: self.framework.offers)[0]
        self.assertEqual(self.framework.subscriptions[0]["version"], "1.11.0")
        self.assertEqual(offer["framework_id"], {"value": self.framework.id})
        self.assertEqual((offer["hostname"], offer["url"]["path"]), ("localhost", "/slave(1)"))
        self.assertEqual([total(offer["resources"], name) for name in ("cpus", "mem", "disk")], [4, 2048, 1024])
        self.assertEqual({resource["role"] for resource in offer["resources"]}, {"*"})
        ports = next(resource for resource in offer["resources"] if resource["name"] == "ports")
        self.assertEqual(ports["ranges"], {"range": [{"begin": 31000, "end": 31099}]})

    def test_a_command_starts_before_it_runs(self) -> None:
        self.framework.submit("short", command={"value": "true"})
        self.framework.wait_for("short", "TASK_FINISHED")
        states = dict.fromkeys(update["state"] for update in self.framework.updates)
        self.assertEqual(list(states), ["TASK_STARTING", "TASK_RUNNING", "TASK_FINISHED"])

    def test_messages_and_kills_reach_the_executor(self) -> None:
        self.framework.submit_to_executor("held", "hold")
        running = self.framework.wait_for("held", "TASK_RUNNING")
        self.assertEqual((running["source"], running["executor_id"]), ("SOURCE_EXECUTOR", {"value": "python"}))
        sent = [bytes(range(256)), "é\n".encode() * 100_000]
        for data in sent:
            self.framework.send(running["agent_id"], data)
        eventually("both messages are echoed", lambda: len(self.framework.messages) == 2)
        self.assertEqual(self.framework.messages, sent)
        self.framework.driver.killTask({"value": "held"})
        self.framework.wait_for("held", "TASK_KILLED")

    def test_a_suppressed_framework_gets_no_offers_until_it_revives(self) -> None:
        framework, master = self.framework, Client(self.cluster.master)
        eventually("an offer arrives", lambda: framework.offers)
        framework.driver.suppressOffers()
        eventually("no offer is outstanding", lambda: not master.get("/state").json()["frameworks"][0]["offers"])
        n_offers = self._after_a_heartbeat()
        framework.submit("late", command={"value": "true"})
        # Allocation goes on meanwhile, and its resources go to another framework.
        for _ in range(3):
            self.cluster.allot("run", "--cpus=4", "--mem=32", "--", "true")
        self.assertEqual((self._after_a_heartbeat(), framework.launched), (n_offers, {}))
        framework.driver.reviveOffers()
        framework.wait_for("late", "TASK_FINISHED")

    def _after_a_heartbeat(self) -> int:
        """The number of offers, once the events that the master has already sent are processed."""
        n_heartbeats = self.framework.n_heartbeats
        eventually("heartbeats arrive", lambda: self.framework.n_heartbeats > n_heartbeats + 1)
        return len(self.framework.offers)

    def test_a_task_id_may_contain_spaces(self) -> None:
        self.framework.submit("ct:1:nightly report:", command={"value": 'echo "$MESOS_SANDBOX"'})
        self.framework.wait_for("ct:1:nightly report:", "TASK_FINISHED")
        sandbox = self.cluster.allot("task", "logs", "ct:1:nightly report:")
        self.assertIn("/executors/ct:1:nightly report:/", sandbox)

    def test_a_restarted_scheduler_reconciles_its_tasks(self) -> None:
        self.framework.submit("sleep", command={"value": "sleep 1000"})
        self.framework.submit("fail", command={"value": "exit 3"})
        self.framework.wait_for("sleep", "TASK_RUNNING")
        self.assertIn("3", self.framework.wait_for("fail", "TASK_FAILED")["message"])
        master = Client(self.cluster.master)
        eventually(
            "the failure is acknowledged", lambda: master.get("/state").json()["frameworks"][0]["completed_tasks"]
        )
        self.framework.stop(failover=True)

        successor = Framework(self, self.cluster.master, id={"value": self.framework.id})
        successor.driver.reconcileTasks([])
        implicit = successor.wait_for("sleep", "TASK_RUNNING")
        self.assertEqual((implicit["source"], implicit["reason"]), ("SOURCE_MASTER", "REASON_RECONCILIATION"))
        self.assertNotIn("uuid", implicit)
        answers = successor.reconcile(["sleep", "unknown"])
        states = {task_id: answer["state"] for task_id, answer in answers.items()}
        self.assertEqual(states, {"sleep": "TASK_RUNNING", "unknown": "TASK_LOST"})
        self.assertNotIn("fail", [update["task_id"]["value"] for update in successor.updates])
