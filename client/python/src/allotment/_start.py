"""The script that starts a worker. It checks the version first, so any Python 3 must be able to parse it."""

import os
import sys


def main() -> None:
    # This directory has modules that are named after joblib and Dask.
    package = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [os.path.dirname(package)] + [it for it in sys.path if os.path.realpath(it) != package]
    import json

    settings = json.loads(sys.argv.pop())
    version = "%d.%d" % sys.version_info[:2]
    if version != settings["version"]:
        sys.exit(
            "the caller has Python {0}, but {1} is Python {2}, which cannot load its functions; use an agent or "
            "image with Python {0}, or add uv.lock or requirements.txt to the project".format(
                settings["version"], sys.executable, version
            )
        )
    from allotment._worker import Worker

    Worker(settings).serve()


if __name__ == "__main__":
    main()
