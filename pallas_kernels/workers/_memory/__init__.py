"""The memory of the host: the heap of a process, and pinned buffers."""
