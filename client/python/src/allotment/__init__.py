"""Runs Python functions on an Allotment cluster.

    with allotment.Executor(cpus=2, mem="4g") as pool:
        scores = list(pool.map(train, learning_rates))

`allotment.joblib` has a joblib backend, and `allotment.dask` a Dask cluster.
"""

import os
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._errors import ClusterError, RemoteError, WorkerLostError
    from ._executor import Executor
else:
    # Each worker imports this package, and starts sooner without the caller's modules.
    def __getattr__(name):
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import _errors, _executor

        return getattr(_executor if name == "Executor" else _errors, name)

    def __dir__():
        return __all__


__all__ = ["ClusterError", "Executor", "RemoteError", "WorkerLostError", "must_make_way"]


def must_make_way() -> bool:
    """Return whether the cluster needs this call's worker for other work. A long call can then return early."""
    return os.path.exists(os.environ.get("ALLOT_MAKE_WAY_FILE", ""))
