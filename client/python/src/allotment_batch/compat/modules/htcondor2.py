"""Version 2 of HTCondor's Python API, on Allotment."""

from allotment_batch.compat.collector import Collector
from allotment_batch.compat.config import param, platform, version
from allotment_batch.compat.enums import AdTypes, DaemonTypes, JobAction, JobEventType, JobStatus, QueryOpts
from allotment_batch.compat.errors import HTCondorException, missing
from allotment_batch.compat.event import JobEvent
from allotment_batch.compat.event_log import JobEventLog
from allotment_batch.compat.installed import expose_dags
from allotment_batch.compat.schedd import Schedd, SubmitResult
from allotment_batch.compat.submit import Submit

AdType, DaemonType, QueryOpt = AdTypes, DaemonTypes, QueryOpts

__path__ = expose_dags(__name__)
__getattr__ = missing(__name__)
__all__ = [
    "AdType", "AdTypes", "Collector", "DaemonType", "DaemonTypes", "HTCondorException", "JobAction", "JobEvent",
    "JobEventLog", "JobEventType", "JobStatus", "QueryOpt", "QueryOpts", "Schedd", "Submit", "SubmitResult", "param",
    "platform", "version",
]  # fmt: skip
