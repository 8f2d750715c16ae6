"""Lands generated histories in real repositories, and compares the chosen groups with a ledger."""

import os
import random
import subprocess
import sys
import tempfile
import unittest
from contextlib import chdir
from pathlib import Path
from unittest.mock import patch

CI = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(CI))
import groups  # noqa: E402

GROUPS = [groups.Group(f"g{n}", n % groups.N_TURNS, [f"g{n}/"], []) for n in range(8)]
MINUTE = 60


class Rotation(unittest.TestCase):
    def setUp(self):
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.record = directory / "last-passed"
        (directory / "repository").mkdir()
        self.enterContext(chdir(directory / "repository"))
        self.enterContext(patch.dict(os.environ, {"PATH": os.environ["PATH"]}, clear=True))
        self.now = 1_800_000_000
        self.git("init")
        self.commit("README.md")
        self.now += 600 * MINUTE

    def git(self, *arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.invalid"]
        os.environ["GIT_COMMITTER_DATE"] = f"@{self.now} +0000"
        subprocess.run(["git", *identity, *arguments], check=True, capture_output=True)

    def commit(self, name):
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(str(self.now))
        self.git("add", "--all")
        self.git("commit", "--message", name)

    def run_ci(self, passes=True):
        landing = groups.find_landing(self.record)
        if passes:
            self.record.write_text(f"{landing.head} {landing.turn}\n")
        return {group.name for group in GROUPS if groups.reason_to_run(group, landing)}

    def check_landings(self, seed, minutes_apart, chance_of_new_machine):
        rng = random.Random(seed)
        last_run = {group.name: -1 for group in GROUPS}
        n_runs = 0
        for landing in range(24):
            start = self.now
            touched = [rng.choice([*last_run, *["docs"] * 30]) for _ in range(rng.randint(1, 4))]
            apart = rng.randint(*minutes_apart) * MINUTE
            offsets = sorted(rng.sample(range(1, min(apart, groups.LANDING_SECONDS)), len(touched)))
            for directory, offset in zip(touched, [0, *offsets[1:]], strict=True):
                self.now = start + offset
                self.commit(f"{directory}/file")
            self.now = start + apart
            if rng.random() < chance_of_new_machine:
                self.record.unlink(missing_ok=True)
            ran = self.run_ci()
            self.assertLessEqual(set(touched) - {"docs"}, ran)
            last_run |= dict.fromkeys(ran, landing)
            self.assertLess(landing - min(last_run.values()), 4, last_run)
            n_runs += len(ran)
        self.assertLess(n_runs, 24 * len(GROUPS) / 2)

    def test_quick_landings_on_one_machine(self):
        self.check_landings(1, (1, 200), 0)

    def test_every_landing_on_a_new_machine(self):
        self.check_landings(2, (181, 2000), 1)

    def test_machines_that_are_sometimes_replaced(self):
        self.check_landings(3, (181, 400), 0.4)

    def test_a_failure_does_not_use_up_its_turn_or_its_changes(self):
        self.commit("g0/file")
        self.run_ci()
        self.now += MINUTE
        self.commit("g5/file")
        failed = self.run_ci(passes=False)
        self.commit("docs/file")
        self.assertEqual(self.run_ci(), failed)
        self.assertIn("g5", failed)

    def test_deleted_moved_and_new_files_are_changes(self):
        self.commit("g0/file")
        self.commit("g3/file")
        self.run_ci()
        Path("g0/file").unlink()
        self.git("mv", "g3", "docs")
        Path("g6").mkdir()
        Path("g6/ü file").touch()
        self.assertEqual(self.run_ci(), {"g0", "g3", "g6"} | {"g1", "g5"})

    def test_everything_runs_without_a_history(self):
        self.assertEqual(len(self.run_ci(passes=False)), len(GROUPS))
        Path(".git").rename("elsewhere")
        self.assertEqual(len(self.run_ci()), len(GROUPS))

    def test_a_service_may_give_the_turn_and_the_base(self):
        self.commit("g0/file")
        os.environ.update(ALLOT_TEST_TURN="7", ALLOT_TEST_BASE="HEAD")
        self.assertEqual(self.run_ci(), {"g3", "g7"})
        for variable in ["ALLOT_TEST_TURN", "ALLOT_TEST_BASE"]:
            with patch.dict(os.environ, {variable: "-1x"}), self.assertRaisesRegex(groups.GroupError, variable):
                self.run_ci()


class Table(unittest.TestCase):
    def test_every_input_exists_and_every_step_is_run(self):
        script = (CI.parent / "test.sh").read_text()
        for group in groups.read_groups(CI / "groups.toml"):
            self.assertNotEqual(bool(group.tests), f"group_step '{group.name}'" in script, group.name)
            for prefix in group.inputs:
                self.assertTrue(any(CI.parent.glob(f"{prefix}*")), prefix)

    def test_a_renamed_test_is_reported(self):
        group = groups.Group("g", 0, [], [("crate::it", "old::")])
        self.assertEqual(groups.count_tests(group, {"crate::it": ["old::a", "old::b", "c"]}), 2)
        with self.assertRaisesRegex(groups.GroupError, "old::"):
            groups.count_tests(group, {"crate::it": ["new::a"]})
