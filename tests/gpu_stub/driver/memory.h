// Device memory is host memory, whose pages exist only once they are touched.
#pragma once
#include <sys/mman.h>

#include "devices.h"

struct Allocation {
  u64 start = 0, size = 0;
  enum Kind { HOST = 1, DEVICE = 2 } kind = DEVICE;  // as in CUmemorytype
  int device = current_device();
};
inline std::mutex allocations_lock;
inline auto &allocations = *new std::map<u64, Allocation>;  // by their ends; XLA frees some while the process exits

inline int allocate(u64 *out, u64 size, Allocation::Kind kind = Allocation::DEVICE) {
  size = std::max<u64>(size, 1);
  void *start = mmap(nullptr, size, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
  if (start == MAP_FAILED) return OUT_OF_MEMORY;
  std::lock_guard guard(allocations_lock);
  allocations[u64(start) + size] = {u64(start), size, kind};
  return give(out, start);
}

// Returns an empty allocation if the address is in none.
inline Allocation allocation_at(u64 address) {
  std::lock_guard guard(allocations_lock);
  auto found = allocations.upper_bound(address);
  return found != allocations.end() && found->second.start <= address ? found->second : Allocation{};
}

inline int release(u64 address) {
  Allocation found = allocation_at(address);
  std::lock_guard guard(allocations_lock);
  if (allocations.erase(found.start + found.size)) munmap((void *)found.start, found.size);
  return OK;
}

API cuMemAlloc_v2(u64 *out, u64 size) { return allocate(out, size); }
API cuMemAddressReserve(u64 *out, u64 size) { return allocate(out, size); }
API ncclMemAlloc(u64 *out, u64 size) { return allocate(out, size); }
API cuMemHostAlloc(u64 *out, u64 size) { return allocate(out, size, Allocation::HOST); }
API cuMemFree_v2(u64 address) { return release(address); }
API cuMemAddressFree(u64 address) { return release(address); }
API ncclMemFree(u64 address) { return release(address); }
API cuMemFreeHost(u64 address) { return release(address); }
API cuMemCreate(void **out) { return give(out, new char); }
API cuMemRetainAllocationHandle(void **out) { return give(out, new char); }
API cuMemGetAllocationGranularity(u64 *out) { return give(out, 4096); }
API cuMemGetInfo_v2(u64 *free, u64 *total) { return give(free, memory_bytes()) | give(total, memory_bytes()); }

API cuMemGetAddressRange_v2(u64 *start, u64 *size, u64 address) {
  Allocation found = allocation_at(address);
  return found.size ? give(start, found.start) | give(size, found.size) : NOT_FOUND;
}

API cuPointerGetAttribute(void *out, int key, u64 address) {
  const int context = 1, memory_type = 2, ordinal = 9;
  Allocation found = allocation_at(address);
  if (!found.size) return INVALID_VALUE;
  if (key == context) return cuCtxGetCurrent((Context *)out);
  return give((int *)out, key == memory_type ? found.kind : key == ordinal ? found.device : 0);
}

// Zeroes memory, and gives its pages back.
inline int discard(void *start, u64 size) {
  const u64 page = getpagesize(), head = std::min(size, -u64(start) % page), tail = (size - head) % page;
  memset(start, 0, head);
  memset((char *)start + size - tail, 0, tail);
  return size > head + tail && madvise((char *)start + head, size - head - tail, MADV_DONTNEED) ? INVALID_VALUE : OK;
}

inline int copy_bytes(void *to, const void *from, u64 size) {
  if (is_too_large(size)) return discard(to, size);
  memmove(to, from, size);
  return OK;
}

template <class T>
int fill_memory(T *to, T value, u64 count) {
  if (is_too_large(count * sizeof value)) return discard(to, count * sizeof value);
  std::fill_n(to, count, value);
  return OK;
}

#define COPY(name) API name(void *to, void *from, u64 size) { return copy_bytes(to, from, size); }
COPY(cuMemcpyHtoD_v2)
COPY(cuMemcpyDtoH_v2)
COPY(cuMemcpyDtoD_v2)
COPY(cuMemcpyHtoDAsync_v2)
COPY(cuMemcpyDtoHAsync_v2)
COPY(cuMemcpyDtoDAsync_v2)
COPY(cuMemcpyAsync)
COPY(cudaMemcpyAsync)
API cuMemcpyPeerAsync(void *to, Context, void *from, Context, u64 size) { return copy_bytes(to, from, size); }
API cuMemsetD8_v2(char *to, char value, u64 count) { return fill_memory(to, value, count); }
API cuMemsetD8Async(char *to, char value, u64 count) { return fill_memory(to, value, count); }
API cuMemsetD32_v2(u32 *to, u32 value, u64 count) { return fill_memory(to, value, count); }
API cuMemsetD32Async(u32 *to, u32 value, u64 count) { return fill_memory(to, value, count); }
