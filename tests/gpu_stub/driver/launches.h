// Loads modules and launches their kernels. The fixture's ptxas appends the PTX to each cubin that the real one writes.
#pragma once
#include <elf.h>

#include <atomic>

#include "ptx_interpreter.h"

inline std::atomic<int> sticky_error = OK;  // after an illegal access, a card refuses every launch of the process

API cuModuleLoadData(Module **out, const char *image) {
  if (auto *elf = (const Elf64_Ehdr *)image; !memcmp(image, ELFMAG, SELFMAG))
    image += std::max(elf->e_shoff + elf->e_shnum * elf->e_shentsize, elf->e_phoff + elf->e_phnum * elf->e_phentsize);
  return give(out, Parser(image).parse());
}
API cuModuleLoadFatBinary(Module **out, const char *image) { return cuModuleLoadData(out, image); }
API cuModuleLoadDataEx(Module **out, const char *image) { return cuModuleLoadData(out, image); }

API cuModuleGetGlobal_v2(u64 *address, u64 *size, Module *module, const char *name) {
  if (!module->globals.count(name)) return NOT_FOUND;
  return give(address, module->globals[name].start) | give(size, module->globals[name].size);
}

API cuModuleGetFunction(Kernel **out, Module *module, const char *name) {
  return module->kernels.count(name) ? give(out, &module->kernels[name]) : NOT_FOUND;
}

API cudaGetFuncBySymbol(Kernel **out) { return give(out, new Kernel{"built into the plugin"}); }
API cuFuncGetAttribute(int *out) { return give(out, 0); }
API cuOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *out) { return give(out, 1); }

inline void bind_arguments(Launch &launch, void **values) {
  launch.parameters.resize(launch.kernel.parameter_bytes);
  for (auto [offset, size] : launch.kernel.parameters) {
    u64 *value = (u64 *)memcpy(&launch.parameters[offset], *values++, size), address = size == 8 ? *value : 0;
    launch.arguments.push_back({address, allocation_at(address)});
    if (launch.arguments.back().allocation.size && launch.arguments.size() < 256) *value |= launch.arguments.size() << TAG_SHIFT;
  }
}

inline void log_launch(const Launch &launch, u64 blocks) {
  string arguments;
  for (auto &x : launch.arguments) {
    arguments += arguments.empty() ? "[" : ", [";
    arguments += to_string(x.address) + ", " + to_string(x.read_bytes) + ", " + to_string(x.written_bytes) + "]";
  }
  log_event("launch", {{"kernel", quoted(launch.kernel.name)}, {"blocks", to_string(blocks)}, {"arguments", "[" + arguments + "]"}});
}

// Stands in for all blocks but the last, as if they had given the same. A sum of exponentials then stays positive.
inline void fill_outputs(const Launch &launch) {
  for (auto &x : launch.arguments)
    if (u64 words = x.written_bytes / 4) fill_memory((u32 *)x.address, ((u32 *)x.address)[words - 1], words);
}

struct LaunchConfig {
  Dim3 grid, threads;
  u32 shared_bytes;
};

API cuLaunchKernelEx(const LaunchConfig *config, Kernel *kernel, void **values) {
  const auto [grid, threads, shared_bytes] = *config;
  if (sticky_error) return sticky_error;
  if (!grid.size() || grid.x > INT32_MAX || grid.y > 65535 || grid.z > 65535) return INVALID_VALUE;
  if (grid.x % kernel->cluster_blocks) return INVALID_VALUE;
  if (threads.size() > 1024 || shared_bytes > u32(max_shared_bytes())) return INVALID_VALUE;
  Launch launch{*kernel};
  bind_arguments(launch, values);
  launch.shared.resize(kernel->shared_bytes + shared_bytes);
  launch.local.resize(threads.size() * round_up(kernel->local_bytes, 16));
  // Of a grid that is too large, the last cluster still shows how far the kernel reaches.
  const u64 first = is_too_large(grid.size() * threads.size() * 16) ? grid.size() - kernel->cluster_blocks : 0;
  try {
    if (kernel->code.empty()) throw std::runtime_error("the stub has no PTX for it");
    for (u64 block = first; block < grid.size(); block += kernel->cluster_blocks) run_cluster(launch, grid, threads, block);
  } catch (const std::exception &error) {
    log_event("fault", {{"message", quoted(kernel->name + ": " + error.what())}});
    return sticky_error = ILLEGAL_ADDRESS;
  }
  if (first) fill_outputs(launch);
  log_launch(launch, grid.size());
  return OK;
}

API cuLaunchKernel(Kernel *kernel, u32 x, u32 y, u32 z, u32 tx, u32 ty, u32 tz, u32 shared_bytes, Stream *, void **values) {
  LaunchConfig config{{x, y, z}, {tx, ty, tz}, shared_bytes};
  return cuLaunchKernelEx(&config, kernel, values);
}
