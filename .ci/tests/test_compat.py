"""Gives the check of `compat` modules small source trees."""

import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(CI))
import compat  # noqa: E402

MARK = '#[cfg_attr(\n    clippy,\n    deprecated = "only for released programs [0.3]"\n)]\n'


class Compat(unittest.TestCase):
    def problems(self, source, name="a/src/lib.rs"):
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, name)
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(source)
            return compat.check(Path(directory))

    def test_a_compat_module_must_be_deprecated_for_clippy(self):
        for source in [
            "mod compat;",
            "pub(crate) mod compat {}",
            f"{MARK}mod other;\npub mod compat;",
            "// #[cfg_attr(clippy, deprecated)]\nmod compat;",
            "#[cfg_attr(test, deprecated)] mod compat;",
        ]:
            for name in ["a/src/lib.rs", "benches/src/lib.rs"]:
                (problem,) = self.problems(source, name)
                self.assertIn("`mod compat` lacks", problem)
        self.assertEqual(self.problems(f"{MARK}/// Old.\n#[doc(hidden)]\npub mod compat;"), [])
        self.assertEqual(self.problems("mod compat;", "a/tests/it/main.rs"), [])

    def test_the_product_cannot_allow_deprecated_items(self):
        for source in [
            "#![allow(deprecated)]\npub use a::B;",
            "#[allow(deprecated)] use a::B;",
            "#[allow(deprecated)] pub(crate) use a::B;",
            "#[allow(deprecated)] mod a;",
            "#[allow(deprecated)] #[doc(hidden)] pub mod internal;",
            '#[expect(dead_code, deprecated, reason = "a (b)")] pub fn f() {}',
            "#[cfg_attr(clippy, allow(deprecated))] impl A {}",
            "fn f() { let _ = '\"'; #[allow(warnings)] g(); }",
            "#[cfg(test)] mod tests { fn f() { '{'; } } #[allow(deprecated)] fn g() {}",
        ]:
            with self.subTest(source):
                (problem,) = self.problems(f"/* 1\n2 */\n{source}")
                self.assertIn("a/src/lib.rs:3: this hides", problem)

    def test_a_manifest_cannot_allow_them_either(self):
        for table in ["lints.rust", "workspace.lints.rust"]:
            (problem,) = self.problems(f'[{table}]\ndeprecated = "allow"', "Cargo.toml")
            self.assertIn("allowing `deprecated`", problem)

    def test_reexports_compat_modules_and_tests_may(self):
        for source in [
            '#[cfg_attr(clippy, expect(deprecated, reason = "released"))]\n#[doc(hidden)]\npub use compat::A;',
            "#[allow(deprecated)] pub mod old { pub use crate::compat::*; }",
            f"{MARK}#[allow(deprecated)] mod compat;",
            f"{MARK}mod compat {{ #![allow(deprecated)] }}",
            "#[cfg(test)] mod tests { #[allow(deprecated)] fn f() {} }",
            'const A: &str = r#"a " #[allow(deprecated)] mod compat;"#;',
            "#[allow(clippy::deprecated_semver)] fn f() {}",
        ]:
            self.assertEqual(self.problems(source), [], source)
        for name in ["a/src/compat.rs", "a/src/compat/b.rs", "a/src/tests.rs", "a/tests/b.rs", "a/benches/b.rs"]:
            self.assertEqual(self.problems("#![allow(deprecated)]", name), [], name)

    def test_clippy_rejects_a_use_through_the_reexport_and_rustc_does_not(self):
        source = f"""{MARK}mod compat {{ pub struct Old; }}
            #[allow(deprecated)] pub use compat::Old;
            pub fn product() {{ let _ = crate::Old; }}"""
        self.assertEqual(self.problems(source), [])
        with tempfile.TemporaryDirectory() as directory:
            flags = ["-", "--crate-type=lib", "--emit=metadata", "-Dwarnings", "--out-dir", directory]
            rustc, clippy = (
                subprocess.run([compiler, *flags], input=source, capture_output=True, text=True)
                for compiler in ("rustc", "clippy-driver")
            )
        self.assertEqual(rustc.returncode, 0, rustc.stderr)
        self.assertIn("error: use of deprecated unit struct `compat::Old`", clippy.stderr)
