"""Joins the processes of several hosts, for the trainer and for users' scripts."""
