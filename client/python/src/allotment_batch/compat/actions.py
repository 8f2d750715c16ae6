"""Applies a `JobAction` and counts the outcomes as HTCondor does, from the jobs' states just before it."""

from __future__ import annotations

from .. import selection
from ..queue import Action, Queue
from .enums import JobAction, JobStatus
from .errors import unsupported

_ACTIVE = {JobStatus.IDLE, JobStatus.RUNNING}

# The native action, the states that it applies to, and the state in which it is already done.
_RULES: dict[JobAction, tuple[Action, set[JobStatus], JobStatus | None]] = {
    JobAction.Hold: (Action.HOLD, _ACTIVE, JobStatus.HELD),
    JobAction.Release: (Action.RELEASE, {JobStatus.HELD}, None),
    JobAction.Remove: (Action.REMOVE, _ACTIVE | {JobStatus.HELD, JobStatus.COMPLETED}, JobStatus.REMOVED),
    # It only forces out removed jobs, and those leave Allotment's queue at once.
    JobAction.RemoveX: (Action.REMOVE, set(), None),
    JobAction.Vacate: (Action.VACATE, {JobStatus.RUNNING}, None),
}


def act(queue: Queue, action: JobAction, jobs: selection.Jobs, reason: str | None) -> dict[str, int]:
    """Return the attributes of the result ad."""
    if action not in _RULES:
        unsupported(f"JobAction.{action.name}")
    native, applicable, done = _RULES[action]
    ids = selection.ids(jobs)
    chosen = jobs if ids is None else ids
    ads = queue.jobs(chosen, ["ClusterId", "ProcId", "JobStatus"])
    states = {f"{ad['ClusterId']}.{ad['ProcId']}": ad["JobStatus"] for ad in ads}
    n_success = sum(state in applicable for state in states.values())
    # HTCondor reports failures only for jobs that were named one by one.
    named = [states.get(job) for job in ids or [] if "." in job]
    n_applied = queue.act(native, chosen, reason) if n_success else 0
    if n_applied == 0 or (named and len(named) == len(ids or [])):
        n_success = n_applied
    found = [state for state in named if state is not None]
    return {
        "TotalSuccess": n_success,
        "TotalChangedAds": min(n_success, 1),
        "TotalNotFound": len(named) - len(found),
        "TotalAlreadyDone": found.count(done),
        "TotalBadStatus": sum(state not in applicable and state != done for state in found),
        "TotalPermissionDenied": 0,
        "TotalError": 0,
    }
