"""The check of the stated Rust version."""

import sys
import unittest
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from manifests import version_problems  # noqa: E402


def problems(stated, needed, page):
    packages = [
        {"name": "ours", "version": "1", "source": None, "rust_version": stated},
        {"name": "theirs", "version": "2", "source": "registry", "rust_version": needed},
    ]
    return version_problems(packages, {"install.md": page})


class RustVersion(unittest.TestCase):
    def test_versions_are_compared_as_numbers(self):
        for needed in [None, "1.9", "1.100", "1.100.0"]:
            self.assertEqual(problems("1.100", needed, "Rust 1.100"), [])
        for needed in ["1.95", "1.90.1", "1.100"]:
            self.assertIn(f"theirs 2 needs {needed}", problems("1.90", needed, "Rust 1.90")[0])

    def test_the_manual_states_the_same_version(self):
        for page in ["Rust 1.90", "Rust", "Rust 1.95, or Rust 1.90"]:
            self.assertIn("install.md", problems("1.95", None, page)[0])
