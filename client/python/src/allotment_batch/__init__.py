"""Client for Allotment's batch queue. `allotment_batch.compat` provides HTCondor's API on top of it.

Every call runs the `allot` binary, so the submit language, ClassAd evaluation, TLS and login exist only there.
"""

from .program import CommandError
from .queue import Action, Cluster, Queue
from .values import Ad, Expression, quote

__all__ = ["Action", "Ad", "Cluster", "CommandError", "Expression", "Queue", "quote"]
