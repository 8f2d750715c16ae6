"""Records two small crates as a release, changes them, and checks them with real rustdoc output."""

import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

CI = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(CI / "api"))
import prune  # noqa: E402
import surface  # noqa: E402
from workspace import Workspace  # noqa: E402

SPEC = "#[derive(Clone)] pub struct Spec { pub cpus: u32 }"
TOKEN = "pub struct Token; impl Token { pub fn id(&self) -> u8 { 0 } }"
# The master is an API crate with exceptions. The agent is none, and depends on it.
RELEASE = {
    "master": f"""
        pub mod wire {{ {SPEC} }}
        pub use wire::Spec;
        #[non_exhaustive] pub struct Options {{ pub a: u8 }}
        pub mod core {{ pub struct State; }}
    """,
    "agent": f"""
        pub use allotment_master::wire;
        use allotment_master::Spec;
        mod private {{ {TOKEN} }}
        pub fn token() -> private::Token {{ private::Token }}
        pub fn launch(spec: Spec) -> Option<u8> {{ None }}
        pub async fn wait() {{ }}
        pub fn each<'a, T: Clone + Send>(it: &'a T, f: impl Fn(&T) -> u8) -> &'a T {{ it }}
        pub const LIMIT: u32 = 1;
        pub type Pair<T> = (T, u8);
        pub fn pair() -> Pair<i8> {{ (0, 0) }}
        #[derive(Debug)] pub struct Config {{ pub port: u16, secret: u8 }}
        impl Config {{ pub fn new() -> Self {{ todo!() }} }}
        impl From<u8> for Config {{ fn from(_: u8) -> Self {{ todo!() }} }}
        trait Sealed {{}}
        pub fn sealed<T: Sealed>() {{}}
        pub struct Closed {{ pub a: u8 }}
        #[non_exhaustive] pub enum Event {{ Idle, Exit(i32), #[non_exhaustive] Lost {{ at: u64 }} }}
        pub trait Isolator {{ type Error; fn start(&self); }}
    """,
}
RELEASED_SPEC = f"pub mod wire {{ {SPEC} }}"


def internal(items):
    return f"#[doc(hidden)] pub mod internal {{ {items} }}"


def describe(directory, sources):
    """Runs rustdoc as .ci/semver.sh does."""
    described = directory / "described"
    for name, source in sources.items():
        flags = ["-", "--edition=2024", "--crate-type=lib", f"--crate-name=allotment_{name}"]
        if name == "master":
            command = ["rustc", *flags, "--emit=metadata", "--cap-lints=allow", "--out-dir", directory]
            subprocess.run(command, input=source, text=True, check=True)
        else:
            flags.append(f"--extern=allotment_master={directory}/liballotment_master.rmeta")
        command = ["bash", CI / "semver.sh", *flags, "-o", "replaced"]
        subprocess.run(command, input=source, text=True, check=True, env={**os.environ, "SEMVER_JSON": described})
    subprocess.run([sys.executable, CI / "api/prune.py", *described.iterdir()], check=True)
    return described


def run(described, *arguments):
    command = [sys.executable, CI / "api/surface.py", described, *arguments, "--api", "master"]
    return subprocess.run(command, capture_output=True, text=True)


