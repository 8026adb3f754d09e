// Stands in for the CUDA driver and its libraries. ../stub.py builds it, and says what it can show.
#include <set>

#include "launches.h"
#include "libraries.h"
#include "nccl.h"

// Stands in for each function that the plugin uses and that is not defined here, and logs its first call.
API ignore(const char *name) {
  const int nvml_not_supported = 3;
  static std::mutex lock;
  static auto &seen = *new std::set<const char *>;  // XLA calls some while the process exits
  std::lock_guard guard(lock);
  if (seen.insert(name).second) log_event("ignored", {{"function", quoted(name)}});
  return strncmp(name, "nvmlDevice", strlen("nvmlDevice")) ? OK : nvml_not_supported;
}
