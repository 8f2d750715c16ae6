"""Keeps one executor, and runs a call for each line of stdin."""

import json
import sys

import program
from allotment import Executor

with Executor(cpus=0.1, mem="128m", max_workers=1) as pool:
    for line in sys.stdin:
        print(json.dumps(pool.submit(program.run, line.strip(), 1).result()), flush=True)
