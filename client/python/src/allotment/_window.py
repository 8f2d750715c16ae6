"""Decides how many calls are on their way. It does no I/O.

A call that was sent cannot be cancelled, so each worker normally gets one. Only a stream of short calls earns more,
because each would otherwise wait for a round trip.
"""

from dataclasses import dataclass

SECONDS_AHEAD = 0.05
CALLS_MAX = 8192
BYTES_MAX = 24 << 20
"""The framework accepts twice as much as each of these two limits."""


@dataclass
class CallWindow:
    n_workers: int = 0
    n_calls: int = 0
    n_bytes: int = 0
    credit: int = 0
    mean_seconds: float = 0

    def has_room(self) -> bool:
        return (
            self.n_calls < min(self.n_workers and self.n_workers + self.credit, CALLS_MAX) and self.n_bytes < BYTES_MAX
        )

    def on_sent(self, length: int) -> None:
        self.n_calls += 1
        self.n_bytes += length

    def on_finished(self, length: int, seconds: float, has_backlog: bool) -> None:
        self.n_calls -= 1
        self.n_bytes -= length
        # The mean hides a short call that was preempted, but not a long one.
        is_mean_useful = self.credit and seconds < SECONDS_AHEAD
        self.mean_seconds = (self.mean_seconds * 31 + seconds) / 32 if is_mean_useful else seconds
        self.credit = min(self.credit + 3, int(SECONDS_AHEAD / (self.mean_seconds + 1e-6)) * self.n_workers)
        if not (self.n_calls or has_backlog):
            self.credit = 0
