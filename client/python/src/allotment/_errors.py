"""The exceptions that do not come from a call's own code."""

from concurrent.futures.process import BrokenProcessPool


class ClusterError(BrokenProcessPool):
    """The executor cannot run any call, for example because no worker can start."""


class WorkerLostError(BrokenProcessPool):
    """One call has killed its worker on every attempt. The executor and its other calls go on."""


class RemoteError(Exception):
    """Stands for an exception that could not be pickled or unpickled. It has the type and the message as text."""
