"""Version 1 of HTCondor's ClassAd API, on Allotment."""

from allotment_batch.compat.classads import ClassAd, ExprTree, Value, parseAds, parseOne, quote, unquote
from allotment_batch.compat.errors import ClassAdEvaluationError, ClassAdException, ClassAdParseError, missing

__getattr__ = missing(__name__)
__all__ = [
    "ClassAd", "ClassAdEvaluationError", "ClassAdException", "ClassAdParseError", "ExprTree", "Value", "parseAds",
    "parseOne", "quote", "unquote",
]  # fmt: skip
