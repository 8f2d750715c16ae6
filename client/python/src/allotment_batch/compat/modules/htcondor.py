"""Version 1 of HTCondor's Python API, on Allotment."""

from allotment_batch.compat.collector import Collector
from allotment_batch.compat.config import param, platform, version
from allotment_batch.compat.enums import AdTypes, DaemonTypes, JobAction, JobEventType, JobStatus, QueryOpts
from allotment_batch.compat.errors import (
    HTCondorEnumError,
    HTCondorException,
    HTCondorInternalError,
    HTCondorIOError,
    HTCondorLocateError,
    HTCondorReplyError,
    HTCondorTypeError,
    HTCondorValueError,
    missing,
)
from allotment_batch.compat.event import JobEvent
from allotment_batch.compat.event_log import JobEventLog
from allotment_batch.compat.installed import expose_dags
from allotment_batch.compat.schedd import SubmitResult
from allotment_batch.compat.version1 import Schedd, Submit, Transaction

__path__ = expose_dags(__name__)
__getattr__ = missing(__name__)
__all__ = [
    "AdTypes", "Collector", "DaemonTypes", "HTCondorEnumError", "HTCondorException", "HTCondorIOError",
    "HTCondorInternalError", "HTCondorLocateError", "HTCondorReplyError", "HTCondorTypeError", "HTCondorValueError",
    "JobAction", "JobEvent", "JobEventLog", "JobEventType", "JobStatus", "QueryOpts", "Schedd", "Submit",
    "SubmitResult", "Transaction", "param", "platform", "version",
]  # fmt: skip
