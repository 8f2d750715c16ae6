"""Stores a grayscale copy of each uploaded picture below gray/ in the same bucket."""

from io import BytesIO
from typing import Any
from urllib.parse import unquote_plus

import boto3
from PIL import Image

s3 = boto3.client("s3")


def handler(event: dict[str, Any], context: object) -> None:
    for record in event["Records"]:
        bucket, key = record["s3"]["bucket"]["name"], unquote_plus(record["s3"]["object"]["key"])
        picture = Image.open(s3.get_object(Bucket=bucket, Key=key)["Body"])
        gray = BytesIO()
        picture.convert("L").save(gray, picture.format)
        s3.put_object(Bucket=bucket, Key="gray/" + key.removeprefix("in/"), Body=gray.getvalue())
