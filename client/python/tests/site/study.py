"""An analyst's work from a laptop. Each step runs locally as its oracle, and loses an agent on the cluster.

`cli/tests/e2e/python_executor.rs` starts a step, and does what the lines with "request:" ask for.
"""

import functools
import os
import socket
import subprocess
import sys
import threading
import time
from concurrent import futures

import allotment
import model

OPTIONS = {"env": {"UV_PYTHON_DOWNLOADS": "never", "PIP_NO_INDEX": "1"}}


def request(action):
    print("request:", action, flush=True)
    input()


def until(condition):
    while not condition():
        time.sleep(0.2)


def sent_bytes():
    with open("/proc/net/dev") as table:
        return next(int(line.split()[9]) for line in table if "lan:" in line)


def warm(pool):
    """Returns when every agent has a worker."""
    while len(set(pool.map(lambda _: time.sleep(0.3) or socket.gethostname(), range(8)))) < 3:
        pass


def sharing():
    with allotment.Executor(**OPTIONS) as pool:
        warm(pool)
        data, before = os.urandom(30_000_000), sent_bytes()
        calls = [pool.submit(model.locate, data, n) for n in range(40)]
        places = {call.result()[1:] for call in calls}
        assert [call.result()[0] for call in calls] == list(data[:40])
        assert len(places) == 3 and all("user-caches" in prefix and uid == os.getuid() for _, prefix, uid in places)
        assert 3 <= (sent_bytes() - before) / len(data) < 3.5, sent_bytes() - before
        for action in ("restart functions", "reboot"):
            results = pool.map(model.locate, [data] * 60, range(60))
            next(results)
            request(action)
            assert [result[0] for result in results] == list(data[1:60])


def grid_search():
    import allotment.joblib  # noqa: F401
    import joblib
    from sklearn import datasets, model_selection, svm

    digits = datasets.load_digits(return_X_y=True)
    grid = {"C": [0.1, 1, 10], "gamma": [1e-4, 1e-3]}
    search = functools.partial(model_selection.GridSearchCV, svm.SVC(), grid, cv=3, refit=False)
    with joblib.parallel_config(backend="allotment", **OPTIONS):
        assert joblib.effective_n_jobs(-1) == 4
        hosts = set()
        while len(hosts) < 3:
            hosts |= {host for _, host, *_ in joblib.Parallel()(joblib.delayed(model.locate)("x", 0) for _ in range(8))}
        loss = threading.Timer(1, request, ["lose three"])
        loss.start()
        found = search(n_jobs=-1, scoring=model.score_unless_on_three).fit(*digits)
        loss.join()
    assert list(found.cv_results_["mean_test_score"]) == list(search().fit(*digits).cv_results_["mean_test_score"])


def optuna_study():
    import optuna

    optuna.logging.set_verbosity(optuna.logging.WARNING)
    study = optuna.create_study()
    with allotment.Executor(**OPTIONS) as pool:
        warm(pool)
        for batch in range(3):
            trials = [study.ask() for _ in range(8)]
            calls = {pool.submit(model.loss_unless_on_three, it.suggest_float("x", -5, 5)): it for it in trials}
            if batch == 0:
                request("lose three")
            for call in futures.as_completed(calls):
                study.tell(calls[call], call.result())
    assert [trial.value for trial in study.trials] == [
        model.loss_unless_on_three(it.params["x"]) for it in study.trials
    ]
    assert len(study.trials) == 24


def dask_frame():
    import dask.datasets
    import distributed
    import pandas.testing
    from allotment.dask import AllotmentCluster

    frame = dask.datasets.timeseries(freq="1min", seed=1)
    expected = frame.compute(scheduler="sync").groupby("name").x.sum()
    with AllotmentCluster(**OPTIONS) as cluster, distributed.Client(cluster) as client:
        assert cluster.scheduler_address.startswith("tls://")
        cluster.scale(4)
        cluster.wait_for_workers(4)

        # Scattered data cannot be computed again, so it survives only if its worker retires gracefully.
        scattered = [client.scatter(address, workers=[address]) for address in client.nthreads()]
        addresses = client.gather(scattered)
        request("run another team")
        assert client.gather(scattered) == addresses and set(addresses) - set(client.nthreads())
        cluster.wait_for_workers(4)
        del scattered

        frame = frame.persist()
        distributed.wait(frame)
        request("lose three")
        pandas.testing.assert_series_equal(
            frame.shuffle("name").groupby("name").x.sum().compute().sort_index(), expected
        )
        del frame

        cluster.adapt(maximum=2, interval="200ms")
        until(lambda: cluster.executor.n_workers == 0)
        assert cluster.executor.name in subprocess.check_output(["allot", "ps"], text=True)
        assert client.submit(model.locate, "x", 0).result()[0] == "x"
        client.submit(os.system, "echo done > report").result()
    assert os.path.exists("report")


globals()[sys.argv[1]]()
