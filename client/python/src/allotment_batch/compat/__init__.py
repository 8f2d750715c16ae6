"""HTCondor's Python API on Allotment: `htcondor`, `htcondor2`, `classad` and `classad2`.

Those modules are in `modules/`, which is not on `sys.path` until `enable()` or `allot-htcondor` puts it there.
"""

import sys
from pathlib import Path

MODULES = Path(__file__).resolve().parent / "modules"


def enable() -> None:
    """Make later imports of the four modules in this process use Allotment.

    Raises `RuntimeError` if one of HTCondor's own is already imported, since its users would keep it.
    """
    for name in ("htcondor", "htcondor2", "classad", "classad2"):
        file = getattr(sys.modules.get(name), "__file__", None)
        if file is not None and Path(file).resolve().parent != MODULES:
            raise RuntimeError(f"{name} is already imported from {file}: call enable() before you import it")
    if sys.path[:1] != [str(MODULES)]:
        sys.path.insert(0, str(MODULES))
