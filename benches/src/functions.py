"""Measures functions and maps. `benches/functions.sh` installs the peers and runs this."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from pathlib import Path
from statistics import median

ECHO = "def handler(event, context):\n    return event\n"
GOOGLE = "def handler(request):\n    return request.get_json()\n"
EVENT = b'{"a": 1}'
RUNTIMES = {"ric": "awslambdaric", "python3": "built-in client"}
"""The functions are named after their runtimes."""

RAY = """
import os, pathlib, time
# Without these, Ray looks for its address by an outside route, and asks cloud metadata services.
os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"
(pathlib.Path.home() / "ray_bootstrap_config.yaml").write_text("provider: {type: local}")
import ray
ray.init(include_dashboard=False, logging_level="error")
echo = ray.remote(lambda n: n)
ray.get([echo.remote(n) for n in range(2000)])
start = time.perf_counter()
assert ray.get([echo.remote(n) for n in range(20000)]) == list(range(20000))
print(20000 / (time.perf_counter() - start))
"""


def sh(line: str) -> str:
    return subprocess.check_output(["bash", "-o", "pipefail", "-c", line], text=True)


def timed(work: Callable[[], object]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


@contextlib.contextmanager
def server(port: int, line: str) -> Iterator[int]:
    """Runs a command, and yields its process id once it listens."""
    with subprocess.Popen(f"exec {line}", shell=True, stdout=subprocess.DEVNULL) as process:
        try:
            while socket.socket().connect_ex(("127.0.0.1", port)):
                assert process.poll() is None, f"{line} has exited"
                time.sleep(0.05)
            yield process.pid
        finally:
            process.send_signal(signal.SIGUSR1 if "allot agent" in line else signal.SIGTERM)


def call(connection: HTTPConnection, function: str) -> None:
    path = f"/2015-03-31/functions/{function}/invocations"
    connection.request("POST", path, EVENT, {"Content-Type": "application/json"})
    result = connection.getresponse().read()
    assert result.replace(b" ", b"").strip() == b'{"a":1}', result


def deploy(runtime: str) -> None:
    """Also stops the function's workers."""
    sh(f"allot function deploy {runtime} echo.py --runtime {runtime} --env AT={time.time()}")


def pids(pattern: str) -> list[int]:
    return [int(pid) for pid in sh(f"pgrep --ns $$ --nslist net -f '{pattern}' || true").split()]


