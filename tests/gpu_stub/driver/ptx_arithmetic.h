// Instructions that each thread executes on its own registers. A register's bits above its width are arbitrary.
#pragma once
#include "ptx_state.h"

inline u64 permute_bytes(u64 bytes, u32 selectors) {
  u64 result = 0;
  for (int i = 0; i < 4; i++, selectors >>= 4) {
    int8_t byte = bytes >> 8 * (selectors & 7);
    result |= u64(uint8_t(selectors & 8 ? byte >> 7 : byte)) << 8 * i;
  }
  return result;
}

inline void integer_arithmetic(const Step &s) {
  using Wide = __int128;
  const Type type = s.in.types[0];
  const Lanes &a = s(1), &b = s(2), &c = s(3), &d = s(4);
  auto value = [type](u64 x) { return type.kind == Type::SIGNED ? Wide(i64(type.extend(x))) : Wide(type.truncate(x)); };
  auto join = [](u64 high, u32 low) { return high << 32 | low; };
  const int high = s.in.has("hi"_w) ? type.bits : 0;
  if (type.packed > 1 || s.in.has("cc"_w) || s.in.has("sat"_w)) s.unsupported();
#define RESULT(expression) return s.assign([&](int i) -> u64 { return expression; })
  switch (s.in.words[0]) {
    case "add"_w: RESULT(a[i] + b[i]);
    case "sub"_w: RESULT(a[i] - b[i]);
    case "mul"_w: RESULT(value(a[i]) * value(b[i]) >> high);
    case "mad"_w: RESULT((value(a[i]) * value(b[i]) >> high) + c[i]);
    case "div"_w: RESULT(value(b[i]) ? value(a[i]) / value(b[i]) : -1);
    case "rem"_w: RESULT(value(b[i]) ? value(a[i]) % value(b[i]) : -1);
    case "neg"_w: RESULT(-a[i]);
    case "abs"_w: RESULT(value(a[i]) < 0 ? -a[i] : a[i]);
    case "min"_w:
    case "max"_w: {
      const bool is_max = s.in.has("max"_w), is_relu = s.in.has("relu"_w);
      auto pick = [&](Wide x, Wide y) { return (x > y) == is_max ? x : y; };
      RESULT(std::max(pick(value(a[i]), value(b[i])), Wide(is_relu ? 0 : INT64_MIN)));
    }
    case "and"_w: RESULT(a[i] & b[i]);
    case "or"_w: RESULT(a[i] | b[i]);
    case "xor"_w: RESULT(a[i] ^ b[i]);
    case "not"_w: RESULT(~a[i]);
    case "shl"_w: RESULT(u32(b[i]) < 64 ? a[i] << u32(b[i]) : 0);
    case "shr"_w: RESULT(value(a[i]) >> std::min<u32>(b[i], 64));
    case "popc"_w: RESULT(__builtin_popcountll(type.truncate(a[i])));
    case "clz"_w: RESULT(type.truncate(a[i]) ? __builtin_clzll(a[i] << (64 - type.bits)) : type.bits);
    case "bfe"_w: RESULT(uint8_t(c[i]) ? (Type{type.kind, uint8_t(c[i])}.extend(value(a[i]) >> uint8_t(b[i]))) : 0);
    case "bfi"_w: RESULT(b[i] ^ ((b[i] ^ a[i] << uint8_t(c[i])) & ((Wide(1) << uint8_t(d[i])) - 1) << uint8_t(c[i])));
    case "prmt"_w:
      if (s.in.words.size() > 2) s.unsupported();
      RESULT(permute_bytes(join(b[i], a[i]), c[i]));
    case "shf"_w: {
      const bool wraps = s.in.has("wrap"_w), is_left = s.in.has("l"_w);
      auto amount = [&](u32 n) { return wraps ? n & 31 : std::min(n, 32u); };
      RESULT(join(b[i], a[i]) >> (is_left ? 32 - amount(c[i]) : amount(c[i])));
    }
    default: s.unsupported();
  }
#undef RESULT
}

// Applies an instruction's modifiers to a result that was computed in double precision.
struct Rounding {
  Type type;
  bool down = false, up = false, to_zero = false, saturates = false, flushes = false;

