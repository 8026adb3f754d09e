"""Predicts the time and memory of a run before it starts."""

from scape_gasloc.network._links import Links, Machine, Network, tcp_share
from scape_gasloc.simulate._methods import METHODS, Exchange, Method, exchange_of
from scape_gasloc.simulate._simulate import Comparison, Prediction, compare, predict, simulate
from scape_gasloc.simulate._timeline import Run, Segment
