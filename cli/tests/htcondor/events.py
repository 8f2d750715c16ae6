"""Reduces an event log to each job's events and the fields that programs act on."""

import re

_HEADER = re.compile(r"(\d{3}) \((\d+)\.(-?\d+)\.-?\d+\) \S+ \S+ (.*)")
_TIMING_DEPENDENT = {"006", "040"}
"""Usage updates and transfer progress. `log/image-size` and `log/file-transfer` compare them."""

_REMOVED_AFTER_ITS_END = "DAG Abort: DAG is exiting"
"""A failing DAGMan also removes its finished nodes, if they have not left the queue yet."""

_FIELDS = re.compile(
    r"(?:Normal|Abnormal) termination \(.*\)|Job terminated and was requeued"
    r"|^\t(?:Pause|Hold)?Code \d+.*|Materialized \d+ jobs|(?<=\t)(?:Complete|Incomplete)$",
    re.MULTILINE,
)
_WITH_REASON = {"009", "013", "037", "038"}
_HOLDS_WITH_REASON = re.compile(r"Code (1|3|15) ")
"""Holds by users and their policies. The other reasons describe a failure in the system's words."""


def is_log(text: str) -> bool:
    return _HEADER.match(text) is not None


def by_job(text: str, clusters: dict[str, str]) -> dict[str, list[str]]:
    """Jobs are named after their cluster's entry in `clusters`, or after their DAG node."""
    names = dict(clusters)
    jobs: dict[str, list[str]] = {}
    for event in text.removesuffix("...\n").split("\n...\n"):
        first, _, body = event.partition("\n")
        header = _HEADER.fullmatch(first)
        if not header:
            jobs.setdefault("malformed", []).append(first)
            continue
        code, cluster, process, title = header[1], str(int(header[2])), int(header[3]), header[4]
        if code in _TIMING_DEPENDENT or _REMOVED_AFTER_ITS_END in body:
            continue
        # DAGMan gives the events of a node without a job an invented number.
        if node := re.search(r"DAG Node: (\S+)", body):
            names[cluster] = node[1]
        name = names.get(cluster, "unknown")
        job = name if process < 0 else f"{name}.{process}"
        jobs.setdefault(job, []).append(_summary(code, title, body))
    return dict(sorted(jobs.items()))


def _summary(code: str, title: str, body: str) -> str:
    title = re.sub(r"( (from|on) host: .*| on slot.*|\.( Code.*)?)$", "", title)
    fields = _FIELDS.findall(body)
    if code in _WITH_REASON or (code == "012" and _HOLDS_WITH_REASON.search(body)):
        fields.insert(0, body.partition("\n")[0])
    return "; ".join([f"{code} {title}", *(" ".join(field.split()) for field in fields if field)])