  explicit Rounding(const Step &s) : type(s.in.types[0]) {
    for (u64 word : s.in.words) {
      down |= word == "rm"_w;
      up |= word == "rp"_w;
      to_zero |= word == "rz"_w;
      saturates |= word == "sat"_w;
      flushes |= word == "ftz"_w && type.bits == 32;
      if (word == "relu"_w || word == "satfinite"_w) s.unsupported();
    }
  }

  bool is_plain_f32() const {
    return type.kind == Type::FLOAT && type.bits == 32 && type.packed == 1 && !(down || up || to_zero || saturates || flushes);
  }

  double flush(double x) const { return flushes && fabs(x) < 0x1p-126 ? copysign(0, x) : x; }

  u64 operator()(double x) const {
    x = saturates ? fmin(fmax(x, 0), 1) : flush(x);
    u64 nearest = type.encode(x);
    if (!(down || up || to_zero)) return nearest;
    double size = fabs(type.decode(nearest));
    return (x > 0 ? up : down) ? nearest + (size < fabs(x)) : nearest - (size > fabs(x));
  }
};

inline void float_arithmetic(const Step &s) {
  const Type type = s.in.types[0];
  const Rounding round(s);
  const Lanes &first = s(1), &second = s(2), &third = s(3);
  auto apply_any = [&](auto f) {
    s.assign([&](int i) {
      u64 result = 0;
      for (int shift = 0; shift < type.bits * type.packed; shift += type.bits) {
        auto value = [&](const Lanes &x) { return round.flush(type.decode(x[i] >> shift)); };
        result |= round(f(value(first), value(second), value(third))) << shift;
      }
      return result;
    });
  };
  auto apply = [&](auto f) {
    if (!round.is_plain_f32()) return apply_any(f);
    // Most instructions come here, where the constant type makes them several times faster.
    s.assign([&](int i) { return F32.encode(f(F32.decode(first[i]), F32.decode(second[i]), F32.decode(third[i]))); });
  };
  const bool keeps_nan = s.in.has("NaN"_w), is_exact = s.in.has("rn"_w);
  if (s.in.types.size() > 1 || (s.in.operands.size() > 3 && s.in.words[0] != "fma"_w)) s.unsupported();
#define RESULT(expression) return apply([&](double a, double b, double c) -> double { return expression; })
  switch (s.in.words[0]) {
    case "add"_w: RESULT(a + b);
    case "sub"_w: RESULT(a - b);
    case "mul"_w: RESULT(a * b);
    case "fma"_w: RESULT(type.bits == 64 ? fma(a, b, c) : a * b + c);
    // A GPU's fast division multiplies by a rounded reciprocal.
    case "div"_w: RESULT(is_exact || !std::isnormal(float(1 / b)) ? a / b : a * float(1 / b));
    case "neg"_w: RESULT(-a);
    case "abs"_w: RESULT(fabs(a));
    case "copysign"_w: RESULT(copysign(b, a));
    case "min"_w: RESULT(keeps_nan && std::isunordered(a, b) ? NAN : fmin(a, b));
    case "max"_w: RESULT(keeps_nan && std::isunordered(a, b) ? NAN : fmax(a, b));
    case "rcp"_w: RESULT(1 / a);
    case "sqrt"_w: RESULT(sqrt(a));
    case "rsqrt"_w: RESULT(1 / sqrt(a));
    case "ex2"_w: RESULT(exp2(a));
    case "lg2"_w: RESULT(log2(a));
    case "sin"_w: RESULT(sin(a));
    case "cos"_w: RESULT(cos(a));
    case "tanh"_w: RESULT(tanh(a));
    default: s.unsupported();
  }
#undef RESULT
}

