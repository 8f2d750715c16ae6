"""Version 2 of HTCondor's ClassAd API, on Allotment."""

from allotment_batch.compat.classads import ClassAd, ExprTree, Value, parseAds, parseOne, quote, unquote
from allotment_batch.compat.errors import ClassAdException, missing

__getattr__ = missing(__name__)
__all__ = ["ClassAd", "ClassAdException", "ExprTree", "Value", "parseAds", "parseOne", "quote", "unquote"]
