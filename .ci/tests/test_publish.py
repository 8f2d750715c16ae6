"""The tables of benches/publish.py."""

import importlib.util
import re
import tomllib
import unittest
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
spec = importlib.util.spec_from_file_location("publish", ROOT / "benches/publish.py")
publish = importlib.util.module_from_spec(spec)
spec.loader.exec_module(publish)
TABLE = {"header": "measure | small | large", "rows": [[r"^rate (\S+)", "rate | {0} | {1}"]]}


class Publish(unittest.TestCase):
    def test_each_figure_has_its_command_commit_and_cpu(self):
        runs = [publish.Run("a", "c1", "one", "rate    0.12345\n"), publish.Run("b", "c2", "two", "rate 12345\n")]
        page = "x\n<!-- table t -->\nold\n<!-- end -->\n<!-- table u -->\nkept\n<!-- end -->"
        table = "| measure | small | large |\n|---|---|---|\n| rate | 0.12345 | 12,345 |\n"
        expected = page.replace("old", f"{table}\nCommit `c1` on one: `a`\nCommit `c2` on two: `b`")
        self.assertEqual(publish.with_table(page, "t", publish.render(TABLE, runs)), expected)

    def test_a_missing_or_ambiguous_figure_is_an_error(self):
        for n_lines in (0, 1, 3):
            with self.assertRaises(publish.PublishError):
                publish.render(TABLE, [publish.Run("a", "c", "one", "rate 1\n" * n_lines)])

    def test_only_a_packaged_build_with_a_commit_is_measured(self):
        self.assertEqual(publish.commit_of("allot 1.0.0 (commit 0123456789ab, packaged build)"), "01234567")
        for build in ("commit 0123456789ab, debug build", "commit 0123456789ab, release build", "packaged build"):
            with self.assertRaises(publish.PublishError):
                publish.commit_of(f"allot 1.0.0 ({build})")

    def test_the_pages_have_every_published_row(self):
        for name, table in tomllib.loads((ROOT / "benches/published.toml").read_text()).items():
            page = (ROOT / table.get("page", "docs/benchmarks.md")).read_text()
            block = page.split(f"<!-- table {name} -->")[1].split("<!-- end -->")[0]
            for _, template in table["rows"]:
                self.assertRegex(block, ".+".join(map(re.escape, re.split(r"{\d+}", template))))
