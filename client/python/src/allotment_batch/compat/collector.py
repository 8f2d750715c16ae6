"""`Collector`: the ads of agents, the queue and its users."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

from ..queue import Queue
from ..values import Expression
from .classads import ClassAd
from .enums import AdTypes, DaemonTypes
from .errors import HTCondorLocateError, translated, unsupported

# In the queue's ad, it names the master that was asked, so that a `Schedd` follows the queue after a failover.
_MASTER = "AllotMaster"

_KINDS: dict[AdTypes, list[Literal["startd", "schedd", "submitters"]]] = {
    AdTypes.Startd: ["startd"],
    AdTypes.Slot: ["startd"],
    AdTypes.Schedd: ["schedd"],
    AdTypes.Submitter: ["submitters"],
    AdTypes.Any: ["startd", "schedd", "submitters"],
}


class Collector:
    """A cluster: the default one, or that of the master at the address `pool`."""

    def __init__(self, pool: str | None = None) -> None:
        if pool is not None and not isinstance(pool, str):
            unsupported(f"a pool that is not a master's address ({pool!r})")
        self._queue = Queue(master=pool or None)

    def query(
        self,
        ad_type: AdTypes = AdTypes.Any,
        constraint: str | Expression | bool | None = None,
        projection: Iterable[str] | None = None,
        statistics: object = None,
    ) -> list[ClassAd]:
        """Return the ads of a kind that match `constraint`."""
        if statistics:
            unsupported("Collector.query with statistics")
        text = "true" if constraint is None else str(constraint) or "true"
        ads = []
        with translated():
            if ad_type not in _KINDS:
                unsupported(f"AdTypes.{AdTypes(ad_type).name}")
            for kind in _KINDS[ad_type]:
                origin = {_MASTER: self._queue.master or ""} if kind == "schedd" else {}
                ads += [ClassAd(ad | origin) for ad in self._queue.status(kind, text, projection or ())]
        return ads

    def locateAll(self, daemon_type: DaemonTypes) -> list[ClassAd]:
        """Return the ads of the queue or of all agents."""
        if daemon_type not in (DaemonTypes.Schedd, DaemonTypes.Startd):
            unsupported(f"locating DaemonTypes.{DaemonTypes(daemon_type).name}")
        return self.query(AdTypes[DaemonTypes(daemon_type).name])

    def locate(self, daemon_type: DaemonTypes, name: str | None = None) -> ClassAd:
        """Return the ad of the queue or of an agent, by its `Name` or `Machine`."""
        ads = self.locateAll(daemon_type)
        for ad in ads:
            if not name or name.lower() in (ad["Name"].lower(), ad["Machine"].lower()):
                return ad
        found = [ad["Name"] for ad in ads]
        raise HTCondorLocateError(f"cannot find the {DaemonTypes(daemon_type).name} {name!r} among {found}")


def queue_at(location: Mapping[str, Any]) -> Queue:
    """Return the queue that an ad describes."""
    if isinstance(location, Mapping) and _MASTER in location:
        return Queue(master=location[_MASTER] or None)
    if isinstance(location, Mapping) and "MyAddress" in location:
        return Queue(address=location["MyAddress"].strip("<>"))
    raise HTCondorLocateError(f"expected an ad from Collector.locate or with MyAddress, found {location!r}")
