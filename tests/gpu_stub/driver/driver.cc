// Stands in for the CUDA driver and its libraries. ../stub.py builds it, and says what it can show.
#include "launches.h"
#include "libraries.h"
#include "nccl.h"

// Is called once by each function that the plugin uses and that is not defined here.
extern "C" void log_ignored(const char *name) { log_event("ignored", {{"function", quoted(name)}}); }
