"""Loads trained models and scores them."""

from _scape_common.legacy import legacy_getattr
from scape_gasloc.evaluate._evaluate import Evaluation, evaluate, evaluate_each, place

__getattr__ = legacy_getattr(__name__)
