"""A Spark application whose first task lasts until the upgrade test kills its `sleep`."""

import subprocess
from pathlib import Path

from pyspark import SparkContext

with SparkContext(appName="wait") as spark:
    spark.range(1, numSlices=1).foreach(lambda _: subprocess.call(["sleep", "90007"]))
    Path("sum").write_text(str(spark.range(100, numSlices=1).sum()))
