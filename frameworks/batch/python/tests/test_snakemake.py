"""Snakemake's HTCondor executor plugin, unmodified, runs a workflow through the layer."""

import shutil
from pathlib import Path

from allotment_batch import Queue, quote
from support import TESTS, Case


class Snakemake(Case):
    def test_rules_run_in_order_and_a_failure_stops_only_its_dependents(self):
        shutil.copy(TESTS / "Snakefile", ".")
        # With getenv, the Snakemake inside each job also loads the layer instead of HTCondor's library.
        options = "--executor htcondor --jobs 4 --keep-going --seconds-between-status-checks 1 --scheduler greedy"
        resources = ["--default-resources", "getenv=True", "request_memory=512"]
        done = self.command(
            "allot-htcondor", "snakemake", "total.txt", "after.txt", *options.split(), *resources, code=1
        )

        self.assertTrue(Path("total.txt").exists(), done.stderr)
        self.assertEqual(Path("total.txt").read_text(), "9+16\n")
        self.assertIn("Error in rule broken", done.stderr)
        self.assertFalse(Path("after.txt").exists())
        ads = Queue().history(f"Iwd == {quote(str(Path.cwd()))}")
        ran = sorted((ad["JobBatchName"].split("-")[0], ad["ExitCode"], ad["Err"]) for ad in ads)
        self.assertEqual([job[:2] for job in ran], [("broken", 1), ("square", 0), ("square", 0), ("total", 0)])
        self.assertIn("the rule fails", Path(ran[0][2]).read_text())
