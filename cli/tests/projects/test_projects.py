"""The generator, and the cases that it cannot make. The cluster sees none of the user's files."""

import itertools
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import textwrap
import unittest
from pathlib import Path

import generate
from doors import AS_USER

ALLOT = os.environ["ALLOT_PROGRAM"]
HELPERS = """
soon() { for _ in $(seq 600); do eval "$1" > /dev/null 2>&1 && return; sleep 0.1; done; echo "never: $1" >&2; exit 1; }
submit() { allot job run --cpus 0.1 "$@" | sed 's/.* //; s/[.]$//'; }
"""
TRAIN = """
import os, signal, sys, time
epoch = int(open("epoch").read()) if os.path.exists("epoch") else 0
print("starts at", epoch, file=open("log", "a"))
def save(*_):
    print(epoch + 8, file=open("epoch", "w"))
    sys.exit(143)
signal.signal(signal.SIGTERM, save)
print("ready", flush=True)
if epoch == 0:
    time.sleep(600)
os.remove("epoch")
"""
INSERT = """
import os, sqlite3, sys, time
mode, value, ending = sys.argv[1:]
db = sqlite3.connect("r.db")
db.executescript(f"pragma journal_mode={mode}; pragma cache_size=1; create table if not exists t(x); insert into t values('{value}')")
if ending == "crash":
    db.executemany("insert into t values(?)", [["x" * 999]] * 99)
    os._exit(0)
print("ready", flush=True)
while ending != "close" and not os.path.exists(ending):
    time.sleep(0.05)
db.executescript(f"insert into t values('{value.upper()}')")
db.close()
"""
ROWS = """python3 -c 'import sqlite3, sys; print(*(x for x, in sqlite3.connect(sys.argv[1]).execute("select x from t")))' """


class Generated(unittest.TestCase):
    def test_one_seed(self):
        self.assertFalse(generate.main(ALLOT, os.environ.get("SEED", "1"), 1))


class Cluster(unittest.TestCase):
    setup = ":"

    @classmethod
    def setUpClass(cls):
        cls.work = Path(tempfile.mkdtemp())
        cls.addClassCleanup(shutil.rmtree, cls.work)
        for name in ("homes", "bin"):
            (cls.work / name).mkdir()
        (cls.work / "bin/allot").symlink_to(ALLOT)
        setup = cls.setup.format(data=cls.work / "cluster")
        cls.cluster, cls.master = generate.start_cluster(ALLOT, cls.work / "homes", cls.work / "cluster", setup)
        cls.addClassCleanup(cls.cluster.communicate)
        cls.addClassCleanup(cls.cluster.terminate)

    def setUp(self):
        self.home = Path(tempfile.mkdtemp(dir=self.work / "homes"))
        self.top = self.home / "study"
        self.top.mkdir()

    def write(self, name, text):
        (self.top / name).parent.mkdir(parents=True, exist_ok=True)
        (self.top / name).write_text(textwrap.dedent(text))

    def places(self):
        """The project, and a copy of it whose files the queue writes itself."""
        return [self.top, shutil.copytree(self.top, Path(tempfile.mkdtemp(dir=self.work), "study"))]

    def sh(self, script):
        """Return stdout and stderr."""
        variables = {"HOME": self.home, "ALLOT_MASTER": self.master, "PYTHONPATH": generate.PYTHON_CLIENT}
        variables |= {"PATH": f"{self.work}/bin:/usr/bin:/bin", "PYTHON": sys.executable, "WORK": self.work}
        options = {"cwd": self.top, "env": variables, "text": True, "timeout": 200}
        ended = subprocess.run(["bash", "-ec", HELPERS + script], capture_output=True, check=False, **options)
        self.assertEqual(ended.returncode, 0, ended)
        return ended.stdout, ended.stderr


