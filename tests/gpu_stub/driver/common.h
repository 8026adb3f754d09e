// Settings, the log, and conversions between the number formats of a GPU.
#pragma once
#include <fcntl.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cmath>
#include <cstdint>
#include <cstring>
#include <map>
#include <mutex>
#include <stdexcept>
#include <string>
#include <vector>

using std::string, std::to_string, std::vector;
using u32 = uint32_t;
using u64 = uint64_t;
using i64 = int64_t;

#define API extern "C" int
enum Status { OK = 0, INVALID_VALUE = 1, OUT_OF_MEMORY = 2, NOT_FOUND = 500, ILLEGAL_ADDRESS = 700 };

// Stores the result of an API function.
template <class T, class V>
int give(T *out, V value) {
  if (out) *out = (T)value;
  return OK;
}

inline i64 setting(const char *name, i64 otherwise) { return getenv(name) ? atoll(getenv(name)) : otherwise; }

// Work on more bytes or threads than this is left out and gives zeros, so that a full-size model needs no time or memory.
inline bool is_too_large(u64 size) {
  static const u64 limit = setting("STUB_MAX_WORK", INT64_MAX);
  return size > limit;
}

inline string quoted(const string &text) { return '"' + text + '"'; }

// Appends one JSON object to the log, which all processes share. The values are JSON already.
inline void log_event(const string &event, const vector<std::pair<string, string>> &fields) {
  static const int file = open((string(getenv("STUB_FOLDER")) + "/log.jsonl").c_str(), O_WRONLY | O_CREAT | O_APPEND, 0644);
  string line = "{\"event\": " + quoted(event);
  for (auto &[name, value] : fields) line += ", " + quoted(name) + ": " + value;
  line += "}\n";
  if (write(file, line.data(), line.size()) < 0) abort();
}

template <class To, class From>
To bit_cast(From x) {
  return __builtin_bit_cast(To, x);
}

struct Type {
  enum Kind { UNSIGNED, SIGNED, FLOAT, BFLOAT, TF32 } kind = UNSIGNED;
  int bits = 32;
  int packed = 1;  // numbers in a register, as in bf16x2

  bool is_float() const { return kind >= FLOAT; }
  int bytes() const { return bits * packed / 8; }
  u64 truncate(u64 x) const { return x << (64 - bits) >> (64 - bits); }
  u64 extend(u64 x) const { return kind == SIGNED ? i64(x << (64 - bits)) >> (64 - bits) : truncate(x); }

  double decode(u64 x) const {
    if (bits == 32) return bit_cast<float>(u32(kind == TF32 ? x & ~0x1FFF : x));
    if (kind == BFLOAT) return bit_cast<float>(u32(x << 16));
    return bits == 64 ? bit_cast<double>(x) : bit_cast<_Float16>(uint16_t(x));
  }

  // Rounds to the nearest number. Like a GPU, it returns one canonical NaN.
  u64 encode(double x) const {
    if (x != x) return truncate(-1) >> 1;
    u32 single = bit_cast<u32>(float(x));
    if (bits == 32) return kind == TF32 ? (single + 0x1000) & ~0x1FFF : single;
    if (kind == BFLOAT) return (single + 0x7FFF + (single >> 16 & 1)) >> 16;
    return bits == 64 ? bit_cast<u64>(x) : bit_cast<uint16_t>(_Float16(x));
  }

  u64 load(const void *array, u64 index = 0) const {
    if (bytes() == 4) return ((const u32 *)array)[index];
    u64 x = 0;
    memcpy(&x, (const char *)array + index * bytes(), bytes());
    return x;
  }

  void store(void *array, u64 index, u64 x) const {
    if (bytes() == 4) ((u32 *)array)[index] = x;
    else memcpy((char *)array + index * bytes(), &x, bytes());
  }
};

constexpr Type F16{Type::FLOAT, 16}, BF16{Type::BFLOAT, 16}, TF32{Type::TF32, 32}, F32{Type::FLOAT, 32}, F64{Type::FLOAT, 64};
