"""`allot map` beside GNU parallel, and its job log."""

import json
import os
import random
import shlex
import signal
import subprocess

from cluster import eventually
from functions import FunctionsTest

PARALLEL = "LC_ALL=C parallel --will-cite --keep-order"
NAMES = [
    "a b.txt",
    "$(x);'\".c",
    "é{}.tar.gz",
    ".hidden",
    "-n",
    "d.e/f",
    "d.e/g.h",
    "*",
    "a\\b",
    "t\tu",
    "#!&|<>~",
    " s ",
]
PATHS = ["/h", "i/j/", "k//l.", "./m.n", "..", "o/.p", "q=1,2"]
STRINGS = ["{}", "{.}", "{/}", "{//}", "{/.}", "{#}"]


def generated_line(seed):
    """The flags, command and inputs of a command line that both programs accept, and its stdin."""
    choose = random.Random(seed)

    def values():
        return choose.sample(NAMES + PATHS, choose.randint(1, 5))

    flags = choose.choice(["", "", "-n2", "-N2", "-m -j2", "-X -j2", "--xargs", "--link"])
    n_sources = 2 if flags == "--link" else choose.choice([0, 1, 1] if flags else [0, 1, 2, 3])
    positions = range(1, 1 + (2 if flags == "-N2" else n_sources if n_sources > 1 else 0))
    strings = STRINGS + [f"{{{n}{end}}}" for n in positions for end in ("", ".", "/", "//", "/.")]
    words = [
        choose.choice(["", "x", "y/"]) + it + choose.choice(["", ".z"])
        for it in choose.sample(strings, choose.randint(0, 3))
    ]
    show = f"./show {' '.join(words)}"
    command = choose.choice([show, f"{show} '2>&1' '|' cat '&&' ./show", shlex.quote(f"{show} | cat; ./show")])
    # In a tag, the {#} of GNU parallel depends on timing.
    flags += choose.choice(["", "", " --tag", " --tagstring {.}:{/}"])
    sources = "".join(f" ::: {shlex.join(values())}" for _ in range(n_sources))
    end = "\0" if not sources and choose.random() < 0.5 else "\n"
    stdin = "".join(it + end for it in values() + ["new\nline"] * (end == "\0") if not sources)
    return f"{flags} {'-0' * (end == chr(0))} {command}{sources}", stdin