class Surface(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory()))
        cls.released = describe(directory, RELEASE)
        cls.list = directory / "release.txt"
        cls.list.write_text(run(cls.released, "--record").stdout)

    def changed(self, **changes):
        """Each change of a crate is text to append, or a pair of old and new text."""
        sources = dict(RELEASE)
        for name, edits in changes.items():
            for edit in edits:
                if isinstance(edit, str):
                    sources[name] = sources.get(name, "") + edit
                else:
                    self.assertEqual(sources[name].count(edit[0]), 1, edit)
                    sources[name] = sources[name].replace(*edit)
        return describe(Path(self.enterContext(tempfile.TemporaryDirectory())), sources)

    def assert_findings(self, expected, **changes):
        ended = run(self.changed(**changes), "--check", self.list)
        lines = [line for line in ended.stderr.replace("allotment_", "").splitlines() if not line.startswith("->")]
        self.maxDiff = None
        self.assertEqual(sorted(lines), sorted(expected))
        self.assertEqual(ended.returncode, 1 if expected else 0)

    def test_a_move_to_compat_beside_an_internal_twin_passes(self):
        self.assert_findings(
            [],
            master=[
                (RELEASED_SPEC, "pub mod wire { pub use crate::compat::Spec; }"),
                f"mod compat {{ #[doc(hidden)] {SPEC} }}",
                internal("pub struct Spec { pub cpus: u32, pub gpus: u32 }"),
                "impl From<internal::Spec> for Spec { fn from(_: internal::Spec) -> Self { todo!() } }",
            ],
            agent=[
                ("pub fn launch(spec: Spec) -> Option<u8> { None }", "pub use compat::*;"),
                "mod compat { pub fn launch(job: crate::wire::Spec) -> Option<u8> { None } }",
                internal("pub fn launch(spec: allotment_master::internal::Spec) {}"),
            ],
        )

    def test_other_spellings_of_the_same_shapes_pass(self):
        self.assert_findings(
            [],
            agent=[
                ("<'a, T: Clone + Send>(it: &'a T, f: impl Fn(&T) -> u8) -> &'a T",
                 "<'b, U: Send>(it: &'b U, f: impl Fn(&U) -> u8) -> &'b U where U: Clone"),
                ("-> Pair<i8>", "-> (i8, u8)"),
                ("new() -> Self", "new() -> Config"),
                ("#[derive(Debug)] pub struct Config { pub port: u16, secret: u8 }", "pub use s::Renamed as Config;"),
                "mod s { #[derive(Debug, Clone)] pub struct Renamed { pub port: u16, other: u8 } }",
            ],
        )

    def test_a_type_without_a_path_may_move(self):
        self.assert_findings([], agent=[(f"mod private {{ {TOKEN} }}", f"mod b {{ {TOKEN} }} use b as private;")])

    def test_a_type_without_a_path_keeps_its_members(self):
        self.assert_findings(
            ["missing: ~Token id", "new: agent::private::Token number"], agent=[("fn id(", "fn number(")]
        )

    def test_a_type_may_move_to_another_crate(self):
        self.assert_findings(
            [],
            master=[internal("pub struct Closed { pub a: u8 }")],
            agent=[("pub struct Closed { pub a: u8 }", "pub use allotment_master::internal::Closed;")],
        )

    def test_a_parameter_that_became_the_twin_is_shown(self):
        self.assert_findings(
            ["changed: agent::launch is now: fn(master::internal::Spec) -> std::option::Option<u8>"],
            master=[internal(SPEC)],
            agent=[("use allotment_master::Spec;", "use allotment_master::internal::Spec;")],
        )

    def test_two_paths_of_one_type_cannot_part(self):
        self.assert_findings(
            ["changed: master::wire::Spec is no longer the same as master::Spec"],
            master=[("pub use wire::Spec;", SPEC)],
        )

    def test_a_reexported_module_keeps_its_items(self):
        self.assert_findings(["missing: agent::wire::Spec"], agent=[("pub use allotment_master::wire;", "pub mod wire {}")])

    def test_changed_shapes_are_rejected(self):
        self.assert_findings(
            [
                "changed: agent::wait is now: fn()",
                "changed: agent::launch is now: fn(master::Spec) -> std::option::Option<u16>",
                "changed: agent::each is now: fn<'l0, T1>(&'l0 T1, impl std::ops::Fn(&T1) -> u8) -> &'l0 T1"
                " where T1: std::clone::Clone, T1: std::marker::Sync",
                "changed: agent::LIMIT is now: const: u64",
                "changed: agent::Pair is now: type<T0> = (T0, u16)",
                "changed: agent::pair is now: fn() -> (i8, u16)",
                "changed: agent::Config .port is now: u32",
                "changed: agent::Config new is now: fn(u8) -> agent::Config in impl agent::Config",
                "changed: agent::Config +From is now: impl std::convert::From<i8> for agent::Config",
                "changed: agent::Closed is now: struct agent::Closed {..}",
                "changed: agent::Event Exit{} is now: variant Exit (0) of i64",
                "changed: agent::Event Lost.at is now: u8",
                "changed: agent::Isolator start is now: fn(self: &mut Self)",
                "missing: agent::Config impl Debug",
                "missing: agent::Config impl Send",
                "missing: agent::Config impl Sync",
            ],
            agent=[
                ("async fn", "fn"),
                ("Option<u8>", "Option<u16>"),
                ("Clone + Send", "Clone + Sync"),
                ("LIMIT: u32", "LIMIT: u64"),
                ("(T, u8)", "(T, u16)"),
                ("port: u16, secret: u8", "port: u32, secret: *const u8"),
                ("new()", "new(_: u8)"),
                ("From<u8> for Config { fn from(_: u8)", "From<i8> for Config { fn from(_: i8)"),
                ("#[derive(Debug)]", ""),
                ("pub struct Closed", "#[non_exhaustive] pub struct Closed"),
                ("Exit(i32)", "Exit(i64)"),
                ("at: u64", "at: u8"),
                ("start(&self)", "start(&mut self)"),
            ],
        )

    def test_an_exhaustive_type_of_an_api_crate_cannot_grow(self):
        self.assert_findings(
            ["changed: master::Spec is now: struct master::Spec {cpus, gpus}"],
            master=[("pub cpus: u32", "pub cpus: u32, pub gpus: u32")],
        )

    def test_missing_names_are_rejected(self):
        self.assert_findings(
            ["missing: agent::LIMIT", "missing: agent::Config new", "missing: agent::Config .port", "missing: agent::Event Idle"],
            agent=[("pub const", "const"), ("pub fn new", "fn new"), ("pub port", "port"), ("Idle,", "")],
        )

    def test_a_list_with_only_names_is_checked_too(self):
        names = self.list.with_name("names.txt")
        names.write_text("allotment_agent::Config .port new old\nallotment_agent::Event Exit{} Idle\n")
        ended = run(self.released, "--check", self.list, names)
        self.assertEqual(ended.stderr.splitlines()[:-1], ["missing: allotment_agent::Config old"])

    def test_new_names_outside_the_api_are_rejected(self):
        names = ["hidden", "Link", "m", "m::internal", "Config more", "Config .more", "Config MORE"]
        names += ["Event Busy", "Event Lost.why", "Isolator stop"]
        self.assert_findings(
            [f"new: agent::{name}" for name in names]
            + ["new: master::core::plan", "new: master::core::State step", "new: extra::f"],
            master=[("pub struct State;", "pub struct State; pub fn plan() {} impl State { pub fn step() {} }")],
            agent=[
                "#[doc(hidden)] pub fn hidden() {} pub use Config as Link; pub mod m { pub mod internal {} }",
                internal("impl crate::Config { #[doc(hidden)] pub fn more() {} pub const MORE: u8 = 0; }"),
                ("secret: u8", "secret: u8, pub more: u8"),
                ("Idle,", "Idle, Busy,"),
                ("at: u64", "at: u64, why: u8"),
                ("fn start(&self);", "fn start(&self); fn stop(&self) {}"),
            ],
            extra=["pub fn f() {}"],
        )

    def test_api_crates_and_internal_modules_may_grow(self):
        self.assert_findings(
            [],
            master=["pub struct New; impl Spec { pub fn more() {} }", ("pub a: u8", "pub a: u8, pub b: u8")],
            agent=[internal("pub struct New { pub a: u8 } impl New { pub fn f() {} }")],
            extra=[internal("pub fn f() {}")],
        )

    def test_internal_must_be_hidden(self):
        self.assert_findings(["not hidden: agent::internal"], agent=["pub mod internal {}"])

    def test_an_offered_item_cannot_mention_an_internal_type(self):
        self.assert_findings(
            [f"not offered: master::{name} mentions master::internal::Twin" for name in ("f", "Options", "Spec", "p::Via")],
            master=[
                internal("pub struct Twin;"),
                "pub fn f() -> Vec<internal::Twin> { todo!() }",
                ("pub a: u8", "pub a: u8, pub b: internal::Twin"),
                "impl Iterator for Spec { type Item = internal::Twin; fn next(&mut self) -> Option<Self::Item> { None } }",
                "mod p { pub struct Via(pub crate::internal::Twin); } pub fn g(_: p::Via) {}",
            ],
        )

    def test_a_generated_server_may_name_internal_types_inside_a_function(self):
        methods = "type Output = Twin; fn add(self, _: crate::Spec) -> Twin { Twin }"
        local = f"struct Local; impl std::ops::Add<crate::Spec> for Local {{ {methods} }}"
        self.assert_findings([], master=[internal(f"pub struct Twin; pub fn serve() {{ {local} }}")])

    def test_nothing_internal_is_recorded_or_given_to_semver_checks(self):
        twin = "pub struct Twin; impl From<Twin> for crate::Spec { fn from(_: Twin) -> Self { todo!() } }"
        described = self.changed(master=[internal(twin)])
        self.assertEqual(run(described, "--record").stdout, self.list.read_text())
        self.assertIn("allotment_master::wire::Spec", surface.read(self.list))
        workspace = Workspace(described)
        prune.hide_internals(workspace.crates["allotment_master"])
        self.assertEqual(set(workspace.exports(workspace.roots["allotment_master"])), {"wire", "Spec", "Options"})
