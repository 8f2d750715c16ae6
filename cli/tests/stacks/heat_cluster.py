"""`heat_cluster.py HOST PACKAGE PID...` creates `packaging/heat/cluster.yaml` for `packaging/systemd-ansible.sh`.

The servers are the machines of these processes, and this program stands for their cloud-init.
"""

from heat_engine import Heat  # isort: skip

import functools
import hashlib
import http.server
import subprocess
import sys
import threading
from pathlib import Path

import yaml

host, package, pids = sys.argv[1], Path(sys.argv[2]), sys.argv[3:]


def boot(address, user_data):
    pid, config = pids[int(address.split(".")[-1]) - 1], yaml.safe_load(user_data)
    for file in config["write_files"]:
        path = Path(f"/proc/{pid}/root{file['path']}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(file["content"])
        path.chmod(int(file.get("permissions", "644"), 8))
    for command in config["runcmd"]:
        enter = ["nsenter", f"--target={pid}", "--mount", "--uts", "--ipc", "--net", "--pid", "--root", "--wd"]
        subprocess.run([*enter, *map(str, command)], env={"PATH": "/usr/sbin:/usr/bin"})


files = http.server.ThreadingHTTPServer(
    (host, 0), functools.partial(http.server.SimpleHTTPRequestHandler, directory=package.parent)
)
threading.Thread(target=files.serve_forever, daemon=True).start()
url, digest = f"http://{host}:{files.server_port}/{package.name}", hashlib.sha256(package.read_bytes()).hexdigest()
print(Heat(boot, host).create_cluster(package_url=url, package_sha256=digest, agents=1))