class Commands(Cluster):
    def test_every_command_runs_at_the_users_path_and_hears_what_it_has_missed(self):
        self.write(".gitignore", "data/\n")
        self.write("data/a.csv", "1")
        self.write("go.sh", "pwd -P; ls data; ls /usr/bin/env; echo 1 > $PWD/made; echo 1 > ../beside")
        for command in ["allot run -- sh go.sh", "allot job run --wait --stdout out -- sh go.sh >&2; cat out", "allot map sh go.sh ::: 1"]:
            printed, said = self.sh(f"{command}; rm made")
            self.assertEqual(printed, f"{self.top}\n/usr/bin/env\n")
            self.assertIn("listed data/, where files were left out; to send them, add `!/data/`", said)
            self.assertIn(f"{self.home}/beside does not come back", said)
        printed, said = self.sh("echo '!/data/' > .allotignore; allot run -- sh go.sh")
        self.assertIn("a.csv", printed)
        self.assertNotIn("listed", said)

    def test_a_project_below_a_directory_that_the_agent_lacks_at_its_root(self):
        script = """mkdir ../root; cd ../root; for it in /*; do if [ -L $it ]; then cp -P $it .; elif [ -d $it ]; then mkdir .$it; mount --rbind $it .$it; fi; done
            mkdir -p elsewhere/study; echo 'pwd -P; test -e /proc/self/status -a -c /dev/null; cat /elsewhere/study/go.sh > copy' > elsewhere/study/go.sh
            /usr/sbin/chroot . sh -ec 'cd /elsewhere/study; for n in 1 2 3; do allot run -- sh -e go.sh; done; cmp go.sh copy'"""
        self.write("inside.sh", script)
        self.assertEqual(self.sh("unshare --mount sh -e inside.sh")[0], "/elsewhere/study\n" * 3)
        self.assertFalse(Path("/elsewhere").exists())

    def test_a_held_job_goes_on_with_its_files(self):
        self.write("train.py", TRAIN)
        printed, said = self.sh("""id=$(submit -- python3 train.py); soon "allot logs $id | grep ready"
            allot job fetch $id >&2; cat log; allot job hold $id >&2; soon "allot job fetch $id; test -e epoch"
            allot job release $id >&2; allot job wait $id >&2; cat log; ls -A | xargs""")
        self.assertEqual(printed, "starts at 0\nstarts at 0\nstarts at 8\n.allot-replaced log train.py\n")
        self.assertIn("epoch is deleted", said)

    def test_a_held_job_adds_to_its_standard_output(self):
        self.write("go.sh", "n=$(ls | grep -c ^run); echo out $n; echo err $n >&2; touch run$n; test $n = 2 || sleep 600")
        printed, _ = self.sh("""id=$(submit --stdout ../out --stderr ../err -- sh go.sh)
            for n in 0 1; do soon "allot logs $id | grep 'out $n'"; soon "allot job fetch $id; test -e run$n"
                allot job hold $id; soon "! allot task list | grep -F $id.0"; allot job release $id; done >&2
            allot job wait $id >&2; cat ../out ../err | xargs""")
        self.assertEqual(printed, "out 0 out 1 out 2 err 0 err 1 err 2\n")

    def test_a_removed_job_keeps_the_log_of_its_replacement_and_a_lost_log_has_a_note(self):
        self.write("go.sh", "echo $1; touch $1; sleep $2")
        for place in self.places():
            printed, said = self.sh(f"""cd {place}; id=$(submit --stdout ../out -- sh go.sh old 600); soon "allot logs $id | grep old"
                (allot job run --cpus 0.1 --wait --stdout ../out -- sh go.sh new 0; allot job rm $id; allot job wait $id || :) >&2
                cat ../out ../out.* | xargs; ! allot job run --retries 1 --wait --stdout ../failed -- false >&2""")
            self.assertEqual(printed, "new old\n", said)
            self.assertIn("lack those of its failed runs", said)

    def test_a_retry_and_a_result_with_the_name_of_a_stream_have_a_note(self):
        self.write("retry.sh", "test -e $1 || { touch $1 partial; exit 1; }")
        self.write("both.sh", "echo file $1 > log; echo stream $1")
        for n, place in enumerate(self.places()):
            self.assertIn("it ran 2 times", self.sh(f"cd {place}; allot job run --retries 1 --wait -- sh retry.sh $WORK/tried{n}")[1])
            for run in range(3):
                printed, said = self.sh(f"cd {place}; allot job run --wait --stdout log -- sh both.sh {run} >&2; cat log* | grep -c ' {run}'")
                self.assertEqual((printed, "log.~" in said), ("2\n", True), said)

    def test_streams_in_ignored_directories_are_results_that_their_own_job_cannot_read(self):
        self.write(".gitignore", "runs/\n")
        self.write("go.sh", "mkdir -p runs/$1; echo $1; test $1 = 2 || touch runs/$1/model")
        self.write("last.sh", "tail -1 log || :")
        for place, setup in zip(self.places(), [":", "mkdir -p runs/1 runs/2"], strict=True):
            printed, said = self.sh(f"""cd {place}; {setup}; allot job run --wait --array 1-2 --stdout runs/%a/out -- sh go.sh %a >&2
                allot run --project . -- sh -c 'cat runs/*/out'""")
            self.assertEqual((printed, "several runs" in said, "mentions" in said), ("1\n2\n", False, False), said)
        self.assertIn("mentions log, but its output goes there only", self.sh("allot job run --wait --stdout log -- sh last.sh")[1])

    def test_a_resumed_map_says_that_its_script_has_changed(self):
        self.write("go.sh", "echo $1")
        resume = "allot map --joblog jobs --resume sh go.sh ::: 1"
        self.assertNotIn("has changed", self.sh(f"{resume}; sleep 0.1; touch jobs.results; echo 1 >> out; {resume} 2 >> out")[1])
        self.assertIn("go.sh is new or has changed since the last run", self.sh(f"sleep 0.1; echo : >> go.sh; {resume} 2 3")[1])

    def test_a_resumed_map_names_an_edited_input_and_a_deleted_result(self):
        for n, command in enumerate(["'sort {} > {}.sorted'", "--project . 'sort {} > {}.sorted'"]):
            resume = f"allot map --joblog ../jobs{n} --resume {command} ::: a 'b c'"
            self.assertNotIn("since the last run", self.sh(f"echo 1 | tee a 'b c'; {resume}; {resume}")[1])
            said = self.sh(f"sleep 0.1; echo 2 > 'b c'; {resume}; {resume}")[1]
            self.assertEqual(said.count("b c is new or has changed since"), 2, said)
            self.assertIn("a.sorted was deleted or moved since", self.sh(f"touch ../jobs{n}; rm a.sorted; {resume}")[1])

    def test_the_last_submission_takes_the_name_in_any_order_of_arrival(self):
        self.write("go.sh", "echo $1 > out")
        for order in ("$old $new", "$new $old"):
            printed, said = self.sh(f"""old=$(submit -- sh go.sh old); new=$(submit -- sh go.sh new)
                for id in {order}; do allot job wait $id >&2; done; cat out out.~$old.0~; rm out*""")
            self.assertEqual((printed, "out.~" in said), ("new\nold\n", True), said)

    def test_an_ignored_file_is_sent_by_its_absolute_path_and_noted_in_a_script(self):
        self.write(".gitignore", "data/\nempty/\n")
        for name in ("data/s1.fq", "data/other"):
            self.write(name, "read\n")
        self.write("go.sh", "cat $1 > out")
        for command in ["run -- sh go.sh", "job run --wait -- sh go.sh", "map sh go.sh :::"]:
            printed, said = self.sh(f"mkdir -p empty; allot {command} $PWD/data/s1.fq >&2; cat out; rm out")
            self.assertEqual((printed, "empty" in said, "mentions" in said), ("read\n", False, False), said)
        self.assertIn("link (ignored)", self.sh("echo link >> .gitignore; ln -s empty link; allot run -- sh go.sh go.sh; rm link out")[1])
        self.assertIn("left out the rest of data (ignored)", self.sh("allot run -- sh go.sh data/s1.fq")[1])
        for script, has_note in [
            ("cat data/s$N.fq", True), ('cat "$PWD/data/s${N}.fq"', True), ("true f'data/s{n}.fq'", True), ("wc <data/s1.fq", True),
            ("echo >> data/s1.fq", True), ("rm -f data/s1.fq", True), ('echo > "data/s$N.fq"', False), ("cat data/s2.fq data/t$N", False),
        ]:
            self.write("go.sh", f"exit; {script}")
            self.assertEqual("is left out; if it reads" in self.sh("allot run -- sh go.sh")[1], has_note, script)

    def test_a_link_that_is_made_again_is_a_result(self):
        self.write("go.sh", "ln -sfn $1 latest")
        for command in ["allot map -j 1 sh go.sh ::: B A", "allot job wait $(submit -- sh go.sh B) $(submit -- sh go.sh A)"]:
            printed, said = self.sh(f"sh go.sh A; {command} >&2; readlink latest* | sort | xargs; rm latest*")
            self.assertEqual((printed, "latest.~" in said), ("A B\n", True), said)

    def test_a_map_saves_the_files_for_which_the_project_has_no_room(self):
        self.write("small.sh", """mkdir small; mount -t tmpfs -o size=1m small small; cd small
            ! TMPDIR=$HOME allot map 'seq 400000 > {}' ::: big; seq 400000 | cmp ~/allot-results-*/big""")
        self.assertIn(f"are saved in {self.home}/allot-results-", self.sh("unshare --mount sh -e small.sh")[1])

    def test_serial_commands_and_locks_hear_that_they_have_separate_copies(self):
        self.write("go.sh", "mkdir lock; touch made$1")
        for command in ["map -j 1 sh go.sh ::: 1 2", "job run --wait --array 1-2%1 -- sh go.sh %a"]:
            said = self.sh(f"allot {command}; rm -r lock made*")[1]
            self.assertEqual((said.count("one at a time, none"), "lock has the files of several runs" in said), (1, True), said)

    def test_directories_that_exist_keep_the_order_of_their_last_changes(self):
        self.write("go.sh", "echo > runs/b/r; sleep 0.1; echo > runs/a/r")
        self.assertEqual(self.sh("mkdir -p runs/a runs/b; allot run -- sh go.sh; ls -t runs")[0], "a\nb\n")

    def doors(self):
        """A command for each way to run go.sh."""
        self.write("call.py", """
            import os, allotment
            with allotment.Executor() as pool:
                pool.submit(os.system, "sh go.sh").result()
            """)
        return ["allot run -- sh go.sh", "allot job run --wait -- sh go.sh", "allot map sh go.sh ::: 1", "$PYTHON call.py"]

    def test_directories_have_the_order_of_a_local_run(self):
        scripts = ["echo 1 > r/a/f", "sed -i s/0/1/ r/a/f", "touch r/a", "touch -d @500 r/c", "touch r/b/g; sleep 0.05; touch r/a/g", "touch r/a/g; rm r/a/g"]
        start = "rm -rf r; n=1000; for it in a b c; do mkdir -p r/$it; echo 0 > r/$it/f; touch -d @$((n += 9)) r/$it; done"
        for script, command in itertools.product(scripts, self.doors()):
            self.write("go.sh", script)
            printed, said = self.sh(f"{start}; sh go.sh; ls -t r | xargs; {start}; {command} >&2; ls -t r | xargs")
            self.assertEqual((len(set(printed.splitlines())), "come back" in said), (1, False), (script, command, printed, said))

    def test_work_that_starts_again_after_the_loss_of_its_worker_has_a_note(self):
        for n, command in enumerate(self.doors()[2:]):
            self.write("go.sh", f"if mkdir {self.work}/lost{n}; then touch first; trap '' TERM; sleep 600; fi; touch second")
            printed, said = self.sh(f"""{command} & soon "ls $WORK/lost{n}"
                node=$(allot -o json node list | grep -o '"id": *"[^"]*' | sed 's/.*"//')
                (allot node drain $node --grace 1s --wait; allot node activate $node) >&2; wait $!; ls first second 2> /dev/null || rm second""")
            self.assertEqual(printed, "second\n", said)
            self.assertRegex(said, "only its last run returns|starts again without the files")

    def test_a_write_to_a_directory_of_the_agent_that_the_user_also_has_gets_a_note(self):
        own, shared = self.work / "homes/scratch", self.work / "shared"
        for directory in (own, shared, Path(f"/proc/{self.cluster.pid}/root{own}")):
            directory.mkdir(exist_ok=True)
        for n, command in enumerate(self.doors()[:3]):
            for script, has_note in [(f"ls {own}", False), (f"touch {shared}/{n}", False), (f"touch {own}/{n}", True)]:
                self.write("go.sh", script)
                said = self.sh(command)[1]
                self.assertEqual("its agent's own" in said, has_note, (script, said))

    def test_compiled_programs_short_variables_and_another_branch_have_a_note(self):
        self.write("src/fit.c", 'char *path = "../calib/gain"; int main() {}')
        self.write("Makefile", "N ?= 1\nfit: $(wildcard src/*.c)\n\tcc -o fit $^ -DN=$(N)\n")
        self.assertRegex(self.sh("mkdir ../calib; N=5 allot run --project . -- make")[1], "(?s)../calib is not sent.*--env N`")
        self.assertIn("../calib is not sent", self.sh("rm -r src Makefile; allot run -- ./fit")[1])
        self.write("go.sh", "date +%N > out")
        git = "git -c user.name=u -c user.email=u@localhost"
        for change, has_note in [(f"{git} commit -q --allow-empty -m b", False), ("git checkout -qb other", True)]:
            said = self.sh(f"git init -q; {git} commit -q --allow-empty -m a; id=$(submit -- sh go.sh); sleep 0.05; {change}; allot job wait $id")[1]
            self.assertEqual("checked out something else" in said, has_note, said)

    def test_a_large_result_in_a_computed_directory_has_a_note(self):
        self.write("go.sh", "mkdir -p data/clean; seq 300000 > data/clean/w1.dta")
        for ignored, (text, has_note) in itertools.product(["*.dta", "data/"], [("d / f'w{y}.dta'", True), ("d / 'w1.dta'", True), ("'x.dta'", False)]):
            self.write("use.sh", f": {text}")
            said = self.sh(f"rm -rf data; echo '{ignored}' > .gitignore; allot run -- sh go.sh; allot run -- sh use.sh")[1]
            self.assertEqual("earlier result data/clean/w1.dta" in said, has_note, said)

    def test_a_link_to_a_temporary_file_and_a_read_only_directory_have_a_note(self):
        self.write("go.sh", "d=$(mktemp -d); ln -s /bin/sh a; ln -s $d/o out; mkdir -m 555 fixed")
        for command in self.doors():
            said = self.sh(f"{command}; rm -r a out fixed")[1]
            self.assertEqual((said.count("is a link to"), "out is a link to" in said, "fixed stays writable" in said), (1, True, True), said)

    def test_a_script_hears_of_a_directory_above_an_appended_extension_and_an_extended_attribute(self):
        self.sh("mkdir ../data; echo '*.bai' > .gitignore; touch a.bam.bai")
        for script, note in [
            ("cd ..; ls data/*.tsv", "../data is not sent"), (": os.path.dirname(os.getcwd()), 'data'", "../data is not sent"),
            (": exists(path + '.bai')", "a.bam.bai is left out"), (": os.setxattr", "extended attributes do not travel"),
        ]:
            self.write("go.sh", script)
            self.assertIn(note, self.sh("allot run -- sh go.sh || true")[1])

    def test_the_submission_names_a_rare_omission_among_many_and_none_that_is_sent(self):
        self.write(".gitignore", "*.log\n*.cfg\ndata/\n/c*/\n")
        for name in [*(f"s{n}/v.log" for n in range(30)), *(f"c{n}/v" for n in range(30)), "zz/local.cfg", "data/a.csv", "data/b.csv"]:
            self.write(name, "")
        said = self.sh("allot run -- sh -c 'wc data/*.csv'")[1]
        self.assertEqual(("zz/local.cfg (ignored)" in said, "data" in said), (True, False), said)

    def test_a_maps_inputs_and_their_files_are_searched_for_paths_outside(self):
        self.sh("mkdir ../calib data; echo data/ > .gitignore; touch go.sh data/s1; echo ../calib > p1.txt; echo ~/calib > p2.txt")
        for words, note in [
            ("/tmp/r{}.txt ::: 1", "its /tmp is not yours"), ("::: ../calib", "../calib is outside"), ("::: ~/calib", "calib, which its agent"),
            ("::: p1.txt", "../calib is not sent"), ("p{}.txt ::: 2", "calib, which its agent"), ("data/s{} ::: 1", None),
        ]:
            said = self.sh(f"allot map sh go.sh {words}")[1]
            self.assertIn(note, said) if note else self.assertNotIn("note:", said.replace("note: waiting", ""))
        for command in ["echo ~/calib | allot map sh go.sh", "allot map sh go.sh :::: <(echo ~/calib)", "echo ~/calib > l; allot map sh go.sh < l"]:
            printed, said = self.sh(f"echo 'echo $1' > go.sh; {command}")
            self.assertEqual((printed, "calib, which its agent" in said), (f"{self.home}/calib\n", True), said)
        self.assertIn("the link in leads to data/s1", self.sh("ln -s data/s1 in; allot run -- sh go.sh")[1])

    def test_a_file_that_is_restored_with_its_time_has_a_note_if_another_command_has_changed_it(self):
        self.write("go.sh", "chmod 644 go.sh; if [ $1 = 1 ]; then echo new > state; else cp -p state old; cp -p old state; rm old; fi")
        self.assertNotIn("stays", self.sh("echo old > state; allot run -- sh go.sh 2")[1])
        for command in ["allot map -j 1 sh go.sh ::: 1 2", "a=$(submit -- sh go.sh 1); b=$(submit -- sh go.sh 2); allot job wait $a; allot job wait $b"]:
            said = self.sh(f"echo old > state; {command}")[1]
            self.assertEqual((said.count("state stays"), "go.sh " in said), (1, False), said)

    def test_a_large_database_is_not_replaced_by_a_command_that_did_not_get_it(self):
        self.write(".gitignore", "*.db\nout/\n")
        self.write("t.py", "import sqlite3, sys; sqlite3.connect('r.db').executescript(f'create table if not exists t(x); insert into t values(zeroblob({sys.argv[1]}))')")
        printed, said = self.sh("allot run -- python3 t.py 1500000; allot run -- python3 t.py 1; stat -c %s r.db")
        self.assertEqual((int(printed) > 1500000, "r.db stays" in said), (True, True), said)

    def test_a_named_output_has_its_ignored_directory_and_a_link_to_the_project_has_a_note(self):
        self.write(".gitignore", "out/\n")
        self.write("go.sh", "echo x > $1")
        self.assertEqual(self.sh("mkdir -p out/a/b/c/d; allot run -- sh go.sh out/a/b/c/d/r; cat out/a/b/c/d/r")[0], "x\n")
        self.assertIn("reaches the project through a link", self.sh("ln -s study ../link; cd ../link; ! allot run -- sh go.sh $PWD/r")[1])

    def test_a_map_may_list_the_ignored_directory_that_is_its_input(self):
        self.write(".gitignore", "data/\n")
        for name in ("data/a/1", "data/b/2"):
            self.write(name, "")
        self.write("go.sh", "ls $1 $2")
        printed, said = self.sh("allot map -j 1 sh go.sh ::: data data/a data/b")
        self.assertEqual((printed, "left out;" in said), ("a\nb\n1\n2\n", False), said)
        self.write("go.sh", "ls $1 $1/../b")
        self.assertIn("listed data/b/", self.sh("allot map sh go.sh ::: data/a")[1])

    def test_a_command_hears_of_the_variables_and_the_held_jobs_files_that_it_lacks(self):
        for script, is_read in [("echo $LIMIT", True), ("LIMIT=${LIMIT:-0}", True), ("true os.environ['LIMIT']", True), ("LIMIT=1; echo $LIMIT $LIMITS $HOME", False)]:
            self.write("go.sh", script)
            said = self.sh("export LIMIT=3; allot run -- sh go.sh; allot job run --wait -- sh go.sh; allot map sh go.sh ::: 1")[1]
            self.assertEqual(said.count("pass `--env LIMIT`"), 3 * is_read, said)
        self.write("go.sh", "echo $LIMIT; sleep $1")
        printed, said = self.sh("""export LIMIT=3; allot run --env LIMIT -- sh go.sh 0; id=$(submit --env LIMIT -- sh go.sh 600); soon "allot logs $id | grep 3"
            (allot job hold $id; soon "! allot task list | grep -F $id.0"; allot run --project . -- true; allot job rm --discard-output $id) >&2""")
        self.assertEqual((printed, "--env" in said, "lacks the files of the held job" in said), ("3\n", False, True), said)

    def test_a_stream_replaces_only_the_unedited_stream_of_an_earlier_job(self):
        cases = itertools.product(self.places(), ["--project .", "--no-project"], [":", "ln ../out ../link"], ["result", ""])
        for n, (place, flags, link, words) in enumerate(cases):
            with self.subTest(place=place, flags=flags, link=link, words=words):
                run = f"allot job run --cpus 0.1 {flags} --stdout ../out"
                printed, said = self.sh(f"""cd {place}; rm -f ../out* ../link; touch ../out; {link}
                    for word in first second; do {run} --wait -- echo $word >&2; done; cat ../out*
                    id=$(submit {flags} --stdout ../out -- sh -c 'echo >&2 ready; until test -e $0; do sleep 0.1; done; printf "{words}"' $WORK/go{n})
                    soon "allot logs $id 2>&1 | grep ready"; echo edit >> ../out; touch $WORK/go{n}; allot job wait $id >&2; cat ../out.* ../out""")
                self.assertEqual(printed, f"second\nsecond\nedit\n{words}", said)
                self.assertEqual(said.count("the earlier version is now"), 1, said)

    def test_a_job_without_a_project_names_the_files_that_its_removal_or_a_hold_gives_up(self):
        start = """id=$(submit -- sh -c 'echo ready; test -e $0 || sleep 600' $WORK/again); soon "allot logs $id | grep ready" """
        printed, said = self.sh(f"{start}; allot job rm $id >&2; allot job logs $id")
        self.assertEqual(printed, "ready\n")
        self.assertIn("do not come back, because they have no project", said)
        _, said = self.sh(f"""{start}; allot job hold $id; soon "! allot task list | grep -F $id.0"; touch $WORK/again
            allot job release $id; allot job wait $id""")
        self.assertIn("started again without the files and the output of 1 run(s)", said)

    def test_a_hangup_stops_a_run_or_a_map_like_an_interrupt_unless_it_is_ignored(self):
        self.write("go.sh", f"trap 'echo saved > out; exit' TERM; touch {self.work}/began$1; until test -e {self.work}/end$1; do sleep 0.1; done; echo done > out")
        hang_up = 'soon "test -e $WORK/began{0}"; kill -HUP $!; {1}; wait $! || echo $?; cat out || :; rm -f out'
        self.assertEqual(self.sh("env --default-signal=HUP allot run -- sh go.sh 1 & " + hang_up.format(1, ":"))[0], "129\nsaved\n")
        printed, said = self.sh("env --default-signal=HUP allot map sh go.sh ::: 2 & " + hang_up.format(2, ":"))
        self.assertEqual((printed, "unfinished commands do not come back" in said), ("129\n", True), said)
        for n, command in [(3, "run -- sh go.sh"), (4, "map sh go.sh :::")]:
            self.assertEqual(self.sh(f"nohup allot {command} {n} & " + hang_up.format(n, f"sleep 1; touch $WORK/end{n}"))[0], "done\n")

    def test_a_halted_map_and_a_schedule_say_which_files_they_lack(self):
        self.write("go.sh", "test $1 = wait || exit 1; sleep 600")
        self.assertIn("unfinished commands do not come back", self.sh("! allot map -j 2 --cpus 0.1 --halt now,fail=1 sh go.sh ::: fail wait")[1])
        self.assertIn("every run gets the files as they are now", self.sh("allot job run --schedule @yearly -- sh go.sh")[1])

    def test_a_script_hears_of_an_ignored_match_and_of_git_but_not_of_its_own_files(self):
        self.write(".gitignore", "*.csv\n*.tmp\n")
        self.sh("git init -q; mkdir -p src notes ../notes runs/1; touch b.csv runs/1/result.csv")
        for script, note in [
            ("cat *.csv | wc -l", "add `!/*.csv`"),
            ("cat runs/*/result.csv | wc -l", "runs/1/result.csv is left out; if it reads such files, add `!/runs/`"),
            ("echo $(git rev-parse HEAD)", "has no repository"),
            ("git ls-files | wc -l", "has no repository"),
            ("rm -f *.csv; echo digit log; cd src; ls ../notes", None),
            ("echo 'notes written' '..'", None),
        ]:
            self.write("go.sh", script)
            said = self.sh("allot run -- sh go.sh")[1]
            self.assertIn(note, said) if note else self.assertNotRegex(said, "mentions|not sent")
        self.write("Makefile", "b.tmp: a.tmp\n\tsleep 0.1; echo > b.tmp\na.tmp:\n\techo > a.tmp")
        self.assertNotIn("has changed since", self.sh("make; allot run --project . -- make")[1])

    def test_a_removed_job_returns_its_files_unless_they_are_discarded(self):
        self.write("train.py", TRAIN)
        start = """id=$(submit -- python3 train.py); soon "allot logs $id | grep ready" """
        for removal, expected in [
            ("allot job rm $id", "8"),
            ("allot job hold $id; soon \"! allot task list | grep -F $id.0\"; allot job rm $id", "8"),
            ("allot job rm --discard-output $id", ""),
        ]:
            printed, _ = self.sh(f"{start}; ({removal}; allot job wait $id || :) >&2; cat epoch || :; rm -f epoch log")
            self.assertEqual(printed.strip(), expected, removal)

    def test_a_job_that_is_killed_for_its_memory_returns_its_files_and_goes_on_with_them(self):
        self.write("grow.py", "print('run', file=open('log', 'a')); data = b'x' * (200 << 20)")
        printed, said = self.sh("""! allot job run --wait --mem 64 -- python3 grow.py >&2; cat log
            id=$(allot job list -o json | grep -om1 '"cluster": *[0-9]*' | tr -dc 0-9)
            (allot job edit $id request_memory=512; allot job release $id; allot job wait $id) >&2; cat log""")
        self.assertEqual(printed, "run\nrun\nrun\n")
        self.assertIn("Memory limit exceeded", said)

    def test_the_files_of_a_run_that_cannot_deliver_them_can_be_fetched(self):
        self.write("go.sh", "echo result > out")
        script = """mount --bind -o ro . .; cd $PWD; ! allot run -- sh go.sh"""
        _, said = self.sh(f"unshare --mount sh -ec '{script}'")
        self.assertEqual(self.sh(f"{said.split('`')[-2]} >&2; cat out")[0], "result\n")

    def test_the_files_of_a_run_that_is_killed_can_be_fetched_once(self):
        self.write("go.sh", "echo result > out; echo ready; exec sleep 600")
        printed, said = self.sh("""allot run -- sh go.sh > ../printed & soon "grep ready ../printed"
            if allot project fetch; then exit 1; fi; kill -9 $!; wait $! || :
            allot run --project . -- true; allot project fetch >&2; cat out; rm out; soon "! allot task list | grep run-sh"
            allot project fetch >&2; cat out; ! allot project fetch""")
        self.assertEqual(printed, "result\nresult\n")
        self.assertEqual(said.count("still runs"), 1, said)
        self.assertIn("have not come back, so this command lacks them", said)

    def test_a_run_without_a_project_says_what_it_has_missed(self):
        self.write("go.sh", "true")
        self.assertIn("the command wrote made, but nothing comes back", self.sh("allot run -- touch made")[1])
        for command in ["run -- sh", "job run --wait -- sh", "map sh :::"]:
            self.assertIn(f"{self.top}/go.sh was not sent", self.sh(f"! allot {command} $PWD/go.sh")[1])
        self.assertEqual(self.sh("allot run -- true; allot run --no-project -- touch made")[1], "")
        self.assertIn("this directory is not sent", self.sh("allot run -- ls .")[1])
        _, said = self.sh("touch Makefile; allot run -- ls; allot job run --wait -- ls; allot map ls ::: .; allot run --no-project -- ls")
        self.assertEqual(said.count("this directory is not sent"), 3, said)

    def test_a_result_that_lacks_an_ignored_input_keeps_the_earlier_one(self):
        self.write(".gitignore", "data/\n")
        self.write("data/raw/a.csv", "1")
        for pattern, has_note in [("data/raw/*", True), ("data/raw/a.csv", False)]:
            self.write("go.sh", f"cat {pattern} > sum; touch data/raw/new")
            for command in ["run -- sh go.sh", "job run --wait -- sh go.sh", "map sh go.sh ::: 1"]:
                printed, said = self.sh(f"echo good > sum; allot {command} >&2; find ~ -name 'sum.~*' -exec cat {{}} ';' -delete; rm data/raw/new")
                self.assertEqual((printed, "listed data/raw/" in said, "is replaced" in said), ("good\n", has_note, has_note), said)

    def test_commands_that_take_the_same_numbered_directory_get_a_note(self):
        self.write(".gitignore", "runs/\n")
        self.write("go.sh", "mkdir -p out runs; i=0; until mkdir runs/$i; do i=$((i+1)); done; touch out/$1 runs/$i/$1")
        for command in ["job run --array 1-3 --wait -- sh go.sh %a", "map sh go.sh ::: 1 2 3"]:
            _, said = self.sh(f"mkdir -p runs/0; allot run -- sh go.sh 0; allot {command}; rm -r out runs")
            self.assertEqual((said.count("runs/2 has the files of several"), said.count("of several runs")), (1, 1), said)

    def test_a_job_says_that_only_its_last_attempt_returns_files(self):
        self.write("go.sh", "touch try.$(date +%N); exit 1")
        printed, said = self.sh("! allot job run --retries 1 --wait -- sh go.sh; ls try.* | wc -l")
        self.assertRegex(said + printed, r"(?s)only the last run that changed files returns them.*\n1\n$")

    def test_results_stay_open_to_the_users_group(self):
        self.write("go.sh", "echo b > shared; rm -rf d; mkdir d; touch d/new; install -m 644 shared d/own")
        for command in ["run -- sh go.sh", "job run --wait -- sh go.sh", "map sh go.sh ::: 1"]:
            printed, _ = self.sh(f"""umask 002; echo a > shared; chgrp 77 shared; chmod 660 shared
                python3 -c 'import os; os.setxattr("shared", "user.tag", b"1")'; allot {command} >&2; allot {command} >&2
                stat -c %a.%g shared d d/new d/own | xargs; python3 -c 'import os; print(os.getxattr("shared", "user.tag"))'; rm -r shared d""")
            self.assertEqual(printed, "660.77 775.0 664.0 644.0\nb'1'\n", command)

    def test_a_path_above_the_project_in_a_script_and_a_pattern_in_inline_code_have_a_note(self):
        self.write("../data/a.csv", "1")
        self.write("count.py", "import glob; print(glob.glob('../data/*'))")
        self.write("pool.py", "import allotment, count; allotment.Executor(1, cpus=0.1, mem=128).submit(int).result()")
        for command in ["allot run -- python3 count.py", "allot map python3 count.py ::: 1", "$PYTHON pool.py"]:
            self.assertIn("../data is not sent, because it is outside this directory", self.sh(command)[1])
        self.assertIn('pass `project=".."`', self.sh("$PYTHON pool.py")[1])
        self.assertNotIn("not sent", self.sh("allot run --project .. -- python3 count.py")[1])
        self.assertIn("this directory is not sent", self.sh("""allot run -- python3 -c 'import glob; glob.glob("*.csv")' """)[1])

    def test_an_ignored_file_of_the_user_gets_the_time_of_an_equal_result_and_a_note_on_another(self):
        self.write(".gitignore", "stamp\nplot\n")
        self.write("go.sh", "touch stamp; echo 2 > plot")
        printed, said = self.sh("echo 1 > plot; touch -d @1000 stamp; allot run -- sh go.sh; [ stamp -nt go.sh ]; cat plot")
        self.assertEqual(printed, "1\n")
        self.assertIn("if it is ignored, add `!/plot`", said)

    def test_the_file_of_another_user_stays_theirs_and_a_default_acl_holds(self):
        # This is `setfacl -d -m u::rwx,g::-,o::- private`.
        acl = b"\2\0\0\0" + b"".join(bytes([tag, 0, bits, 0]) + b"\xff" * 4 for tag, bits in [(1, 7), (4, 0), (32, 0)])
        (self.top / "private").mkdir()
        os.setxattr(self.top / "private", "system.posix_acl_default", acl)
        self.write("go.sh", "echo new | tee closed open private/f > /dev/null")
        for command in ["run -- sh go.sh", "job run --wait -- sh go.sh", "map sh go.sh ::: 1"]:
            printed, said = self.sh(f"""umask 002; echo theirs | tee closed > open; chown 77 closed open; chmod 644 closed
                {" ".join(AS_USER)} allot {command} >&2
                echo $(cat closed open closed.~*; stat -c %u open; stat -c %a private/f); rm closed* open private/f""")
            self.assertEqual(printed, "theirs new new 77 600\n", command)
            self.assertIn("closed stays, because it belongs to another user", said)
            self.assertIn("open is replaced; its earlier version stays in", said)

    def test_a_project_that_was_moved_is_named(self):
        self.write("go.sh", "echo 1 > out")
        printed, said = self.sh("id=$(submit -- sh go.sh); mv ../study ../moved; allot job wait $id >&2; cat ../study/out")
        self.assertEqual(printed, "1\n")
        self.assertIn(f"the project {self.top} had been moved or deleted", said)

    def test_results_keep_their_times_and_their_links_lead_into_the_project(self):
        self.write("go.sh", "mkdir d; touch -d @1000000000.5 d/a; ln -s $MESOS_SANDBOX/project/d/a d/b")
        for command in ["allot run -- sh go.sh", "allot job run --wait -- sh go.sh", "allot map sh go.sh ::: 1"]:
            printed, _ = self.sh(f"{command} >&2; stat -c %.1Y d/a; readlink d/b; rm -r d")
            self.assertEqual(printed, "1000000000.5\n../d/a\n", command)

    def test_behind_a_link_out_of_the_project_only_results_are_replaced(self):
        self.write("../scratch/mine", "mine\n")
        self.write("go.sh", "echo $1 > out/mine; echo $1 > out/new")
        printed, said = self.sh("""ln -s ../scratch out; echo '!out' > .allotignore
            allot run -- sh go.sh 1; allot map sh go.sh ::: 2; cat out/mine out/new""")
        self.assertEqual(printed, "mine\n2\n")
        self.assertEqual(said.count("out/mine stays, because it is outside the project"), 2, said)

    def test_a_job_has_time_to_save_its_state_and_hears_of_a_kill(self):
        self.write("go.sh", "trap 'sleep 6; echo saved > state; kill -9 $$' TERM; echo ready; sleep 600 & wait")
        printed, said = self.sh("""id=$(submit -- sh go.sh); soon "allot logs $id | grep ready"
            (allot job rm $id; allot job wait $id || :) >&2; cat state""")
        self.assertEqual(printed, "saved\n")
        self.assertIn("killed by SIGKILL, so a file that it was writing is incomplete", said)

    def test_a_program_that_a_script_has_started_has_time_to_save_its_state(self):
        self.write("train.py", TRAIN.replace("def save(*_):", "def save(*_):\n    time.sleep(3)"))
        self.write("go.sh", "python3 train.py; echo done")
        printed, said = self.sh("""id=$(submit -- sh go.sh); soon "allot logs $id | grep ready"
            (allot job rm $id; allot job wait $id || :) >&2; cat epoch""")
        self.assertEqual(printed, "8\n")
        self.assertNotIn("killed", said)

    def test_a_process_that_outlives_its_command_finishes_or_is_named(self):
        # The child ends as soon as its parent has, like a `tee`.
        self.write("brief.sh", "exec > >(cat > /dev/null; echo whole > out)")
        self.write("long.sh", "sleep 600 &")
        for command in ["allot run -- bash {}", "allot job run --wait -- bash {}", "allot map bash {} ::: 1"]:
            printed, said = self.sh(f"{command.format('brief.sh')} >&2; cat out; rm out")
            self.assertEqual(printed, "whole\n", said)
            self.assertNotIn("outlived", said)
            self.assertIn("processes that outlived the command were killed", self.sh(command.format("long.sh"))[1])

    def test_a_file_that_an_interrupted_run_has_moved_out_is_kept(self):
        self.write("log", "mine\n")
        self.write("go.sh", "if [ -s log ]; then mv log ..; touch log; echo ready; exec sleep 600; fi")
        printed, said = self.sh("""id=$(submit -- sh go.sh); soon "allot logs $id | grep ready"
            (allot job hold $id; soon "! allot task list | grep -F $id.0"; allot job release $id; allot job wait $id) >&2
            cat log .allot-replaced/*/log*""")
        self.assertEqual(printed, "mine\n")
        self.assertIn(f"{self.home}/log does not come back", said)
        self.assertIn("started again with the files of an interrupted run", said)

    def test_a_file_that_is_half_written_at_a_kill_for_memory_is_kept(self):
        self.write("go.py", "open('table', 'w'); b'x' * (400 << 20)")
        for command in ["! allot run -- python3 go.py", "! allot job run --wait -- python3 go.py; allot job rm --all"]:
            printed, said = self.sh(f"echo mine > table; ({command}) >&2; cat .allot-replaced/*/*; rm -r .allot-replaced")
            self.assertEqual(printed, "mine\n")
            self.assertIn("killed for a limit, so a file that it was writing is incomplete", said)
        self.assertIn("files of unfinished commands do not come back", self.sh("! allot map --mem 64 python3 go.py ::: 1")[1])

    def test_a_command_hears_that_it_lacks_the_results_of_a_job_and_its_standard_input(self):
        self.write("go.sh", "touch out")
        _, said = self.sh("""id=$(submit -- sh go.sh); soon "allot job history | grep '^ *$id[.]0 '"
            allot run -- sh go.sh < go.sh; allot job fetch $id; allot run -- sh go.sh < /dev/null; seq 3 | allot job run -- cat go.sh""")
        self.assertEqual((said.count("the files of the earlier job"), said.count("does not get this standard input")), (1, 2), said)

    def test_an_edit_that_a_comparison_of_times_would_miss_has_a_note(self):
        self.write("go.sh", "touch $1.reached; until [ -e $1 ]; do sleep 0.1; done; cp in out")
        rules = [("Makefile", "", 1), ("all.sh", "[ out -nt in ] || sh go.sh", 1), ("all.py", "os.path.getmtime", 1), ("all.sh", "sh go.sh", 0)]
        for n, ((name, text, n_notes), command) in enumerate(itertools.product(rules, ["run --", "job run --wait --", "map"])):
            self.write(name, text)
            gate = f"{'::: ' * (command == 'map')}$WORK/edit{n}"
            printed, _ = self.sh(f"""echo 1 > in; allot {command} sh go.sh {gate} > said.txt 2>&1 &
                soon "ls $WORK/edit{n}.reached"; echo 2 > in; sleep 0.05; touch $WORK/edit{n}; wait; cat said.txt
                allot {command} sh go.sh {gate} > said.txt 2>&1; cat said.txt; rm {name}""")
            self.assertEqual((printed.count("in has changed since"), printed.count("has changed since")), (n_notes, n_notes), printed)

    def test_a_fetched_file_goes_if_an_interrupted_run_has_deleted_it(self):
        self.write("go.sh", """if [ ! -e second ]; then trap 'rm brief; touch second; exit 1' TERM
            touch brief; echo ready; sleep 600 & wait; fi""")
        printed, _ = self.sh("""id=$(submit -- sh go.sh); soon "allot logs $id | grep ready"; allot job fetch $id >&2; ls | xargs
            (allot job hold $id; soon "! allot task list | grep -F $id.0"; allot job release $id; allot job wait $id) >&2; ls | xargs""")
        self.assertEqual(printed, "brief go.sh\ngo.sh second\n")

    def test_a_later_map_spares_the_other_versions_of_an_earlier_one(self):
        self.write(".gitignore", "out*\n")
        self.write("out", "mine\n")
        self.write("go.sh", "echo $1 > out")
        printed, _ = self.sh("allot map sh go.sh ::: a; allot map sh go.sh ::: b; cat out* | sort | xargs; test ! -e .allot-replaced")
        self.assertEqual(printed, "a b mine\n")

    def test_a_replaced_file_is_kept_privately_with_a_note_only_if_a_copy_of_it_may_be_missing(self):
        self.write("log", "mine\n")
        self.write("data", "old\n")
        printed, said = self.sh("allot run -- sh -c 'echo new > data; touch .backup.part'; rm .backup.part; cat .allot-replaced/*/data*")
        self.assertEqual((printed, "note" in said), ("old\n", False))
        _, said = self.sh("allot run -- sh -c 'mv log ..; touch log'")
        self.assertIn("log is replaced; its earlier version stays in .allot-replaced/", said)
        printed, _ = self.sh("cat .allot-replaced/*/log.~*~; stat -c %a .allot-replaced/* | uniq")
        self.assertEqual(printed, "mine\n700\n")

    def test_a_search_in_a_directory_that_is_not_sent_gets_a_note(self):
        for command in ["run -- sh -c 'grep -r x | wc'", "map 'cat {.}*' ::: a.csv", "map 'ls $(dirname {})' ::: a.csv"]:
            self.assertIn("this directory is not sent", self.sh(f"touch a.csv; allot {command}")[1])

    def test_a_map_of_inputs_says_what_it_sends_and_that_it_has_repeated_a_command(self):
        _, said = self.sh("touch a.csv; ! allot map --retries 1 'cat {}; exit 1' ::: a.csv")
        self.assertIn("sending only the files that each command names", said)
        self.assertIn("only its last run returns files", said)
        self.assertEqual(self.sh("allot map echo ::: word"), ("word\n", ""))

    def test_a_command_that_sorts_in_another_locale_gets_a_note(self):
        self.write("go.sh", "printf 'a\\nB\\n' | sort")
        for command in ["run %s -- sh go.sh", "job run --wait %s -- sh go.sh", "map %s 'sort {}' ::: go.sh"]:
            self.assertIn("yours is de_DE", self.sh(f"LC_COLLATE=de_DE.UTF-8 allot {command % ''}")[1])
            self.assertNotIn("yours is", self.sh(f"LC_COLLATE=de_DE.UTF-8 allot {command % '--env LC_ALL=de_DE.UTF-8'}")[1])

    def test_a_computed_path_outside_the_project_gets_a_note(self):
        self.write("../data/a.csv", "1")
        for line, note in [
            ("Path(__file__).resolve().parent.parent / 'data'", "../data is not sent"),
            ("Path('..', 'data')", "../data is not sent"),
            ("Path.home() / 'data'", f"mentions {self.home}/data"),
            ("Path.home() / 'missing'", None),
            ("Path('data')", None),
        ]:
            self.write("count.py", f"from pathlib import Path\nprint(list(({line}).glob('*')))")
            said = self.sh("allot run -- python3 count.py")[1]
            self.assertIn(note, said) if note else self.assertNotIn("note", said)

    def test_groups_and_acls_that_would_be_lost_are_named(self):
        self.write("go.sh", "cp f g")
        denial = [(1, 6, -1), (2, 0, 77), (4, 4, -1), (16, 4, -1), (32, 4, -1)]
        for command in ["allot run -- sh go.sh", "allot job run --wait -- sh go.sh", "allot map sh go.sh ::: 1"]:
            self.assertNotIn("protects", self.sh(f"rm -f f g; chmod g+s .; echo 1 > f; chmod 640 f; {command}")[1])
            self.assertIn("an ACL protects f", self.sh(f"chgrp 77 f; {command}")[1])
            os.setxattr(self.top / "f", "system.posix_acl_access", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *it) for it in denial))
            self.assertIn("an ACL protects f", self.sh(command)[1])
        self.write("pool.py", "import allotment; allotment.Executor(1, cpus=0.1, mem=128).submit(int).result()")
        for command in ["allot map gzip -k ::: f", "$PYTHON pool.py"]:
            self.assertIn("an ACL protects f", self.sh(command)[1])
        self.sh("rm f* g; echo 1 > f")
        self.assertIn("mentions chgrp, but owners", self.sh("echo '; chgrp 0 g' >> go.sh; allot run -- sh go.sh")[1])

    def test_every_version_of_a_private_file_stays_private(self):
        self.write("go.sh", "echo $1 >> f; echo 1 > new; echo ready; until [ -e $2 ]; do sleep 0.1; done; echo end | tee -a f new")
        printed, said = self.sh("""echo 0 > f; touch out; chgrp 77 f out; chmod 660 f out; gate=$(mktemp -u)
            id=$(submit --stdout out -- sh go.sh a $gate); soon "allot logs $id | grep ready"; allot job fetch $id >&2
            chmod 600 new; touch $gate; allot job wait $id >&2; stat -c '%n %a %g' f out; stat -c %a new
            allot job run --array 1-2 --wait -- sh go.sh %a $gate >&2; stat -c '%a %g' f.~*; rm $gate
            umask 077; allot job run --wait --stdout log -- echo >&2; stat -c %a log""")
        self.assertEqual(printed, "f 660 77\nout 660 77\n600\n660 77\n600\n", said)

    def test_results_are_as_private_as_the_submission_and_the_targets_of_links(self):
        self.write("go.sh", "mkdir -p d; echo 1 | tee linked d/f > /dev/null")
        printed, said = self.sh("""mkdir -m 700 ../closed; install -m 600 /dev/null ../secret; ln -s ../closed d; ln -s ../secret linked
            allot run -- sh go.sh; stat -c %a d.~* linked.~*
            id=$(umask 077; submit --project . -- touch made); allot job wait $id >&2; stat -c %a made""")
        self.assertEqual(printed, "700\n600\n600\n", said)

    def test_a_directory_that_the_user_has_deleted_comes_back_private(self):
        self.write("go.sh", "mkdir -p out/sub new/sub; echo 1 | tee out/sub/f new/sub/f > /dev/null; touch $1/ready; until [ -e $1/go ]; do sleep 0.1; done")
        for command in ["run -- sh go.sh", "job run --wait -- sh go.sh", "map sh go.sh :::", "map --return '*/sub/f' sh go.sh :::"]:
            printed, said = self.sh(f"""mkdir -m 700 out; gate=$(mktemp -d); allot {command} $gate >&2 &
                soon "[ -e $gate/ready ]"; rmdir out; touch $gate/go; wait $!; stat -c %a out new new/sub | xargs; rm -r out new $gate""")
            self.assertEqual((printed, re.findall(r"the directory (\S+) was deleted", said)), ("700 755 755\n", ["out"]), said)

    def test_an_absolute_path_in_a_pipe_gets_a_note_without_a_project(self):
        for command in ["run", "job run --wait"]:
            self.assertIn("because its path is absolute", self.sh(f'touch in; allot {command} -- sh -c "cat $PWD/in | wc -l"')[1])

    def test_a_map_keeps_the_inputs_that_it_edits(self):
        printed, _ = self.sh("echo old > a; allot map 'echo new > {}' ::: a; ls -A; cat a ~/.cache/allotment/map/.allot-replaced/*/$PWD/a*")
        self.assertEqual(printed, "a\nnew\nold\n")

    def test_a_path_outside_is_found_in_the_files_that_a_command_reads(self):
        self.sh("mkdir -p ../data lib; touch ../data/a; echo 'python3 -c \"import lib.conf\"' > go.sh; echo 'sh ./go.sh' > outer.sh")
        for text, note in [("'../data'", "../data is not sent"), ("# '../data'", ""), ("'/tmp/kept.txt'", "its /tmp is not yours"), ("'/tmp/a%d'", "")]:
            self.write("lib/conf.py", text)
            for command in ["run -- sh outer.sh", "job run --wait -- sh outer.sh", "map sh outer.sh ::: 1"]:
                said = self.sh(f"allot {command}")[1]
                self.assertEqual((note in said, "is not sent" in said or "mentions" in said), (True, bool(note)), said)
        self.assertIn("../data is not sent", self.sh("echo 'all: ../data/a' > Makefile; allot run --project . -- true")[1])

    def test_deliveries_to_a_file_of_another_user_take_turns(self):
        self.write("go.sh", "yes $1 | head -c 8000000 > big")
        printed, _ = self.sh(f"""for n in 1 2 3 4; do echo old > big; chown 77 big; chmod 666 big
            for it in A B; do {" ".join(AS_USER)} allot run --cpus 0.1 -- sh go.sh $it >&2 & done; wait
            for it in big* .allot-replaced/*/big*; do uniq $it; done | sort | xargs; rm -r big* .allot-replaced; done""")
        self.assertEqual(printed, "A B old\n" * 4)

    def test_a_file_that_cannot_be_kept_stays_and_an_open_one_keeps_its_writer(self):
        printed, said = self.sh(f"""echo old > a; mkdir .allot-replaced; chown 77 .allot-replaced
            {" ".join(AS_USER)} allot run -- sh -c 'echo new > a'; cat a a.~*; rm -r .allot-replaced
            chmod 2775 .; exec 3>> a; allot run -- sh -c 'echo new > a'; echo late >&3; cat a; stat -c %a .allot-replaced""")
        self.assertEqual(printed, "old\nnew\nnew\nlate\n2775\n")
        self.assertIn("a stays, because it cannot be replaced with a copy", said)

    def test_a_default_acl_applies_to_new_files_only_and_a_closed_directory_holds_back_no_others(self):
        self.sh("mkdir closed team; chown 77 closed; echo old > team/secret; chmod 640 team/secret")
        # This is `setfacl -d -m u::rwx,u:77:rwx,g::rx,m::rwx,o::rx team`.
        entries = [(1, 7, -1), (2, 7, 77), (4, 5, -1), (16, 7, -1), (32, 5, -1)]
        os.setxattr(self.top / "team", "system.posix_acl_default", b"\2\0\0\0" + b"".join(struct.pack("<HHi", *it) for it in entries))
        self.write("go.sh", "mkdir team/d; echo new | tee closed/f team/new > team/secret")
        printed, said = self.sh(f"! {' '.join(AS_USER)} allot run -- sh go.sh; stat -c %a team/*; chown 0 closed; allot project fetch >&2")
        self.assertEqual(printed, "775\n664\n640\n", said)
        self.assertNotIn("system.posix_acl_access", os.listxattr(self.top / "team/secret"))

    def test_an_absolute_path_gets_a_note_only_if_the_agent_lacks_it(self):
        self.sh("mkdir ../tables; touch ../tables/a.csv ../b.csv ../.ini")
        for path, name in [("$HOME/tables/*.csv", "tables"), ("~/b.csv", "b.csv"), ("~/.ini", ".ini"), ("~/none", None), ("/var/tmp", None), ("~/.cache/x", None)]:
            self.write("go.sh", f"cat {path}; true")
            _, said = self.sh("allot run -- sh go.sh")
            self.assertEqual(re.findall(r"mentions \S*/(\S+), which its agent does not have", said), [name] if name else [], said)

    def test_a_command_can_delete_earlier_results_but_no_file_of_the_user(self):
        self.write("make.sh", "mkdir -p d/e kept; touch a edited d/e/b kept/c")
        self.write("clean.sh", "rm -r a edited d kept mine")
        for command in ["allot run -- sh {}", "allot job run --wait -- sh {}", "allot map sh {} ::: 1"]:
            printed, said = self.sh(f"""touch mine; {command.format("make.sh")} >&2; echo 1 | tee edited > kept/mine
                {command.format("clean.sh")} >&2; find * -not -name '*.sh' | sort | xargs
                find .allot-replaced/* -type f -printf '%f\\n' | sort | xargs; rm -r .allot-replaced edited kept""")
            self.assertEqual(printed, "edited kept kept/mine mine\na b c\n", command)
            self.assertEqual(said.count("and yours stays"), 3, said)

    def test_the_deletion_of_a_directory_spares_the_results_that_were_left_out(self):
        self.write(".gitignore", "out/\n")
        printed, _ = self.sh("""allot run --project . -- sh -c 'mkdir out; seq 999999 > out/big; seq 9 > out/small'
            allot run --project . -- rm -r out; ls out""")
        self.assertEqual(printed, "big\n")

    def test_a_database_never_meets_the_journal_of_another_version(self):
        self.write("t.py", INSERT)
        commands = ["{}", "allot run -- {}", "allot job run --wait -- {}", "allot map {} ::: ENDING"]
        for command, mode in itertools.product(commands, ["wal", "delete"]):
            steps = [("a", "crash"), ("b", "close"), ("c", "crash"), ("d", "close")]
            line = command.format(f"python3 t.py {mode} VALUE" + " ENDING" * ("map" not in command))
            script = "".join(f"{line.replace('VALUE', value).replace('ENDING', ending)} >&2; " for value, ending in steps)
            self.assertEqual(self.sh(f"{script} {ROWS} r.db; rm r.db*")[0], "a b B c d D\n", (command, mode))
        printed, _ = self.sh(f"""id=$(submit -- python3 t.py wal a $WORK/gate); soon "allot logs $id | grep ready"
            allot job fetch $id >&2; touch $WORK/gate; allot job wait $id >&2; ls r.db*; {ROWS} r.db; rm r.db""")
        self.assertEqual(printed, "r.db\na A\n")
        printed, said = self.sh(f"""python3 t.py wal a crash; allot run -- python3 t.py wal b close >&2
            {ROWS} r.db; {ROWS} r.db.~*""")
        self.assertEqual(printed, "a\na b B\n")
        self.assertIn("r.db stays, because your journal beside it", said)

    def test_a_database_travels_with_its_journal_and_spares_one_that_it_has_not_seen(self):
        self.write("t.py", INSERT)
        self.write(".gitignore", "*.db*\n")
        count = "python3 -c 'import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute(\"select count(*) from t\").fetchone())'"
        commands = ["allot run -- {} r.db", "allot job run --wait --stdout out -- {} r.db >&2; cat out", "allot map {} ::: r.db"]
        for command, mode in itertools.product(commands, ["wal", "delete"]):
            printed, _ = self.sh(f"python3 t.py {mode} a crash; {command.format(count)}; rm r.db*")
            self.assertEqual(printed, "1\n", (command, mode))
        printed, said = self.sh(f"""python3 t.py wal a close >&2; id=$(submit -- sh -c 'python3 t.py wal b close; ls r.db')
            python3 t.py wal c crash; allot job wait $id >&2; {ROWS} r.db; {ROWS} r.db.~*""")
        self.assertEqual(printed, "a A c\na A b B\n")
        self.assertIn("r.db stays, because your journal beside it", said)

    def test_a_job_that_undoes_what_was_fetched_undoes_it_for_the_user(self):
        self.write("cfg", "1\n")
        self.write("go.sh", "sed -i.bak s/1/9/ cfg; mv f g; echo ready; until [ -e $1 ]; do sleep 0.1; done; mv cfg.bak cfg; mv g f")
        printed, _ = self.sh("""allot run --project . -- touch f; id=$(submit -- sh go.sh $WORK/undo); soon "allot logs $id | grep ready"
            allot job fetch $id >&2; echo $(cat cfg; ls); touch $WORK/undo; allot job wait $id >&2; echo $(cat cfg; ls)""")
        self.assertEqual(printed, "9 cfg cfg.bak g go.sh\n1 cfg f go.sh\n")

    def test_the_same_change_of_several_commands_has_a_note(self):
        self.write("go.sh", "echo ok >> tally; touch done")
        for command in ["allot job run --array 1-3 --wait -- sh go.sh", "allot map sh go.sh ::: 1 2 3"]:
            _, said = self.sh(f"{command}; rm tally")
            self.assertEqual(said.count("several commands wrote the same"), 1, said)

    def test_directories_keep_their_times_and_a_private_one_stays_private(self):
        self.write("go.sh", "stat -c %Y runs/* | xargs; touch runs/a/new; mkdir -m 700 own; touch own/f; touch -d @3000 own")
        for command in ["allot run -- sh go.sh", "allot map -j1 sh go.sh ::: 1 2"]:
            printed, _ = self.sh(f"""mkdir -p runs/a runs/b; touch runs/b/old; touch -d @2000 runs/a; touch -d @1000 runs/b
                {command} | uniq; stat -c "%a %Y" own; rm -r own runs""")
            self.assertEqual(printed, "2000 1000\n700 3000\n", command)

    def test_a_large_ignored_result_is_named_with_its_limit_and_its_directory(self):
        self.write(".gitignore", "ck/\n")
        self.write("go.sh", "mkdir -p ck; seq $1 999999 > ck/$(ls ck | wc -l)")
        _, said = self.sh("allot run -- sh go.sh 1; allot run -- sh go.sh 2")
        self.assertIn("ignored results are sent only up to 1 MiB", said)
        self.assertIn("the command did not get ck/0, so if it should add to that", said)
        self.assertIn("add `!/ck/`", said)

    def test_a_read_only_result_is_a_result(self):
        self.write(".gitignore", "r\n")
        self.write("go.sh", "cat r; rm -f r; echo $1 > r; chmod a-w r")
        # Root could mark a file that it may not write.
        run = "setpriv --bounding-set=-dac_override,-fowner allot run -- sh go.sh"
        self.assertEqual(self.sh(f"{run} 1; {run} 2; cat r*; stat -c %a r")[0], "1\n2\n444\n")

    def test_files_keep_the_order_of_their_times(self):
        self.write("go.sh", "[ a -nt b ] && [ b -nt c ] && [ c -nt link ] && stat -c %Y link")
        for command, ahead in itertools.product(["allot run -- sh go.sh", "allot map -j1 sh go.sh ::: 1 2 | uniq"], [0, 600]):
            touches = "".join(f"touch -d '{ahead} seconds' {name}; sleep 0.02; " for name in "cba")
            printed, _ = self.sh(f"ln -sf go.sh link; touch -h -d @1000 link; {touches} {command}")
            self.assertEqual(printed, "1000\n", (command, ahead))

    def test_each_job_of_an_array_gets_the_ignored_file_that_it_names(self):
        self.write(".gitignore", "*.fq\n")
        printed, _ = self.sh("seq 3 > s1.fq; seq 5 > s2.fq; allot job run --array 1-2 --wait -- sh -c 'wc -l < s%a.fq > n%a' >&2; cat n?")
        self.assertEqual(printed, "3\n5\n")

    def test_a_link_into_the_repository_is_left_out_or_sent_as_its_file(self):
        self.write(".git/annex/key", "data")
        printed, said = self.sh("ln -s .git/annex/key a; allot run -- cat a; allot run --project . -- true")
        self.assertEqual(printed, "data")
        self.assertIn("left out a (link out of the project)", said)

    def test_an_earlier_job_does_not_replace_the_result_of_a_later_one(self):
        self.write("go.sh", "echo $1 > out")
        printed, _ = self.sh("allot run -- sh go.sh 1; id=$(submit -- sh go.sh 2); allot run -- sh go.sh 1; allot job wait $id >&2; cat out out.~*")
        self.assertEqual(printed, "1\n2\n")

    def test_a_file_that_the_user_has_made_private_meanwhile_stays_private(self):
        printed, _ = self.sh("echo 1 > f; id=$(submit -- sed -i s/1/2/ f); chmod 600 f; allot job wait $id >&2; cat f; stat -c %a f")
        self.assertEqual(printed, "2\n600\n")

    def test_duckdb_travels_with_its_journal(self):
        self.write(".gitignore", "*.wal\n")
        self.write("t.py", """
            import duckdb, os, sys
            db = duckdb.connect(sys.argv[1])
            db.execute(f"create table if not exists t(x text); insert into t values('{sys.argv[2]}')")
            print(*(x for x, in db.execute("select x from t").fetchall()), flush=True)
            if sys.argv[2].isupper():
                os._exit(0)
            db.close()
            """)
        commands = ["allot run --mem 512 -- {}", "allot job run --mem 512 --wait -- {}", "allot map --mem 512 {} ::: 1"]
        for command in commands:
            script = "".join(f"{command.format(f'$PYTHON t.py r.duckdb {it}')} >&2; " for it in "AbCd")
            self.assertEqual(self.sh(f"{script} $PYTHON t.py r.duckdb e; rm r.duckdb*")[0], "A b C d e\n", command)
        printed, said = self.sh("""$PYTHON t.py r.duckdb A; allot run --mem 512 -- $PYTHON t.py r.duckdb b
            $PYTHON t.py r.duckdb c; mv r.duckdb.~* other.duckdb; $PYTHON t.py other.duckdb d""")
        self.assertEqual(printed, "A\nA b\nA c\nA b d\n")
        self.assertIn("r.duckdb stays, because your journal beside it", said)

    def test_a_file_that_is_written_anew_keeps_to_the_users_umask(self):
        self.write("go.sh", "echo 2 > f.new; mv f.new f; chmod +x g; touch h; chmod 664 h")
        for command in ["allot run -- sh go.sh", "allot job run --wait -- sh go.sh", "allot map sh go.sh ::: 1"]:
            printed, _ = self.sh(f"umask 077; touch f g; {command} >&2; stat -c %a f g h | xargs; rm f g h")
            self.assertEqual(printed, "600 700 664\n", command)

    def test_an_ignored_link_that_is_a_result_stays_a_link_if_it_is_named(self):
        self.write(".gitignore", "latest\n")
        self.assertEqual(self.sh("touch a; allot run -- ln -s a latest; allot run -- readlink latest")[0], "a\n")

    def test_a_subdirectory_says_that_it_lacks_its_repository(self):
        self.write("tests/go.sh", "true")
        _, said = self.sh("git init -q; allot run -- sh tests/go.sh; cd tests; allot run -- sh go.sh")
        self.assertEqual(said.count(f"without the rest of the repository {self.top},"), 1, said)

    def test_an_absolute_link_into_the_project_is_replaced(self):
        self.write("go.sh", "touch $1.pt; ln -sfn $PWD/$1.pt latest")
        printed, _ = self.sh("allot run -- sh go.sh 1; allot run -- sh go.sh 2; allot map sh go.sh ::: 3; readlink latest*")
        self.assertEqual(printed, f"{self.top}/3.pt\n")

    def test_damage_that_leaves_a_cached_files_times_is_repaired(self):
        self.write("data", "good")
        self.write("damage.py", """
            import glob, mmap, os, subprocess, time
            def run():
                print(subprocess.run(["allot", "run", "--", "cat", "data"], capture_output=True, text=True).stdout)
            run()
            [path] = [it for it in glob.glob(os.environ["WORK"] + "/cluster/**/project-cache/*/data", recursive=True) if os.path.isfile(it)]
            with open(path, "r+b") as file:
                mapped = mmap.mmap(file.fileno(), 0)
            # Only the first write to a page changes the file's times, and the next run notices that one.
            mapped[:] = b"good"
            time.sleep(1.1)
            run()
            mapped[:] = b"evil"
            time.sleep(1.1)
            run()
            """)
        self.assertEqual(self.sh("python3 damage.py")[0], "good\n" * 3)


