"""`allot map`, and the typed map of Rust programs."""

import contextlib
import json
import os
import pty
import shutil
import signal
import termios

from cluster import eventually
from functions import ROOT, FunctionsTest, pids

ECHO = "def handler(event, context): return event"


class Map(FunctionsTest):
    # As after `allot setup`, the framework has the master's name, which its certificate cannot have.
    master_flags = ("--ip=0.0.0.0", "--hostname=127.0.0.2")
    flags = ("--ip=0.0.0.0", "--advertise=http://127.0.0.2:7090")

    def test_a_command_prints_what_a_shell_loop_prints(self):
        shutil.copytree(ROOT / "examples/text", self.alpha.home / "parts")
        for name in ["a b", "$(x);'\"", "é{}", ".hidden"]:
            self.alpha.write(f"parts/{name}.txt", "one two")
        self.alpha.write("count", '#!/bin/sh\nwc -w "$1"\n', 0o755)
        expected = self.alpha.sh('for part in parts/*.txt; do ./count "$part"; done')
        for flags in ["--input 'parts/*.txt'", "--shared --input parts/*.txt"]:
            self.assertEqual(self.alpha.run(f"allot map {flags} -- ./count {{}}")[0], expected)
        self.assertEqual(self.alpha.sh("allot map -- echo '<{}>'", "\ufeffa b\r\n\r\nc"), "<a b>\n<c>\n")
        self.assertEqual(self.alpha.sh("allot map -- expr {} '>' 1", "2"), "1\n")
        self.assertEqual(self.cluster.list("function"), ())

    def test_a_pattern_matches_names_that_are_not_utf8(self):
        for name in [b"a/caf\xe9.txt", b"\xe9/b/c.txt"]:
            self.alpha.write("latin/" + os.fsdecode(name), "x")
        self.assertEqual(self.alpha.sh("allot map --input 'latin/**/*.txt' -- cat"), "xx")

    def test_a_function_takes_files_and_lines(self):
        self.alpha.write("echo.py", ECHO)
        for name, contents in [("1.json", '{\n"a": 1\n}'.encode("utf-16")), ("2.jsonl", "2\n3\n"), ("3.bin", b"\xff")]:
            self.alpha.write(f"events/{name}", contents)
        results = map(json.loads, self.alpha.sh("allot map --code echo.py --input 'events/*'").splitlines())
        self.assertEqual(
            [*results], [{"a": 1}, 2, 3, {"path": "events/3.bin", "body": "/w==", "isBase64Encoded": True}]
        )

    def test_failed_inputs_are_retried_and_reported(self):
        script = (
            f"cd {self.shared}; echo >> $1; [ $(wc -l < $1) -ge $1 ] && echo $1 || {{ echo too early >&2; exit 7; }}"
        )
        self.alpha.write("flaky.sh", script)
        out, err = self.alpha.run("allot map --retries 2 -- sh flaky.sh", "3\n4\n1\n", code=1)
        self.assertEqual(out, "3\n1\n")
        self.assertRegex(err, "too early\nerror: input 4 failed: .*exit status 7\nnote: a command ran more than once.*\nerror: 1 of 3 inputs failed")
        self.alpha.deploy("f", "--cpus 2")
        events = [str(n) for n in range(2000)]
        events[700], events[1400] = "os._exit(1)", "'x' * (400 << 20)"
        out, _ = self.alpha.run("allot map --function f --retries 0", "\n".join(map(json.dumps, events)), code=1)
        failed = {n: json.loads(line)["errorType"] for n, line in enumerate(out.splitlines()) if line != str(n)}
        self.assertEqual((out.count("\n"), failed), (2000, {700: "Runtime.ExitError", 1400: "Runtime.OutOfMemory"}))

    def test_bad_input_names_its_cause(self):
        self.alpha.write("large", b"x" * 7_000_000)
        self.alpha.write("echo.py", ECHO)
        self.alpha.write("needy.py", "import missing\n" + ECHO)
        self.alpha.sh("echo mine > notes")
        for arguments, code, words in [
            ("--input 'none/*' -- cat", 2, "no file matches"),
            ("--input large -- cat", 2, "--shared"),
            ("--input ../ca.pem -- cat", 2, "outside this directory"),
            ("-- ./missing", 2, "./missing"),
            ("-- echo '{%}'", 2, "{%} is not supported"),
            ("-j+2 -- echo", 2, "use a number"),
            ("--halt sometime -- echo", 2, "now,fail=1"),
            ("--resume -- echo", 2, "--joblog"),
            ("--resume --joblog notes -- echo", 2, "job log"),
            ("-- echo :::: missing", 2, "missing"),
            ("-- missing", 1, "the map cannot start"),
            ("--code needy.py", 1, "No module named 'missing'"),
            ("--code echo.py", 2, "stdin:2 is not JSON"),
            ("--function missing", 3, "not found"),
            ("--function missing --mem 1g", 2, "--mem"),
        ]:
            self.assertIn(words, self.alpha.run(f"allot map {arguments}", "1\nx\n", code)[1])

    def test_killed_workers_and_a_killed_framework_lose_and_repeat_no_result(self):
        self.alpha.deploy("echo", "--cpus 2", ECHO)
        with self.alpha.start("seq 0 39999 | allot map --function echo") as process:
            for n in range(40000):
                self.assertEqual(process.stdout.readline(), f"{n}\n")
                if n == 5000:
                    self.cluster.kill("functions")
                    self.start_framework()
                if n % 3000 == 0:
                    for pid in pids("function-worker --")[:1]:
                        with contextlib.suppress(ProcessLookupError):
                            os.kill(pid, signal.SIGKILL)
            self.assertEqual((process.stdout.read(), process.wait()), ("", 0))

    def test_a_worker_that_is_asked_to_stop_does_not_interrupt_its_input(self):
        self.alpha.write("slow.sh", "trap 'echo partial; exit' TERM; sleep 1.01; echo $1")
        process = self.alpha.start("seq 3 | allot map --retries 0 --max-workers 1 -- sh slow.sh")
        (worker,) = eventually("an input runs", lambda: pids("^sleep 1.01") and self.workers())
        self.cluster.allot("task", "kill", worker["id"])
        self.assertEqual(process.communicate()[0], "1\n2\n3\n")

    def test_a_terminal_shows_progress_and_ctrl_c_stops_everything(self):
        screen, terminal = pty.openpty()
        termios.tcsetwinsize(terminal, (24, 100))
        with self.alpha.start(
            "TERM=xterm exec allot map -- sleep < <(printf '0\n991\n992\n')", stderr=terminal
        ) as process:
            os.close(terminal)
            shown = bytearray()
            eventually("the bar shows one of three", lambda: shown.extend(os.read(screen, 4096)) or b" 1/3" in shown)
            eventually("two commands run", lambda: len(pids("^sleep 99")) == 2)
            process.send_signal(signal.SIGINT)
            self.assertEqual(process.wait(), 130)
        os.close(screen)
        eventually("nothing is left", lambda: not pids("^sleep 99") and not self.cluster.list("function"))


class Rust(FunctionsTest):
    def test_the_examples(self):
        for name in ("primes", "echo"):
            shutil.copy(f"{os.environ['MAP_EXAMPLES']}/{name}", self.alpha.home)
        self.assertEqual(self.alpha.sh("./primes"), "78498 primes\n")
        self.assertEqual(
            self.alpha.sh("./echo 5000 --env=PANIC_AT=13"), "13 failed: Panic: 13 is unlucky\n4999 correct\n"
        )
        self.assertIn("Ended", self.alpha.run("./echo 5 --role=beta", code=1)[1])