def runtime_alone() -> float:
    """From starting awslambdaric until it connects to ask for its first event."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        environment = {"AWS_LAMBDA_RUNTIME_API": f"127.0.0.1:{listener.getsockname()[1]}"}
        start = time.perf_counter()
        with subprocess.Popen([sys.executable, "-m", "awslambdaric", "echo.handler"], env=environment) as process:
            with listener.accept()[0]:
                took = time.perf_counter() - start
                process.kill()
        return took


def cold() -> None:
    for runtime, name in RUNTIMES.items():
        ours, alone = [], []
        for _ in range(21):
            deploy(runtime)
            time.sleep(0.2)
            ours.append(timed(lambda: call(HTTPConnection("127.0.0.1", 7090), runtime)))
            time.sleep(0.1)
            alone.append(runtime_alone())
        print(f"cold call, {name}: {median(ours) * 1e3:.1f} ms; awslambdaric alone: {median(alone) * 1e3:.1f} ms")


def warm() -> None:
    peer = f"{sys.executable} -m functions_framework --source peer.py --target handler --host 127.0.0.1 --port 8000"
    with server(8000, peer):
        times: dict[str, list[float]] = {name: [] for name in [*RUNTIMES, "functions-framework"]}
        for name in [*times] * 10:
            connection = HTTPConnection("127.0.0.1", 7090 if name in RUNTIMES else 8000)
            times[name] += [timed(lambda: call(connection, name)) for _ in range(350)][50:]
            connection.close()
    for name, all_times in times.items():
        print(f"warm call, {RUNTIMES.get(name, name)}: {median(all_times) * 1e3:.3f} ms")


def python_map(runtime: str, count: int) -> None:
    sh(f"seq {count} | allot map --code echo.py --runtime {runtime} | cmp - <(seq {count})")


def rust_map(count: int) -> None:
    assert subprocess.check_output([sys.argv[1], str(count)], text=True) == f"{count} correct\n"


def rate() -> None:
    """Our times include the upload and the workers' start. Ray's workers are warm."""
    rates: dict[str, list[float]] = {name: [] for name in ["Ray", *RUNTIMES.values(), "Rust"]}
    for _ in range(3):
        rates["Ray"].append(float(subprocess.check_output([sys.executable, "-c", RAY]).split()[-1]))
        for runtime, name in RUNTIMES.items():
            rates[name].append(100_000 / timed(lambda: python_map(runtime, 100_000)))
        rates["Rust"].append(500_000 / timed(lambda: rust_map(500_000)))
    for name, runs in rates.items():
        print(f"items per second, {name}: {median(runs):.0f}, {median(runs) / median(rates['Ray']):.1f} x Ray")


@contextlib.contextmanager
def every(seconds: float, action: Callable[[], None]) -> Iterator[None]:
    done = threading.Event()

    def repeat() -> None:
        while not done.wait(seconds):
            with contextlib.suppress(ProcessLookupError, FileNotFoundError, IndexError):
                action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def kills() -> None:
    killed, calm, disturbed = [], [], []

    def kill() -> None:
        pid = pids("^allot function-worker")[0]
        os.kill(pid, signal.SIGKILL)
        killed.append(pid)

    for _ in range(3):
        calm.append(timed(lambda: python_map("ric", 100_000)))
        with every(1, kill):
            disturbed.append(timed(lambda: python_map("ric", 100_000)))
    assert killed
    print(f"100,000 items: {median(calm):.2f} s; with {len(killed)} kills in three runs: {median(disturbed):.2f} s")


def memory() -> None:
    for count in (1_000_000, 10_000_000):
        peaks = dict.fromkeys(["allot map", "allot functions", "allot function-worker"], 0)

        def sample() -> None:
            for name in peaks:
                status = Path(f"/proc/{pids(f'^{name} ')[0]}/status").read_text()
                peaks[name] = max(peaks[name], int(status.split("VmHWM:")[1].split()[0]) // 1024)

        with every(1, sample):
            took = timed(lambda: rust_map(count))
        print(f"{count:,} items in {took:.0f} s; peak MiB: {peaks}")


def commands() -> None:
    """Both programs use all cores. Our time includes the upload and the workers' start."""
    lines = {
        "GNU parallel": "parallel --will-cite",
        "allot map": "allot map",
        "with a job log": "allot map --joblog log",
    }
    times: dict[str, list[float]] = {name: [] for name in lines}
    for name in [*lines] * 3:
        times[name].append(timed(lambda: sh(f"seq 10000 | {lines[name]} true")))
    for name, runs in times.items():
        print(f"10,000 commands, {name}: {median(runs):.2f} s, {median(times['GNU parallel']) / median(runs):.1f} x")
    for count in (20_000, 200_000):
        sh(f"seq {count} | /usr/bin/time -o peak -f %M allot map --joblog log echo | cmp - <(seq {count})")
        print(f"{count:,} commands with a job log: peak {int(Path('peak').read_text()) // 1024} MiB")


def main() -> None:
    measurements = {it.__name__: it for it in (cold, warm, rate, kills, memory, commands)}
    with tempfile.TemporaryDirectory() as home, contextlib.chdir(home):
        # Variables must not lead the commands to another cluster, or to another Python.
        path = f"{os.environ['PATH'].split(':')[0]}:/usr/bin:/bin"
        os.environ.clear()
        os.environ.update(
            HOME=home, PATH=path, RAY_USAGE_STATS_ENABLED="0", RAY_TMPDIR=home, ALLOT_MASTER="127.0.0.1:5050"
        )
        Path("echo.py").write_text(ECHO)
        Path("peer.py").write_text(GOOGLE)
        with (
            server(5050, "allot master --data master"),
            server(5051, "allot agent --work-dir agent --hostname localhost"),
            server(7090, f"allot functions --runtime 'ric=command:{sys.executable} -m awslambdaric'"),
        ):
            for name in sys.argv[2:] or measurements:
                for runtime in RUNTIMES:
                    deploy(runtime)
                measurements[name]()


if __name__ == "__main__":
    main()
