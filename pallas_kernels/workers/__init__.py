"""What both libraries need around their workers; no kernels. Each folder says its job in its `__init__.py`."""

import importlib
import sys

# Programs import these modules by their paths from before the folders: pallas_kernels.workers.gloo, and pallas_kernels.gloo.
_RELEASED = {
    "_arrays": "digest finite resized trees",
    "_mesh": "axis mapped replica retraced shared_map shared_mesh user_mesh",
    "_links": "few_trips gloo hlo_text traffic",
    "_memory": "heap host_memory",
    "_models": "gradients model start state weights",
}
for _room, _names in _RELEASED.items():
    for _name in _names.split():
        _module = importlib.import_module(f"{__name__}.{_room}.{_name}")
        sys.modules[f"{__name__}.{_name}"] = globals()[_name] = _module