class SmallDisk(Cluster):
    setup = "mkdir -p {data}/agent-1; mount -t tmpfs -o size=100m small {data}/agent-1"

    def test_results_come_back_although_the_agent_has_no_room_to_pack_them(self):
        self.write("go.sh", "seq 8000000 > big")
        for command in ["allot run --mem 512 -- sh go.sh", "allot job run --mem 512 --wait -- sh go.sh"]:
            self.sh(f"{command}; seq 8000000 | cmp big; rm big")
            # The files are still in the sandbox, and the next command needs their room.
            self.sh(f"nsenter --mount --target {self.cluster.pid} sh -ec 'rm $(find $WORK/cluster/agent-1 -name big)'")


class Executor(Cluster):
    def python(self, text):
        self.write("main.py", "from allotment import Executor\nfrom pathlib import Path\nimport os\n" + textwrap.dedent(text))
        return self.sh("$PYTHON main.py")

    def test_the_user_hears_of_the_files_of_a_killed_call_and_of_a_killed_program(self):
        self.write("main.py", """
            import os, signal, time
            from allotment import Executor
            pool = Executor(1, cpus=0.1, mem=128, retries=0)
            print(type(pool.submit(lambda: len(b"x" * (400 << 20))).exception()).__name__, flush=True)
            pool.submit(time.sleep, 600)
            os.kill(os.getpid(), signal.SIGTERM)
            """)
        printed, said = self.sh("! $PYTHON main.py")
        self.assertNotEqual(printed, "NoneType\n")
        self.assertIn("the files of unfinished calls may be incomplete", said)
        self.assertIn("the program was killed, so its workers stop", said)
        self.assertNotIn("killed", self.python("Executor(1, cpus=0.1, mem=128).submit(int)")[1])

    def test_a_call_that_gets_the_path_of_an_ignored_file_has_a_note(self):
        self.write(".gitignore", "data/\n")
        self.write("data/a.fq", "")
        _, said = self.python("""
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(Path.touch, Path("data/new.txt")).result()
                list(pool.map(os.path.exists, ["data/a.fq", "data/none.csv", "main.py", "0.5"]))
            """)
        self.assertEqual(re.findall(r"a call gets (\S+), which was not sent", said), ["data/a.fq"], said)

    def test_an_executor_in_a_subdirectory_says_that_it_lacks_the_rest_of_the_repository(self):
        self.sh("git init -q ..")
        _, said = self.python("Executor(1, cpus=0.1, mem=128).submit(int).result()")
        self.assertIn("without the rest of the repository", said)

    def test_a_path_outside_is_found_in_settings_and_in_a_pattern_and_when_the_call_creates_it(self):
        self.sh("for it in a b c d e; do mkdir -p ../$it/in; done")
        _, said = self.python("""
            import argparse, functools
            def outside(name):
                return f"{Path.home()}/{name}/in"
            with Executor(1, cpus=0.1, mem=128) as pool:
                for value in ({"k": outside("a")}, argparse.Namespace(k=outside("b")), outside("c") + "/*.txt"):
                    pool.submit(repr, value).result()
                pool.submit(functools.partial(repr, outside("d"))).result()
                pool.submit(os.makedirs, outside("e")).result()
            """)
        self.assertEqual(re.findall(r"a call (\w+) \S+/(\w)/in", said), [*zip(["gets"] * 4, "abcd", strict=True), ("has", "e")], said)

    def test_a_protected_file_that_comes_later_is_named(self):
        _, said = self.python("""
            import allotment, os
            os.chmod(".", 0o2775)
            with allotment.Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(int).result()
                Path("late").touch(0o640)
                os.chown("late", -1, 77)
                pool.submit(int).result()
            """)
        self.assertIn("an ACL protects late", said)

    def test_a_path_outside_that_a_call_gets_and_a_stale_memory_map_get_a_note(self):
        self.write("../data/a.csv", "1")
        self.write("counts", "1")
        printed, said = self.python("""
            import glob, mmap, sys
            with Executor(1, cpus=0.1, mem=128) as pool, open("counts", "rb") as file:
                print(*pool.map(os.path.exists, [sys.executable, os.path.abspath("counts"), "/no/such/file"]))
                print(pool.submit(glob.glob, "*", root_dir=Path.cwd().with_name("da" + "ta")).result())
                mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
                pool.submit(Path("counts").write_text, "2").result()
            """)
        self.assertEqual(printed, "True True False\n[]\n")
        self.assertEqual(re.findall(r"a call \w+ ([^,]+)", said), [f"{self.home}/data", "changed counts"], said)

    def test_the_file_of_a_crashed_attempt_that_its_retry_finds_comes_back(self):
        printed, _ = self.python("""
            def train():
                if not Path("model").exists():
                    Path("model").write_text("weights")
                    os._exit(1)
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(train).result()
                print(Path("model").read_text())
            """)
        self.assertEqual(printed, "weights\n")

    def test_a_log_that_a_worker_keeps_open_loses_no_line(self):
        printed, _ = self.python("""
            import logging
            def work(n):
                logging.basicConfig(filename="work.txt", format="%(message)s")
                logging.error(n)
            with Executor(1, cpus=0.1, mem=256) as pool:
                for n in range(0, 6, 2):
                    pool.submit(work, n).result()
                    with open("work.txt", "a") as file:
                        print(n + 1, file=file)
            print(*Path("work.txt").read_text().split())
            """)
        self.assertEqual(printed, "0 1 2 3 4 5\n")

    def test_a_log_that_the_caller_keeps_open_loses_no_line(self):
        printed, _ = self.python("""
            def work(n):
                with open("work.txt", "a") as file:
                    print(n, file=file)
            with open("work.txt", "a") as file, Executor(1, cpus=0.1, mem=256) as pool:
                for n in range(0, 6, 2):
                    pool.submit(work, n).result()
                    print(n + 1, file=file, flush=True)
            print(*Path("work.txt").read_text().split())
            """)
        self.assertEqual(printed, "0 1 2 3 4 5\n")

    def test_a_memory_map_and_a_database_that_a_worker_keeps_open_come_back(self):
        printed, said = self.python("""
            import contextlib, mmap, sqlite3
            def start():
                global mapped, db
                with open("counts", "r+b") as file:
                    mapped = mmap.mmap(file.fileno(), 0)
                db = sqlite3.connect("r.db")
                db.executescript("pragma journal_mode=wal; create table t(x)")
            def work(n):
                mapped[n] = n + 1
                db.executescript("insert into t values(1)")
            Path("counts").write_bytes(bytes(4))
            with Executor(1, initializer=start, cpus=0.1, mem=256) as pool:
                for n in range(4):
                    pool.submit(work, n).result()
                    with contextlib.closing(sqlite3.connect("r.db")) as own:
                        print(sum(Path("counts").read_bytes()), *own.execute("select count(*) from t").fetchone())
            """)
        self.assertEqual(printed, "1 1\n3 2\n6 3\n10 4\n", said)

    def test_a_call_sees_the_callers_changes_and_the_other_calls_files(self):
        self.write(".gitignore", "out/\n*.log\n")
        printed, said = self.python("""
            import hashlib, random, shutil, time
            def tree():
                paths = (it for it in Path(__file__).parent.rglob("*") if it.is_file() and "__pycache__" not in it.parts)
                return {str(it): hashlib.sha256(it.read_bytes()).hexdigest() for it in paths if it.suffix != ".log"}
            def write(name, length, seed):
                Path(name).parent.mkdir(parents=True, exist_ok=True)
                with open(name, "ab") as file:
                    file.write(random.Random(seed).randbytes(length))
            def slow_tree(_):
                time.sleep(0.05)
                return os.environ["MESOS_SANDBOX"], tree()
            rng, workers = random.Random(1), set()
            with Executor(3, cpus=0.1, mem=256) as pool:
                list(pool.map(time.sleep, [1.5] * 3))
                for n in range(40):
                    name, length = rng.choice(["a", "b", "d/a", "d/e/a", "f/a"]), rng.choice([0, 9, 9, 1 << 20, 3_500_000])
                    step = rng.randrange(5)
                    if step == 0:
                        shutil.rmtree("d", ignore_errors=True)
                    elif step == 1:
                        write(name, length, n)
                    elif step == 2 and os.path.exists("f"):
                        os.rename("f", f"g{n}")
                    else:
                        pool.submit(write, rng.choice(["", "out/"]) + name, length, n).result()
                    for worker, seen in pool.map(slow_tree, range(4)):
                        workers.add(worker)
                        assert seen == tree(), (n, step, set(seen.items()) ^ set(tree().items()))
                pool.submit(write, "out/brief", 1, 0).result()
                os.remove("out/brief")
                assert all(seen == tree() for _, seen in pool.map(slow_tree, range(9)))
                write("mine.log", 1, 0)
                pool.submit(int).result()
            print(len(workers) > 1, list(Path().rglob("*~")))
            """)
        self.assertEqual(printed, "True []\n")
        self.assertIn("mine.log has changed, but is left out (ignored)", said)

    def test_a_file_that_the_caller_keeps_open_is_rewritten_in_place(self):
        printed, _ = self.python("""
            import sqlite3
            def work():
                Path("log").write_text("reset\\n")
                with sqlite3.connect("r.db") as db:
                    db.execute("insert into t values(1)")
            own = sqlite3.connect("r.db")
            own.executescript("create table t(x)")
            with open("log", "a") as log, Executor(1, cpus=0.1, mem=256) as pool:
                print("a long start", file=log, flush=True)
                pool.submit(work).result()
                print("end", file=log)
            print(*own.execute("select count(*) from t").fetchone(), *Path("log").read_text().split())
            """)
        self.assertEqual(printed, "1 reset end\n")

    def test_the_user_hears_of_a_file_that_a_worker_may_not_have_flushed(self):
        _, said = self.python("""
            def start():
                global rows
                rows = open("rows.csv", "w")
            with Executor(1, initializer=start, cpus=0.1, mem=128) as pool:
                list(pool.map(abs, range(9)))
            """)
        self.assertEqual(said.count("a worker keeps rows.csv open"), 1, said)

    def test_a_file_that_cannot_be_delivered_takes_no_other_with_it(self):
        self.write("main.py", """
            import os
            from allotment import Executor
            with Executor(1, cpus=0.1, mem=128) as pool:
                print(pool.submit(os.system, "touch out/a z; rm mine").exception(), os.path.exists("z"))
            """)
        printed, said = self.sh("touch mine; mkdir out; unshare --mount sh -ec 'mount --bind -o ro out out; $PYTHON main.py'")
        self.assertRegex(printed, "cannot deliver out/a.* True")
        self.assertIn("deleted its copy of mine", said)

    def test_the_user_hears_of_work_that_a_worker_does_not_finish(self):
        _, said = self.python("""
            import atexit, threading, time
            from concurrent.futures import ThreadPoolExecutor
            def clean():
                global threads
                threads = ThreadPoolExecutor()
                threads.submit(int).result()
                __import__("logging")
            def wait():
                time.sleep(600)
            def leave():
                atexit.register(print)
                threading.Thread(target=wait).start()
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(clean).result()
                os.write(2, b"then")
                pool.submit(leave).result()
                future = pool.submit(wait)
                while not future.running():
                    time.sleep(0.02)
                pool.terminate_workers()
            """)
        self.assertRegex(said, "^then.*atexit handlers.*\n.*left a thread running.*\n.*unfinished calls may be incomplete, or not come back\n$")

    def test_a_call_sees_that_the_caller_has_touched_a_file(self):
        printed, _ = self.python("""
            import time
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(os.system, "touch in; sleep 0.05; touch out").result()
                time.sleep(0.05)
                Path("in").touch()
                print(pool.submit(os.system, "[ in -nt out ]").result())
            """)
        self.assertEqual(printed, "0\n")

    def test_a_call_sees_the_callers_memory_map_and_database_and_what_stays_after_a_deletion(self):
        printed, said = self.python("""
            import contextlib, logging, mmap, sqlite3
            def read():
                with contextlib.closing(sqlite3.connect("r.db")) as db:
                    return sum(Path("counts").read_bytes()), *db.execute("select count(*) from t").fetchone()
            logging.basicConfig(filename="../run.log")
            Path("counts").write_bytes(bytes(4))
            with Executor(1, cpus=0.1, mem=256) as pool, open("counts", "r+b") as file:
                mapped, own = mmap.mmap(file.fileno(), 0), sqlite3.connect("r.db")
                own.executescript("pragma journal_mode=wal; create table t(x)")
                for n in range(3):
                    mapped[n] = 1
                    own.executescript("insert into t values(1)")
                    print(*pool.submit(read).result(), *pool.submit(read).result())
                pool.submit(os.remove, "main.py").result()
                print(pool.submit(os.path.exists, "main.py").result())
            """)
        self.assertEqual(printed, "1 1 1 1\n2 2 2 2\n3 3 3 3\nTrue\n")
        self.assertIn("deleted its copy of main.py", said)

    def test_a_call_sees_a_large_memory_map_without_a_flush_and_a_checkpoint_has_a_note(self):
        printed, said = self.python("""
            import mmap
            def read(_):
                return Path("big").read_bytes()[0]
            Path("big").write_bytes(bytes(17 << 20))
            with Executor(1, cpus=0.1, mem=256, checkpoint="done") as pool, open("big", "r+b") as file:
                mapped = mmap.mmap(file.fileno(), 0)
                for n in (1, 2, 3):
                    mapped[0] = n
                    print(pool.submit(read, n).result())
            with Executor(1, cpus=0.1, mem=256, checkpoint="done") as pool:
                print(*pool.map(read, [1, 2]))
            """)
        self.assertEqual((printed, said.count("the calls that the checkpoint has do not run")), ("1\n2\n3\n1 2\n", 1))

    def test_workers_start_in_the_directory_of_the_first_call(self):
        for directory, expected in [("new", "mine theirs\n"), ("../other", "mine\n")]:
            printed, said = self.python(f"""
                Path("out").write_text("mine")
                with Executor(1, cpus=0.1, mem=128) as pool:
                    os.mkdir("{directory}")
                    os.chdir("{directory}")
                    pool.submit(Path("out").write_text, "theirs").result()
                print(*(it.read_text() for it in (Path(__file__).with_name("out"), Path("out")) if it.exists()))
                """)
            self.assertEqual((printed, "which was not sent" in said), (expected, directory != "new"))

    def test_the_other_version_of_a_conflict_has_one_note(self):
        self.write(".gitignore", "out*\n")
        self.write("out", "mine")
        _, said = self.python("""
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(Path("out").write_text, "theirs").result()
                pool.submit(int).result()
            """)
        self.assertEqual(said.count("out.~"), 1, said)

    def test_the_user_hears_that_workers_keep_an_edited_module(self):
        self.write("helper.py", "def value(): return 1")
        self.write("later.py", "value = 1")
        printed, said = self.python("""
            import helper
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(helper.value).result()
                Path("helper.py").write_text("def value(): return 2")
                Path("later.py").write_text("value = 2")
                print(pool.submit(lambda: __import__("later").value).result())
            """)
        self.assertEqual(printed, "2\n")
        self.assertIn("helper.py has changed, but the workers that have imported it keep the old code", said)
        self.assertNotIn("later.py", said)
        printed, said = self.python("""
            import helper, importlib
            with Executor(1, cpus=0.1, mem=128) as pool:
                pool.submit(helper.value).result()
                Path("helper.py").write_text("def value(): return 30")
                print(pool.submit(lambda: importlib.reload(helper).value()).result())
            """)
        self.assertEqual((printed, said), ("30\n", ""))

    def test_dask_reads_and_writes_by_absolute_paths(self):
        self.write("in.txt", "1\n2\n")
        printed, _ = self.python("""
            import dask.bag
            with Executor(2, cpus=0.1, mem=512) as pool, dask.config.set(scheduler=pool):
                dask.bag.read_text("in.txt").map(lambda it: str(int(it) * 2)).to_textfiles("out/*.txt")
                print(dask.bag.read_text("out/*.txt").map(int).sum().compute())
            """)
        self.assertEqual(printed, "6\n")

    def test_an_edit_between_many_calls_is_kept(self):
        printed, _ = self.python("""
            import allotment
            with allotment.Executor(1, cpus=0.1, mem=128) as pool:
                for n in range(15):
                    if n == 13:
                        Path("f").write_text("edited")
                    pool.submit(Path.write_text, Path("f"), str(n)).result()
            print([it.read_text() for it in Path(".allot-replaced").glob("*/f*")].count("edited"))
            """)
        self.assertEqual(printed, "1\n")

    def test_a_dask_task_that_returns_a_memory_map_has_written_its_file(self):
        printed, _ = self.python("""
            import numpy as np
            from allotment.dask import AllotmentCluster
            def fill(n):
                rows = np.load("grid.npy", mmap_mode="r+")
                rows[n] = n + 1
                rows.flush()
                return rows
            np.save("grid.npy", np.zeros(4, int))
            with AllotmentCluster(2, cpus=0.1, mem="1g") as cluster, cluster.get_client() as client:
                client.wait_for_workers(2)
                kept = []
                for n, worker in enumerate([*client.nthreads()] * 2):
                    kept.append(client.submit(fill, n, workers=worker))
                    kept[-1].result()
                    print(*np.load("grid.npy"))
            """)
        self.assertEqual(printed, "1 0 0 0\n1 2 0 0\n1 2 3 0\n1 2 3 4\n")

    def test_the_tasks_of_a_dask_cluster_see_current_files(self):
        printed, _ = self.python("""
            import dask, dask.dataframe as dd
            from allotment.dask import AllotmentCluster
            from distributed import get_worker
            def write(name, text):
                Path(name).write_text(text)
                return name
            with AllotmentCluster(2, cpus=0.1, mem="1g") as cluster, cluster.get_client() as client:
                client.wait_for_workers(2)
                for n in (1, 20):
                    Path("in.csv").write_text("x\\n" + f"{n}\\n" * 100)
                    dd.read_csv("in.csv", blocksize=50).to_csv(f"out{n}/*.csv", index=False)
                    print(dd.read_csv(f"out{n}/*.csv").x.sum().compute())
                first, second = client.nthreads()
                assert client.submit(lambda: get_worker().address).result() in (first, second)
                for n in range(20):
                    with dask.annotate(workers=first):
                        written = dask.delayed(write)("passed", str(n))
                    with dask.annotate(workers=second):
                        read = dask.delayed(lambda it: Path(it).read_text())(written)
                    assert read.compute(optimize_graph=False) == str(n)
            print([it for it in Path().rglob("*~") if it.parts[0] != ".allot-replaced"])
            """)
        self.assertEqual(printed, "100\n2000\n[]\n")
