// Devices, contexts, streams and events. All work is done at once, in the thread that enqueues it.
#pragma once
#include "common.h"

using Context = u64;  // the device's number plus one, so that none is null
struct Stream {
  Context context;
};
inline thread_local vector<Context> contexts{0};

inline int current_device() { return contexts.back() ? contexts.back() - 1 : 0; }
inline int capability() { return setting("STUB_CAPABILITY", 90); }
inline u64 memory_bytes() { return setting("STUB_MIB", 81000) << 20; }

inline int max_shared_bytes() {
  static const std::map<int, int> kib{{75, 64}, {80, 163}, {90, 227}, {100, 227}};
  return (kib.count(capability()) ? kib.at(capability()) : 99) << 10;
}

API cuDeviceGetAttribute(int *out, int key, int) {
  static const std::map<int, int> attributes{
      {1, 1024}, {2, 1024}, {3, 1024}, {4, 64},                    // threads of a block, in all and along each axis
      {5, INT32_MAX}, {6, 65535}, {7, 65535},                      // blocks of a grid
      {8, 49152}, {97, max_shared_bytes()}, {111, 1024},           // shared memory: default, opt-in, reserved
      {9, 65536}, {10, 32}, {12, 65536},                           // constant memory, warp size, registers
      {13, 1980000}, {36, 2619000}, {37, 5120}, {38, 50 << 20},    // clocks, bus width, L2 cache
      {16, 132}, {39, 2048}, {106, 32},                            // multiprocessors, their threads and blocks
      {81, max_shared_bytes() + 1024}, {82, 65536},                // their shared memory and registers
      {40, 3}, {41, 1}, {102, 1},                                  // copy engines, unified and virtual addresses
      {75, capability() / 10}, {76, capability() % 10},
  };
  return give(out, attributes.count(key) ? attributes.at(key) : 0);
}

API cudaGetDeviceProperties(int *properties) {
  const int major = 90, minor = 91;  // their positions in cudaDeviceProp
  memset(properties, 0, 512);
  properties[major] = capability() / 10;
  properties[minor] = capability() % 10;
  return OK;
}

API cuDeviceGetName(char *out, int size) { return snprintf(out, size, "%s", getenv("STUB_NAME")) < 0; }
API cuDeviceGetPCIBusId(char *out, int size, int device) { return snprintf(out, size, "ffff:%02x:00.0", device) < 0; }
API cuDeviceGetCount(int *out) { return give(out, setting("STUB_DEVICES", 1)); }
API cudaGetDeviceCount(int *out) { return cuDeviceGetCount(out); }
API cuDeviceGet(int *out, int device) { return give(out, device); }
API cuDeviceTotalMem_v2(u64 *out) { return give(out, memory_bytes()); }
API cuDeviceCanAccessPeer(int *out) { return give(out, 1); }
API cuDriverGetVersion(int *out) { return give(out, 13050); }
API cudaDriverGetVersion(int *out) { return cuDriverGetVersion(out); }
API cudaRuntimeGetVersion(int *out) { return cuDriverGetVersion(out); }
API nvmlSystemGetDriverVersion(char *out, int size) { return snprintf(out, size, "600.1.1") < 0; }
API cuGetErrorName(int status, const char **out) { return give(out, status == ILLEGAL_ADDRESS ? "ILLEGAL_ADDRESS" : "STUB"); }
API cuGetErrorString(int, const char **out) { return give(out, "refused by the stub"); }
extern "C" const char *nvmlErrorString() { return "refused by the stub"; }

API cuDevicePrimaryCtxGetState(int, u32 *flags, int *active) { return give(flags, 0) | give(active, 0); }
API cuDevicePrimaryCtxRetain(Context *out, int device) { return give(out, device + 1); }
API cuCtxGetCurrent(Context *out) { return give(out, contexts.back()); }
API cuCtxSetCurrent(Context context) { return give(&contexts.back(), context); }
API cuCtxPushCurrent_v2(Context context) { return give(&contexts.emplace_back(), context); }
API cuCtxGetDevice(int *out) { return give(out, current_device()); }
API cudaGetDevice(int *out) { return cuCtxGetDevice(out); }
API cuCtxGetStreamPriorityRange(int *low, int *high) { return give(low, 0) | give(high, -5); }

API cuCtxPopCurrent_v2(Context *out) {
  give(out, contexts.back());
  contexts.pop_back();
  return OK;
}

API cuStreamCreate(Stream **out) { return give(out, new Stream{contexts.back()}); }
API cuStreamCreateWithPriority(Stream **out) { return cuStreamCreate(out); }
API cuStreamGetCtx(Stream *stream, Context *out) { return give(out, stream ? stream->context : contexts.back()); }
API cuStreamIsCapturing(Stream *, int *out) { return give(out, 0); }
API cuEventCreate(void **out) { return give(out, new char); }
API cuEventElapsedTime(float *out) { return give(out, 1); }
API cuEventElapsedTime_v2(float *out) { return give(out, 1); }

API cuLaunchHostFunc(Stream *, void callback(void *), void *data) {
  callback(data);
  return OK;
}
