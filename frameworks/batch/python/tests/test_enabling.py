"""The layer replaces an installed HTCondor only on request."""

import importlib.resources

from allotment_batch.compat import MODULES
from support import Case

NAMES = ["htcondor", "htcondor2", "classad", "classad2"]
ORIGINS = f"import importlib.util; print(*(importlib.util.find_spec(name).origin for name in {NAMES}), sep='\\n')"
OURS = [str(MODULES / f"{name}.py") for name in NAMES]


class Enabling(Case):
    def test_installing_and_importing_the_package_shadows_nothing(self):
        origins = self.command("python", "-c", f"import allotment_batch.compat; {ORIGINS}").stdout.splitlines()
        self.assertEqual(
            [origin.split("site-packages/")[-1] for origin in origins], [f"{n}/__init__.py" for n in NAMES]
        )
        self.assertTrue((importlib.resources.files("allotment_batch") / "py.typed").is_file())

    def test_enable_applies_to_this_process(self):
        script = f"from allotment_batch.compat import enable; enable(); import htcondor; enable(); {ORIGINS}"
        self.assertEqual(self.command("python", "-c", script).stdout.splitlines(), OURS)

    def test_enable_fails_after_another_htcondor_was_imported(self):
        open("htcondor.py", "w").close()
        done = self.command("python", "-c", "import htcondor, allotment_batch.compat as c; c.enable()", code=1)
        self.assertIn("htcondor is already imported from", done.stderr)

    def test_the_launcher_applies_to_child_processes(self):
        done = self.command("allot-htcondor", "sh", "-c", 'python -c "$0"; exit 7', ORIGINS, code=7)
        self.assertEqual(done.stdout.splitlines(), OURS)
        self.assertEqual(self.command("allot-htcondor", "--path").stdout, f"{MODULES}\n")
        self.assertIn("cannot run absent", self.command("allot-htcondor", "absent", code=1).stderr)

    def test_the_installed_dags_package_works_with_the_layer(self):
        script = """import htcondor, pathlib
from htcondor import dags
dag = dags.DAG()
dag.layer(name="a", submit_description=htcondor.Submit(executable="/bin/true"))
print(htcondor.__file__, dags.write_dag(dag, pathlib.Path("d")).read_text(), open("d/a.sub").read())"""
        printed = self.command("allot-htcondor", "python", "-c", script).stdout
        for part in (OURS[0], "JOB a:0 a.sub", "executable = /bin/true"):
            self.assertIn(part, printed)
