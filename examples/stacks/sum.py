"""Adds the numbers up to 100 with Spark."""

import pyspark

with pyspark.SparkContext() as spark:
    print("sum", spark.range(101).sum())
