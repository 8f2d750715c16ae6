"""A function whose call lasts until the upgrade test creates a file."""

import time
from pathlib import Path


def handler(_event: object, _context: object) -> None:
    while not Path("/test/finish").exists():
        time.sleep(1)
    print("the event has run")
