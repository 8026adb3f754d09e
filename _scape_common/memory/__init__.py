"""Manages host memory, namely the heap of a process and pinned buffers for offloading."""