class Parallel(FunctionsTest):
    def setUp(self):
        subprocess.check_call("rm -rf ./*", shell=True, cwd=self.alpha.home)
        self.alpha.write("show", "#!/bin/sh\nprintf '<%s>' \"$@\"; echo", 0o755)

    def test_generated_command_lines_print_the_same(self):
        for seed in range(int(os.environ.get("ALLOT_TEST_LINES", 30))):
            line, stdin = generated_line(seed)
            with self.subTest(line, stdin=stdin):
                self.assertEqual(
                    self.alpha.sh(f"allot map --no-transfer {line}", stdin), self.alpha.sh(f"{PARALLEL} {line}", stdin)
                )

    def test_awkward_files_leave_the_same_tree(self):
        trees = []
        for directory, program in [("theirs", PARALLEL), ("ours", "allot map")]:
            for name in [*NAMES, "new\nline", os.fsdecode(b"caf\xe9")]:
                self.alpha.write(f"seed/{name}", os.fsencode(name))
            self.alpha.sh(f"cp -r seed {directory}; mkdir {directory}/out")
            for command in [
                "'gzip -nc {} > {.}.{#}.gz'",
                "cp {} out/{/}",
                "sed -i s/^/x/",
                "'mkdir -p n/{#}; ln -s {} n/{#}/l; chmod +x {}'",
            ]:
                self.alpha.sh(
                    f"cd {directory}; (cd ../seed; find . -type f -print0 | sort -z) | {program} -0 {command}"
                )
            listing = r"find . -printf '%p %y %m %l\n' -type f -exec sha256sum {} \; | sort | cat -v"
            trees.append(self.alpha.sh(f"cd {directory}; {listing}"))
        self.assertEqual(*trees)

    def test_failures_keep_their_output_and_halt_alike(self):
        self.alpha.write("a", "x\n")
        self.alpha.write("b", "y\n")
        counted = f"'echo >> {self.shared}/runs; grep -c x {{}}' ::: a b"
        self.assertEqual(self.alpha.run(f"allot map {counted}", code=1)[0], "1\n0\n")
        out, err = self.alpha.run(f"allot map --success-codes 0,1 {counted}")
        self.assertEqual(out, "1\n0\n")
        self.assertRegex(err, "^sending only the files that each command names.*\n$")
        self.assertEqual((self.shared / "runs").read_text(), "\n" * 4)
        for policy, code in [("now,fail=1", 3), ("soon,fail=1", 3), ("now,success=2", 0), ("soon,done=1", 0)]:
            line = f"-j1 --halt {policy} 'echo {{}}; exit {{}}' ::: 0 3 0 4 0"
            with self.subTest(policy):
                self.assertEqual(
                    self.alpha.run(f"allot map {line}", code=code)[0],
                    self.alpha.run(f"{PARALLEL} {line}", code=code)[0],
                )

    def test_the_job_log_is_gnu_parallels(self):
        line = "--joblog LOG 'test {} != \"a b\"' ::: 1 'a b' 3"
        self.alpha.run(f"{PARALLEL} {line.replace('LOG', 'theirs')}", code=1)
        self.alpha.run(f"allot map {line.replace('LOG', 'ours')}", code=1)
        self.assertEqual(*[self.alpha.sh(f"cut -f 1,7- {log} | sort") for log in ("ours", "theirs")])
        self.assertEqual(
            self.alpha.run(f"{PARALLEL} --resume-failed --dry-run {line.replace('LOG', 'ours')}")[0].count("\n"), 1
        )

    def test_a_rerun_does_only_what_is_missing_or_failed(self):
        script = f"cd {self.shared}; echo $1 >> ran; case $1 in 2) until [ -e go ]; do sleep 0.1; done;; 9) [ -e go ] || exit;; esac; echo $1"
        self.alpha.write("item.sh", script)
        line, log = "allot map --joblog log --resume sh item.sh ::: $(seq 20)", self.alpha.home / "log"
        for how in (signal.SIGINT, signal.SIGKILL):
            self.alpha.sh(f"rm -f log log.results {self.shared}/go {self.shared}/ran")
            with self.alpha.start(f"exec {line}") as process:
                eventually("all but one have finished", lambda: log.exists() and log.read_text().count("\n") == 20)
                self.assertEqual(process.stdout.readline(), "1\n")
                process.send_signal(how)
                self.assertEqual(process.communicate()[0], "")
            # A machine that loses power may leave half a record.
            self.alpha.sh(f"printf '2\\t:' >> log; printf abc >> log.results; touch {self.shared}/go")
            self.assertEqual(self.alpha.sh(line), self.alpha.sh("seq 2 20"))
            self.assertEqual(sorted(map(int, (self.shared / "ran").read_text().split())), sorted([*range(1, 21), 2, 9]))
            self.assertEqual(
                [self.alpha.sh(line), self.alpha.sh(line.replace("resume", "replay"))], ["", self.alpha.sh("seq 20")]
            )

    def test_ctrl_c_without_a_job_log_prints_the_finished_results(self):
        with self.alpha.start("exec allot map --eta 'sleep {}; echo {#}' ::: 600 0 0") as process:
            eventually("two have finished", lambda: "2/3" in process.stderr.readline())
            process.send_signal(signal.SIGINT)
            out, err = process.communicate()
        self.assertEqual([out, process.returncode], ["2\n3\n", 130])
        self.assertIn("item 1 has not finished", err)
        with self.alpha.start("exec allot map --unordered 'sleep {}; echo {#}' ::: 600 0") as process:
            self.assertEqual(process.stdout.readline(), "2\n")
            process.terminate()

    def test_large_and_binary_results_arrive_whole(self):
        command = "'seq {} 3000000 | tee {}.txt; printf \"\\377\"' ::: 1 2"
        digests = [
            self.alpha.sh(f"{it} {command} | sha256sum; sha256sum ?.txt; rm ?.txt") for it in ("allot map", PARALLEL)
        ]
        self.assertEqual(*digests)
        self.assertEqual(json.loads(self.alpha.sh("allot map -o json printf ::: '\\377'"))["result_base64"], "/w==")
        self.alpha.write("large.py", "def handler(n, context): return 'x' * n")
        self.assertEqual(self.alpha.sh("allot map --code large.py | wc -c", "20000000"), "20000003\n")

    def test_each_item_has_a_clean_directory_and_no_file_is_lost(self):
        out, err = self.alpha.run("allot map -j1 'ls -A; echo {} > same' ::: 1 2")
        self.assertEqual([out, self.alpha.sh("cat same same.~2~")], ["", "1\n2\n"])
        self.assertIn("same.~2~", err)
