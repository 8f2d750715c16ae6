"""What the test modules share. `run.sh` provides the queue and the installed package."""

import os
import subprocess
import tempfile
import unittest
from pathlib import Path

TESTS = Path(__file__).resolve().parent
PATIENCE = 600
SHELL = {"executable": "/bin/sh", "transfer_executable": False, "should_transfer_files": "NO"}


class Case(unittest.TestCase):
    """Runs each test in a new directory."""

    maxDiff = None

    def setUp(self):
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(tempfile.mkdtemp(dir="."))

    def command(self, *words, code=0):
        done = subprocess.run(words, capture_output=True, text=True, timeout=PATIENCE)
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done
