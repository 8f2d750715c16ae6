"""CPython's own tests of `ProcessPoolExecutor`, from the installed `test` package, with our executor in its place."""

import importlib
import logging
import os
import pkgutil
import re
from concurrent import futures
from pathlib import Path

import allotment
from test import support, test_concurrent_futures

DIFFERENCES = dict(re.findall(r"(?m)^(\w+) +(.+)", Path(__file__).with_name("differences.txt").read_text()))


class ProcessPoolExecutor(allotment.Executor):
    """The tests pass a start method, and read one private attribute that we have under another name."""

    def __init__(self, max_workers=None, mp_context=None, **options):
        super().__init__(max_workers, mem=256, project=False, **options)

    _broken = property(lambda self: self._dispatcher.broken)


def install():
    futures.ProcessPoolExecutor = ProcessPoolExecutor
    # On a busy machine, the note about a wait would appear where the tests expect no output.
    logging.getLogger("allotment").setLevel(logging.ERROR)


def setUpModule():
    from support import use_local_cluster

    use_local_cluster()
    install()


def in_child(run):
    """Some tests start a script, which must use our executor too. It imports that where it would import its own."""

    def run_with_ours(flag, script):
        start = "import test_cpython; test_cpython.install(); from concurrent.futures import"
        assert "from concurrent.futures import ProcessPoolExecutor" in script
        return run(flag, script.replace("from concurrent.futures import", start), PYTHONPATH=os.environ["PYTHONPATH"])

    return run_with_ours


def failing_as_listed(test, text):
    def run(self):
        try:
            test(self)
        except BaseException as error:
            return self.assertIn(text, repr(error))
        self.fail("this is no longer a difference")

    return run


def adapted(name, original):
    members = {"executor_type": ProcessPoolExecutor, "__module__": __name__}
    for test in DIFFERENCES.keys() & dir(original):
        members[test] = failing_as_listed(getattr(original, test), DIFFERENCES[test])
    # These tests skip themselves, the first except on Windows, and the second for every process pool.
    members.update(dict.fromkeys(["test_max_workers_too_large", "test_hang_gh83386"]))
    return type(name, (original,), members)


def load_tests(loader, suite, pattern):
    support.verbose = 0
    parts = pkgutil.iter_modules(getattr(test_concurrent_futures, "__path__", []), "test.test_concurrent_futures.")
    for module in [test_concurrent_futures, *(importlib.import_module(part.name) for part in parts)]:
        if hasattr(module, "assert_python_ok"):
            module.assert_python_ok = in_child(module.assert_python_ok)
        for name, original in list(vars(module).items()):
            # The process pool's variant of this test passes a `multiprocessing.Queue`, which only a child can use.
            prefix = "ThreadPool" if "FailingInit" in name else "ProcessPoolSpawn"
            if name.startswith(prefix) and name.endswith("Test"):
                suite.addTests(loader.loadTestsFromTestCase(adapted(name, original)))
    assert suite.countTestCases() > 50, "install CPython's test suite"
    return suite
