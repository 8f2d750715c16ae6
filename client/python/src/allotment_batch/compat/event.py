"""`JobEvent`: the attributes of one event in the text of an event log."""

from __future__ import annotations

import re
from datetime import datetime
from typing import Any

from .enums import JobEventType
from .errors import HTCondorIOError
from .names import Names

_HEADER = re.compile(r"(\d{3}) \((\d+)\.(-?\d+)\.(-?\d+)\) (\d{4}-\d\d-\d\d)[ T](\d\d:\d\d:\d\d)\S* (.*)", re.DOTALL)

_SIGNAL = r"Abnormal termination \(signal (?P<TerminatedBySignal>\d+)"
_RETURN = r"Normal termination \(return value (?P<ReturnValue>-?\d+)"
_USAGE = [
    rf"\t(?P<{span}{side}Usage>Usr .*?)  -  {span} {side} Usage"
    for span in ("Run", "Total")
    for side in ("Remote", "Local")
]
_BYTES = [
    rf"\t(?P<{prefix}{way}Bytes>\d+)  -  {span} Bytes {way}"
    for span, prefix in (("Run", ""), ("Total", "Total"))
    for way in ("Sent", "Received")
]
_ENDING = [_SIGNAL, _RETURN, *_USAGE, *_BYTES]
_RESOURCE = re.compile(r"(?m)^\t   (\w+)(?: \(\w+\))? +: +(?:(\d+) +)?(\d+) +(\d+) *$")
_REASON = r"\A.*\n\t(?P<Reason>.*)"
_HOST = r"on host: (?P<ExecuteHost>.*)"
_NODE = r"\ANode (?P<Node>\d+)"

# For each event that the queue writes: its `MyType`, and patterns whose group names are attributes.
_EVENTS = {
    JobEventType.SUBMIT: ("SubmitEvent", [r"from host: (?P<SubmitHost>.*)", r"\A.*\n    (?P<LogNotes>.*)"]),
    JobEventType.EXECUTE: ("ExecuteEvent", [_HOST, r"\tSlotName: (?P<SlotName>.*)"]),
    JobEventType.JOB_EVICTED: ("JobEvictedEvent", [*_ENDING, r"\n\t(?P<Reason>[^(\d\s].*)\n\Z"]),
    JobEventType.JOB_TERMINATED: ("JobTerminatedEvent", _ENDING),
    JobEventType.IMAGE_SIZE: (
        "JobImageSizeEvent",
        [r"updated: (?P<Size>\d+)", r"(?P<MemoryUsage>\d+)  -  MemoryUsage"],
    ),
    JobEventType.JOB_ABORTED: ("JobAbortedEvent", [_REASON]),
    JobEventType.JOB_HELD: (
        "JobHeldEvent",
        [r"\A.*\n\t(?P<HoldReason>.*)", r"\tCode (?P<HoldReasonCode>\d+) Subcode (?P<HoldReasonSubCode>-?\d+)\n\Z"],
    ),
    JobEventType.JOB_RELEASED: ("JobReleaseEvent", [_REASON]),
    JobEventType.NODE_EXECUTE: ("NodeExecuteEvent", [_NODE, _HOST]),
    JobEventType.NODE_TERMINATED: ("NodeTerminatedEvent", [_NODE, *_ENDING]),
    JobEventType.ATTRIBUTE_UPDATE: (
        "AttributeUpdateEvent",
        [r"job attribute (?P<Attribute>\S+) (?:from .*? )?to (?P<Value>.*)"],
    ),
    JobEventType.CLUSTER_SUBMIT: ("ClusterSubmitEvent", [r"from host: (?P<SubmitHost>.*)"]),
    JobEventType.CLUSTER_REMOVE: ("ClusterRemoveEvent", []),
}
_INTEGERS = {"TerminatedBySignal", "ReturnValue", "Node", "Size", "MemoryUsage", "HoldReasonCode", "HoldReasonSubCode"}


class JobEvent(Names[Any]):
    """An event. One of a type that Allotment does not write has only the attributes of its first line."""

    def __init__(self, text: str) -> None:
        super().__init__()
        header = _HEADER.fullmatch(text.lstrip())
        if header is None:
            raise HTCondorIOError(f"expected an event of a plain-text event log, found {text[:80]!r}")
        number, cluster, proc, subproc, date, time, body = header.groups()
        self._text = text
        self.type, self.cluster, self.proc = JobEventType(int(number)), int(cluster), int(proc)
        self.timestamp = int(datetime.fromisoformat(f"{date}T{time}").timestamp())
        self.update(EventTypeNumber=int(number), EventTime=f"{date}T{time}")
        self.update(Cluster=self.cluster, Proc=self.proc, Subproc=int(subproc))
        if self.type in _EVENTS:
            self._read(body)

    def _read(self, body: str) -> None:
        self["MyType"], patterns = _EVENTS[self.type]
        for match in filter(None, (re.search(pattern, body) for pattern in patterns)):
            for name, text in match.groupdict().items():
                self[name] = int(text) if name in _INTEGERS else float(text) if name.endswith("Bytes") else text
        if _RETURN in patterns:
            self["TerminatedNormally"] = "ReturnValue" in self
        for name, *amounts in _RESOURCE.findall(body):
            self.update({key: int(n) for key, n in zip([f"{name}Usage", f"Request{name}", name], amounts) if n})
        if self.type == JobEventType.JOB_EVICTED:
            self["Checkpointed"] = "(1) Job was checkpointed" in body
            self["TerminatedAndRequeued"] = "Job terminated and was requeued" in body

    def __str__(self) -> str:
        return self._text

    def __repr__(self) -> str:
        return f"JobEvent(type={self.type.name}, cluster={self.cluster}, proc={self.proc}, timestamp={self.timestamp})"
