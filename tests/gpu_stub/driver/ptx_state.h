// The state of a running kernel, and an instruction's access to it.
#pragma once
#include "ptx_parser.h"

// A pointer argument carries its position in its unused top bits. So every access is attributed to the argument from
// which its address was computed, even if it lands in a neighbouring buffer.
constexpr int TAG_SHIFT = 56;

struct Argument {
  u64 address = 0;
  Allocation allocation;
  u64 read_bytes = 0, written_bytes = 0;  // up to the end of the farthest access
};

struct Launch {
  Kernel &kernel;
  vector<Argument> arguments;
  vector<char> parameters, shared, local;
};

#define EACH_LANE(lane, mask) for (u32 left = mask, lane; left && (lane = __builtin_ctz(left), true); left &= left - 1)

// One instruction, as the active threads of one warp execute it.
struct Step {
  Launch &launch;
  const Instruction &in;
  Lanes *registers;
  u32 warp, active;

  Lanes &at(int slot) const { return slot < 0 ? launch.kernel.constants[~slot] : registers[slot]; }
  int length(int operand) const { return in.operands[operand].slots.size(); }

  // Operands that the instruction lacks are arbitrary.
  Lanes &operator()(size_t operand, int element = 0) const {
    return operand < in.operands.size() ? at(in.operands[operand].slots[element]) : registers[0];
  }

  bool holds(const Operand &predicate, int lane) const { return (at(predicate.slots[0])[lane] & 1) != predicate.negated; }

  u32 lanes_where(const Operand &predicate) const {
    u32 mask = 0;
    for (int lane = 0; lane < WARP; lane++) mask |= u32(holds(predicate, lane)) << lane;
    return mask;
  }

  // Sets the first operand to f(lane).
  template <class F>
  void assign(F f) const {
    Lanes &result = (*this)(0);
    EACH_LANE(lane, active) result[lane] = f(lane);
  }

  [[noreturn]] void fail(const string &why) const { throw std::runtime_error(why + ": " + in.name); }
  [[noreturn]] void unsupported() const { fail("the stub does not know this instruction"); }

  u64 space() const {
    for (u64 word : in.words)
      if (word == "shared"_w || word == "local"_w || word == "param"_w) return word;
    return "global"_w;
  }

  // Returns the host address at which a state space begins.
  u64 base(u64 space, int lane) const {
    switch (space) {
      case "shared"_w: return u64(launch.shared.data());
      case "param"_w: return u64(launch.parameters.data());
      case "local"_w: return u64(launch.local.data()) + (warp * WARP + lane) * round_up(launch.kernel.local_bytes, 16);
      default: return 0;
    }
  }

  char *shared(u32 address, u64 size) const {
    if (address + size > launch.shared.size()) fail("access outside shared memory");
    return &launch.shared[address];
  }

  // Checks and records an access through an address operand, and returns its host address.
  char *access(u64 space, int operand, int lane, u64 size, bool writes) const {
    u64 address = (*this)(operand)[lane] + in.operands[operand].offset, tag = address >> TAG_SHIFT;
    if (address & (size - 1)) fail("misaligned address");
    if (space == "shared"_w) return shared(address, size);
    if (space != "global"_w) return (char *)base(space, lane) + u32(address);
    if (!tag && in.has("global"_w) && !allocation_at(address).size) fail("illegal address");
    if (!tag) return (char *)address;
    Argument &x = launch.arguments.at(tag - 1);
    address -= tag << TAG_SHIFT;
    if (address < x.address || address + size > x.allocation.start + x.allocation.size)
      fail("illegal address from argument " + to_string(tag - 1));
    u64 &extent = writes ? x.written_bytes : x.read_bytes;
    extent = std::max(extent, address + size - x.address);
    return (char *)address;
  }
};
