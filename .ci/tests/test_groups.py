"""Generates histories of landings, and compares the chosen groups with a ledger."""

import io
import json
import os
import random
import subprocess
import sys
import tempfile
import unittest
from contextlib import chdir, redirect_stdout
from pathlib import Path
from unittest.mock import patch

CI = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(CI))
import groups  # noqa: E402

MINUTE = 60


class Choice(unittest.TestCase):
    def check_history(self, seed):
        rng = random.Random(seed)
        minutes = {f"g{n}": rng.choice([1, 2, 3, 5, 8, 60]) for n in range(rng.randint(2, 18))}
        rooms = rng.choice([[-30], [0, 4], [12], [-30, 5, 12, 200]])
        # Some groups change at every landing, and some never.
        chances = {name: rng.choice([0, 0, 0.2, 1]) for name in minutes}
        waits = {name: groups.Wait(0, "") for name in minutes}
        last_run, changed = dict.fromkeys(minutes, 0), set()
        for run in range(1, 100):
            touched = {name for name in minutes if rng.random() < chances[name]}
            waits = {name: groups.Wait(it.n_runs + 1, it.change or "x" * (name in touched)) for name, it in waits.items()}
            changed |= touched
            room = rng.choice(rooms)
            chosen = groups.choose(waits, minutes, room, [])

            overdue = {name for name in minutes if run - last_run[name] >= len(minutes)}
            rank = {name: (name not in overdue, name not in overdue | changed, last_run[name]) for name in minutes}
            if sum(minutes[name] for name in chosen) > max(room, 0):
                (only,) = chosen
                self.assertIn(only, overdue | changed)
            if overdue | changed:
                self.assertEqual(rank[chosen[0]], min(rank.values()))
            for name in minutes.keys() - chosen:
                ahead = sum(minutes[it] for it in chosen if rank[it] <= rank[name])
                self.assertGreater(ahead + minutes[name], room, f"{name} fits before a later group")

            last_run |= dict.fromkeys(chosen, run)
            changed -= set(chosen)
            self.assertLess(run - min(last_run.values()), 2 * len(minutes) - 1, "a group starves")
            waits = {name: groups.Wait(**it) for name, it in groups.record_after(waits, chosen).items()}

    def test_the_budget_and_the_order_hold_and_no_group_starves(self):
        for seed in range(200):
            with self.subTest(seed=seed):
                self.check_history(seed)


