// Instructions in which the threads of a warp work together: shuffles, reductions and the products of tensor cores.
// Source: NVIDIA's PTX ISA, "Warp Level Matrix Multiply-Accumulate" and "Asynchronous Warpgroup Level Matrix Operations".
#pragma once
#include "ptx_arithmetic.h"

inline void shuffle(const Step &s) {
  const Lanes values = s(1), &operand = s(2), &bounds = s(3);
  const u64 mode = s.in.words[2];
  Lanes &result = s(0), *validity = s.length(0) > 1 ? &s(0, 1) : nullptr;
  EACH_LANE(i, s.active) {
    int lane = i, b = operand[i] & 31, segment = bounds[i] >> 8 & 31, limit = (lane & segment) | (bounds[i] & 31 & ~segment);
    int source = mode == "up"_w     ? lane - b
                 : mode == "down"_w ? lane + b
                 : mode == "bfly"_w ? lane ^ b
                                    : (lane & segment) | (b & ~segment);
    bool is_valid = mode == "up"_w ? source >= limit : source <= limit;
    result[i] = values[is_valid ? source : lane];
    if (validity) (*validity)[i] = is_valid;
  }
}

inline void reduce_lanes(const Step &s) {
  const Lanes values = s(1), members = s(2);
  u64 total = 0;
  u32 reduced = 0;
  s.assign([&](int i) {
    if (u32 group = members[i] & s.active; group != reduced) {
      total = values[i];
      EACH_LANE(j, group & ~(1u << i)) total = reduce(s.in.words[2], s.in.types[0], total, values[j]);
      reduced = group;
    }
    return total;
  });
}

inline void elect(const Step &s) {
  const u32 leader = __builtin_ctz(s.active);
  EACH_LANE(i, s.active) {
    s(0)[i] = leader;
    s(0, 1)[i] = i == leader;
  }
}

// ldmatrix and stmatrix. Eight threads name the rows of each 8 x 8 matrix, and every thread holds two of its entries.
inline void move_matrices(const Step &s, bool stores) {
  if (!s.in.has("m8n8"_w)) s.unsupported();
  const int data = stores, address = !stores, is_transposed = s.in.has("trans"_w);
  uint16_t *rows[WARP];
  for (int i = 0; i < 8 * s.length(data); i++) rows[i] = (uint16_t *)s.access(s.space(), address, i, 16, stores);
  for (int matrix = 0; matrix < s.length(data); matrix++)
    for (int i = 0; i < 2 * WARP; i++) {
      uint16_t &memory = is_transposed ? rows[8 * matrix + i % 8][i / 8] : rows[8 * matrix + i / 8][i % 8];
      uint16_t &held = ((uint16_t *)&s(data, matrix)[i / 2])[i % 2];
      (stores ? memory : held) = stores ? held : memory;
    }
}

using Factor = vector<std::array<float, 16>>;  // the rows of A or the columns of B

inline Factor factor_in_registers(const Step &s, int operand, int rows) {
  const Type type = s.in.types[1];
  const int per_register = 32 / type.bits, halves = rows / 8;
  Factor x(rows);
  for (int r = 0; r < s.length(operand); r++) {
    const Lanes &held = s(operand, r);
    const int row = r % halves * 8, column = r / halves * 4;
    for (int i = 0; i < WARP; i++)
      for (int j = 0; j < per_register; j++)
        x[row + i / 4][(column + i % 4) * per_register + j] = type.decode(held[i] >> j * type.bits);
  }
  return x;
}

inline Factor factor_in_shared(const Step &s, u64 descriptor, int first_row, int rows, bool is_transposed) {
  const Type type = s.in.types[1];
  auto field = [&](int bit) { return u32(descriptor >> bit & 0x3FFF) << 4; };
  const u32 swizzle = descriptor >> 62, width = swizzle ? 256 >> swizzle : 16;
  u32 leading = field(16), stride = field(32);
  if (is_transposed && !swizzle) std::swap(leading, stride);
  Factor x(rows);
  for (int row = 0; row < rows; row++)
    for (int k = 0; k < 32 / type.bytes(); k++) {
      u32 line = is_transposed ? k : first_row + row, byte = (is_transposed ? first_row + row : k) * type.bytes();
      u32 address = field(0) + line / 8 * stride + line % 8 * width + byte / width * leading + byte % width;
      x[row][k] = type.decode(type.load(s.shared(address ^ (address >> 7) % (width / 16) << 4, type.bytes())));
    }
  return x;
}

// Sets the first operand to a b, plus the operand `addend` unless that is -1. Tensor cores round their sums towards zero.
inline void multiply_factors(const Step &s, const Factor &a, const Factor &b, int addend) {
  if (!Rounding(s).is_plain_f32() || s.in.types[1].bits < 16) s.unsupported();
  const int depth = 256 / s.in.types[1].bits;
  for (int r = 0; r < s.length(0); r++) {
    Lanes &result = s(0, r), &added = s(std::max(addend, 0), r);
    for (int i = 0; i < WARP; i++) {
      auto &row = a[i / 4 + r / 2 % 2 * 8], &column = b[r / 4 * 8 + i % 4 * 2 + r % 2];
      double total = addend < 0 ? 0 : F32.decode(added[i]);
      for (int k = 0; k < depth; k++) total += double(row[k]) * column[k];
      result[i] = F32.encode(total) - (fabs(float(total)) > fabs(total));
    }
  }
}

inline void mma(const Step &s) { multiply_factors(s, factor_in_registers(s, 1, 16), factor_in_registers(s, 2, 8), 3); }

// Each of four warps computes 16 rows. The product is complete at once, so a missing wait is not noticed.
inline void wgmma(const Step &s) {
  if (!s.in.has("mma_async"_w)) return;
  if (s(4)[0] != 1 || s(5)[0] != 1) s.unsupported();
  const size_t count = s.in.operands.size();
  Factor a = s.length(1) > 1 ? factor_in_registers(s, 1, 16)
                             : factor_in_shared(s, s(1)[0], s.warp % 4 * 16, 16, count > 7 && s(6)[0]);
  Factor b = factor_in_shared(s, s(2)[0], 0, 2 * s.length(0), count > 6 && s(count - 1)[0]);
  multiply_factors(s, a, b, s.holds(s.in.operands[3], 0) ? 0 : -1);
}