inline void convert(const Step &s) {
  if (s.in.types.size() != 2) s.unsupported();
  const Type to = s.in.types[0], from = s.in.types[1];
  const Rounding round(s);
  const Lanes &a = s(1), &b = s(2);
  if (!to.is_float() && !from.is_float() && !round.saturates)
    return s.assign([&](int i) { return to.extend(from.extend(a[i])); });
  auto value = [&](u64 bits) -> double {
    if (!from.is_float()) return from.kind == Type::SIGNED ? double(i64(from.extend(bits))) : double(from.truncate(bits));
    double x = round.flush(from.decode(bits));
    switch (s.in.words[1]) {
      case "rni"_w: return rint(x);
      case "rzi"_w: return trunc(x);
      case "rmi"_w: return floor(x);
      case "rpi"_w: return ceil(x);
      default: return x;
    }
  };
  if (to.packed == 2) return s.assign([&](int i) { return round(value(a[i])) << to.bits | round(value(b[i])); });
  if (to.is_float()) return s.assign([&](int i) { return round(value(a[i])); });
  const __int128 high = to.truncate(-1) >> (to.kind == Type::SIGNED), low = to.kind == Type::SIGNED ? ~high : 0;
  s.assign([&](int i) {
    double x = value(a[i]);
    return x != x ? 0 : std::clamp(__int128(std::clamp(x, -1e30, 1e30)), low, high);
  });
}

inline void compare(const Step &s) {
  enum { LESS = 1, EQUAL = 2, GREATER = 4, UNORDERED = 8 };
  // The position of a relation has the bits of the outcomes for which it holds.
  static constexpr u64 relations[]{0,       "lt"_w,  "eq"_w,  "le"_w,  "gt"_w,  "ne"_w,  "ge"_w, "num"_w,
                                   "nan"_w, "ltu"_w, "equ"_w, "leu"_w, "gtu"_w, "neu"_w, "geu"_w};
  const size_t outcomes = std::find(relations, std::end(relations), s.in.words[1]) - relations;
  const Type type = s.in.types[0];
  if (outcomes == std::size(relations) || s.length(0) != type.packed) s.unsupported();
  auto order = [](auto a, auto b) {  // without branches, which data would make unpredictable
    int found = (a < b) * LESS | (a == b) * EQUAL | (a > b) * GREATER;
    return found | !found * UNORDERED;
  };
  const bool is_combined = s.in.operands.size() > 3;
  const Lanes &first = s(1), &second = s(2);
  for (int half = 0; half < type.packed; half++) {
    Lanes &result = s(0, half);
    EACH_LANE(i, s.active) {
      u64 a = type.extend(first[i] >> half * type.bits), b = type.extend(second[i] >> half * type.bits);
      bool holds = outcomes & (type.is_float()             ? order(type.decode(a), type.decode(b))
                               : type.kind == Type::SIGNED ? order(i64(a), i64(b))
                                                           : order(a, b));
      if (is_combined) {
        bool other = s.holds(s.in.operands[3], i);
        holds = s.in.has("and"_w) ? holds && other : s.in.has("or"_w) ? holds || other : holds != other;
      }
      result[i] = holds;
    }
  }
}

// Copies a register, packs several into one, or unpacks one.
inline void move(const Step &s) {
  const int targets = s.length(0), sources = s.length(1);
  if (targets == 1 && sources == 1) return s.assign([&x = s(1), offset = s.in.operands[1].offset](int i) { return x[i] + offset; });
  const Type piece{Type::UNSIGNED, s.in.types[0].bits / std::max(targets, sources)};
  EACH_LANE(i, s.active) {
    u64 x = s.in.operands[1].offset;
    for (int j = 0; j < sources; j++) x += sources > 1 ? piece.truncate(s(1, j)[i]) << j * piece.bits : s(1)[i];
    for (int j = 0; j < targets; j++) s(0, j)[i] = x >> j * piece.bits;
  }
}

// The operation of an atomic or of a reduction.
inline u64 reduce(u64 operation, Type type, u64 a, u64 b) {
  bool is_less = type.is_float()             ? type.decode(a) < type.decode(b)
                 : type.kind == Type::SIGNED ? i64(type.extend(a)) < i64(type.extend(b))
                                             : type.truncate(a) < type.truncate(b);
  switch (type.packed == 1 ? operation : 0) {
    case "add"_w: return type.is_float() ? type.encode(type.decode(a) + type.decode(b)) : a + b;
    case "mul"_w: return type.is_float() ? type.encode(type.decode(a) * type.decode(b)) : a * b;
    case "min"_w: return is_less ? a : b;
    case "max"_w: return is_less ? b : a;
    case "and"_w: return a & b;
    case "or"_w: return a | b;
    case "xor"_w: return a ^ b;
    case "exch"_w: return b;
    default: throw std::runtime_error("the stub does not know this reduction");
  }
}
