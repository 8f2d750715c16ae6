"""Builds a small package through the cache, each time from a new checkout with old timestamps."""

import os
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

SCRIPT = Path(__file__).resolve().parent.parent / "with-build-cache.sh"
FILES = {
    "Cargo.toml": '[package]\nname = "probe"\nedition = "2024"\n[workspace]\n',
    "src/main.rs": 'mod word;\nfn main() { print!("{} {}", word::WORD, include_str!("../page/text")); }\n',
    "src/word.rs": 'pub const WORD: &str = "one";\n',
    "page/text": "red",
}


class BuildCache(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.assertEqual(self.build(FILES).stdout, "one red")

    def build(self, files):
        checkout = Path(tempfile.mkdtemp(dir=self.directory))
        for name, text in files.items():
            (checkout / name).parent.mkdir(exist_ok=True)
            (checkout / name).write_text(text)
            os.utime(checkout / name, (0, 0))
        (checkout / ".ci").mkdir()
        script = shutil.copy(SCRIPT, checkout / ".ci")
        environment = os.environ | {"ALLOT_TEST_BUILD_CACHE": str(self.directory / "cache")}
        command = ["bash", script, "cargo", "run", "--offline", "--color=never"]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def test_another_checkout_of_the_same_files_compiles_nothing(self):
        built = self.build(FILES | {"README.md": "new"})
        self.assertEqual(built.stdout, "one red")
        self.assertNotIn("Compiling", built.stderr)

    def test_a_change_of_the_same_size_and_time_is_noticed_and_so_is_its_reversal(self):
        changed = FILES | {"src/word.rs": FILES["src/word.rs"].replace("one", "two")}
        self.assertEqual(self.build(changed).stdout, "two red")
        self.assertEqual(self.build(changed | {"page/text": "tan"}).stdout, "two tan")
        self.assertEqual(self.build(FILES).stdout, "one red")

    def test_a_deleted_file_or_directory_is_noticed(self):
        for deleted in ["src/word.rs", "page/text"]:
            built = self.build({name: text for name, text in FILES.items() if name != deleted})
            self.assertNotEqual(built.returncode, 0)
            self.assertIn(Path(deleted).name, built.stderr)
            self.assertEqual(self.build(FILES).stdout, "one red")