class Landings(unittest.TestCase):
    """Six groups of 4 minutes and a fixed part of 30, so that a warm run has room for two."""

    NAMES = [f"g{n}" for n in range(6)]

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.table, self.target = self.directory / "groups.toml", self.directory / "target"
        rows = {name: f'[{name}]\nestimated_minutes = 4\ninputs = ["{name}/"]\n' for name in self.NAMES}
        rows["g0"] += 'tests = ["crate::it a::"]\nthreads = 2\n'
        rows["g1"] += "in_background = true\n"
        self.table.write_text("estimated_fixed_minutes = 30\n" + "".join(rows.values()))
        self.target.mkdir()
        (self.directory / "repository").mkdir()
        self.enterContext(chdir(self.directory / "repository"))
        self.enterContext(patch.dict(os.environ, {"PATH": os.environ["PATH"]}, clear=True))
        self.enterContext(redirect_stdout(io.StringIO()))
        self.now = 1_800_000_000
        self.git("init")
        self.commit("README.md")
        self.now += 600 * MINUTE

    def git(self, *arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        os.environ["GIT_COMMITTER_DATE"] = f"@{self.now} +0000"
        subprocess.run(["git", *identity, *arguments], check=True, capture_output=True)

    def commit(self, *names):
        self.now += 1
        for name in names:
            Path(name).parent.mkdir(exist_ok=True)
            Path(name).write_text(str(self.now))
        self.git("add", "--all")
        self.git("commit", "--message", "change")

    def run_ci(self, spent=0, passes=True, tier="ci"):
        """Does with the files what test.sh does, and returns the groups that ran."""
        self.work = Path(tempfile.mkdtemp(dir=self.directory))
        groups.plan(self.table, {"crate::it": ["a::b"]}, tier, self.target, self.work, spent * MINUTE)
        if passes:
            (self.target / "unfinished-groups").unlink(missing_ok=True)
            if (self.work / "record").exists():
                (self.work / "record").rename(self.target / "last-passed")
        return set(self.NAMES) - {line.partition(":")[0] for line in (self.work / "deferred").read_text().splitlines()}

    def check_landings(self, seed, minutes_apart, chance_of_new_machine, n_runs_max):
        rng = random.Random(seed)
        last_run = dict.fromkeys(self.NAMES, -1)
        for landing in range(24):
            # Two groups change all the time, and would take all the room.
            self.commit("g0/file", "g1/file")
            self.now += rng.randint(*minutes_apart) * MINUTE
            is_new = rng.random() < chance_of_new_machine
            if is_new:
                (self.target / "last-passed").unlink(missing_ok=True)
            ran = self.run_ci(spent=45 if is_new else 1)
            self.assertEqual(len(ran), 1 if is_new else 2)
            last_run |= dict.fromkeys(ran, landing)
            self.assertLess(landing - min(last_run.values()), n_runs_max, last_run)

    def test_quick_landings_on_one_machine(self):
        self.check_landings(1, (1, 200), 0, 11)

    def test_every_landing_on_a_new_machine_with_a_cold_build(self):
        self.check_landings(2, (181, 2000), 1, 6)

    def test_machines_that_are_sometimes_replaced(self):
        self.check_landings(3, (181, 400), 0.4, 11)

    def test_a_changed_group_that_does_not_fit_is_named_and_comes_first_next_time(self):
        self.assertEqual(self.run_ci(tier="full"), set(self.NAMES))
        self.commit("g3/file", "g4/file", "g5/file")
        self.assertEqual(self.run_ci(), {"g3", "g4"})
        self.assertIn("g5: 4.0 min, g5/file changed, waited 1 run(s)\n", (self.work / "deferred").read_text())
        self.assertEqual((self.work / "deferred-tests").read_text(), "none() | (binary_id(=crate::it) & test(/^a::/))")
        self.commit("g3/file", "g4/file")
        self.assertEqual(self.run_ci(spent=5), {"g5"})

    def test_the_groups_of_a_failed_run_cannot_be_deferred(self):
        self.run_ci(tier="full")
        self.commit("g4/file", "g5/file")
        self.assertEqual(self.run_ci(passes=False), {"g4", "g5"})
        self.commit("g0/file")
        self.assertEqual(self.run_ci(spent=20), {"g4", "g5"})
        self.assertEqual(self.run_ci(spent=20), {"g0"})

    def test_deleted_moved_and_new_files_are_changes_and_prevent_a_record(self):
        self.commit("g2/file", "g3/file")
        self.run_ci(tier="full")
        Path("g2/file").unlink()
        self.git("mv", "g3", "docs")
        Path("g5").mkdir()
        Path("g5/ü file").touch()
        os.environ["ALLOT_TEST_MINUTES"] = "42"
        for _ in range(2):
            self.assertEqual(self.run_ci(), {"g2", "g3", "g5"})

    def test_everything_runs_without_a_history(self):
        Path(".git").rename("elsewhere")
        self.assertEqual(self.run_ci(), set(self.NAMES))

    def test_a_service_may_give_the_landing_and_the_base(self):
        self.commit("g2/file")
        self.commit("g4/file")
        (self.target / "last-passed").write_text("0123abcd 7\n")
        os.environ.update(ALLOT_TEST_LANDING="7", ALLOT_TEST_BASE="HEAD~")
        self.assertEqual(self.run_ci(), {"g1", "g4"})
        for variable in ["ALLOT_TEST_LANDING", "ALLOT_TEST_BASE", "ALLOT_TEST_MINUTES"]:
            with patch.dict(os.environ, {variable: "-1x"}), self.assertRaisesRegex(groups.GroupError, variable):
                self.run_ci()

    def test_measured_times_replace_the_estimates(self):
        self.run_ci(tier="full")
        (self.work / "deferred").write_text("g3: 4.0 min\ng4: 4.0 min\ng5: 4.0 min\n")
        (self.work / "times").write_text("60.0\t1.0\tcrate\ta::b\n30.0\t1.0\tcrate\ta::c\n99.0\t1.0\tcrate\tb::a\n")
        (self.work / "step-times").write_text("900\t200\t40\tg1\n180\t1\t1\tg2\n")
        for minutes in (32, 90, 32):
            groups.measure(self.table, self.target, self.work, minutes * MINUTE, 3)
        samples = json.loads((self.target / "group-minutes").read_text())
        self.assertEqual([samples[name] for name in self.NAMES[:4]], [[1] * 3, [2] * 3, [3] * 3, [4]])
        self.assertEqual(samples[groups.FIXED], [26, 84, 26])
        self.assertEqual(self.run_ci(), {"g0", "g1", "g2", "g3", "g4"})


class Table(unittest.TestCase):
    def test_every_input_exists_and_every_step_is_run(self):
        script = (CI.parent / "test.sh").read_text()
        for group in groups.read_table(CI / "groups.toml")[0]:
            self.assertNotEqual(bool(group.tests), f"group_step '{group.name}'" in script, group.name)
            self.assertEqual(group.in_background, f"    group_step '{group.name}'" in script, group.name)
            for prefix in group.inputs:
                self.assertTrue(any(CI.parent.glob(f"{prefix}*")), prefix)

    def test_a_renamed_test_is_reported(self):
        group = groups.Group("g", 0, [], [("crate::it", "old::")])
        self.assertEqual(groups.count_tests(group, {"crate::it": ["old::a", "old::b", "c"]}), 2)
        with self.assertRaisesRegex(groups.GroupError, "old::"):
            groups.count_tests(group, {"crate::it": ["new::a"]})
