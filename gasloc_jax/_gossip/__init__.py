"""Implements gossip averaging: the communication graphs, the payload codecs and the mixing itself."""
