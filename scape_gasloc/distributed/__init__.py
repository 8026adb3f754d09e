"""Starts and coordinates multi-process runs."""

from _scape_common.hosts.consistency import are_gpus_hidden, gpu_models, has_accelerators, has_cuda_plugin
from scape_gasloc.distributed._join import join, peers, require_same_devices, take_flags
