"""HyperQueue's embedded cluster, and a client that times `true` jobs on it.

    embedded.py cluster DIR SLOTS   serves until its standard input is closed
    embedded.py run DIR JOBS        prints the seconds from submission until all have finished

They are separate processes because the worker forks for each job, which the client's memory would
slow down.
"""

import sys
import time

from hyperqueue import Client, Job  # type: ignore[import-not-found]
from hyperqueue.cluster import LocalCluster, WorkerConfig  # type: ignore[import-not-found]


class Unfinished(Exception):
    pass


def leave_if_unfinished(jobs: dict[int, dict[str, int]]) -> None:
    if not all(job["completed"] for job in jobs.values()):
        raise Unfinished


def timed(client: Client, n_jobs: int) -> float:
    job = Job()
    for _ in range(n_jobs):
        job.program(["/bin/true"], stdout=None, stderr=None)
    start = time.monotonic()
    submitted = client.submit(job)
    while True:
        # HyperQueue's own wait polls once a second, which would count against it.
        try:
            failed = client.connection.wait_for_jobs((submitted.id,), leave_if_unfinished)
            break
        except Exception as error:
            if "Unfinished" not in repr(error):
                raise
        time.sleep(max(0.002, (time.monotonic() - start) / 100))
    if failed:
        sys.exit(f"jobs failed: {client.get_failed_tasks(submitted)}")
    return time.monotonic() - start


mode, directory, count = sys.argv[1], sys.argv[2], int(sys.argv[3])
if mode == "cluster":
    with LocalCluster(directory, WorkerConfig(cores=count)):
        print("ready", flush=True)
        sys.stdin.read()
else:
    print(timed(Client(directory), count))
