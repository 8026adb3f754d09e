"""Loads trained models and scores them."""

from scape_gasloc.evaluate._evaluate import Evaluation, evaluate, evaluate_each, place
