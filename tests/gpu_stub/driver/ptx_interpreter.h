// Runs one cluster of a kernel's blocks. Each warp and each block runs alone up to its next barrier, which is the most
// uneven legal schedule.
#pragma once
#include "ptx_warp.h"

inline void load_or_store(const Step &s, bool stores) {
  const Type type = s.in.types[0];
  const int data = stores, address = !stores, count = s.length(data);
  const u64 space = s.space();
  char *memory[WARP];
  EACH_LANE(i, s.active) memory[i] = s.access(space, address, i, count * type.bytes(), stores);
  for (int j = 0; j < count; j++) {
    Lanes &held = s(data, j);
    EACH_LANE(i, s.active) {
      if (stores) type.store(memory[i], j, held[i]);
      else held[i] = type.extend(type.load(memory[i], j));
    }
  }
}

// atom returns the old value, and red does not.
inline void atomic(const Step &s, bool returns) {
  const Type type = s.in.types[0];
  const int address = returns, data = address + 1;
  u64 operation = 0;
  for (u64 word : {"add"_w, "min"_w, "max"_w, "and"_w, "or"_w, "xor"_w, "exch"_w, "cas"_w})
    if (s.in.has(word)) operation = word;
  EACH_LANE(i, s.active) {
    char *memory = s.access(s.space(), address, i, s.length(data) * type.bytes(), true);
    for (int j = 0; j < s.length(data); j++) {
      u64 old = type.load(memory, j), x = s(data, j)[i];
      if (operation != "cas"_w) type.store(memory, j, reduce(operation, type, old, x));
      else if (old == type.truncate(x)) type.store(memory, j, s(data + 1)[i]);
      if (returns) s(0, j)[i] = old;
    }
  }
}

inline void execute(const Step &s) {
  switch (s.in.words[0]) {
    case "ld"_w: return load_or_store(s, false);
    case "st"_w: return load_or_store(s, true);
    case "atom"_w: return atomic(s, true);
    case "red"_w: return atomic(s, false);
    case "mov"_w: return move(s);
    case "cvt"_w: return convert(s);
    case "setp"_w: return compare(s);
    case "shfl"_w: return shuffle(s);
    case "redux"_w: return reduce_lanes(s);
    case "elect"_w: return elect(s);
    case "ldmatrix"_w: return move_matrices(s, false);
    case "stmatrix"_w: return move_matrices(s, true);
    case "mma"_w: return mma(s);
    case "wgmma"_w: return wgmma(s);
    case "selp"_w: return s.assign([&a = s(1), &b = s(2), &which = s(3)](int i) { return which[i] & 1 ? a[i] : b[i]; });
    case "cvta"_w: {
      const u64 space = s.space(), sign = s.in.has("to"_w) ? -1 : 1;
      return s.assign([&, &address = s(1)](int i) { return address[i] + sign * s.base(space, i); });
    }
    // Memory is sequentially consistent here, and kernels run one after another.
    case "fence"_w:
    case "membar"_w:
    case "griddepcontrol"_w: return;
    default:
      if (s.in.types.empty()) s.unsupported();
      return s.in.types[0].is_float() ? float_arithmetic(s) : integer_arithmetic(s);
  }
}

struct Warp {
  u32 index;
  Lanes *registers;
  std::map<u32, u32> paths;  // next instruction -> the threads that are there

  static bool is_barrier(const Instruction &in) { return in.words[0] == "bar"_w || in.words[0] == "barrier"_w; }

  // Diverged threads take turns, the earliest first, so that they converge again. Those that wait for others come last.
  auto choose_path(const vector<Instruction> &code) {
    auto urgency = [&](auto &path) { return code[path.first].is_collective + is_barrier(code[path.first]); };
    return std::min_element(paths.begin(), paths.end(), [&](auto &a, auto &b) { return urgency(a) < urgency(b); });
  }

  // Returns the barrier at which it has stopped, or null at its end.
  const Instruction *run(Launch &launch) {
    const auto &code = launch.kernel.code;
    while (!paths.empty()) {
      auto [next, threads] = std::pair<u32, u32>(*choose_path(code));
      paths.erase(next);
      bool waits = false;
      do {
        const Instruction &in = code.at(next++);
        Step step{launch, in, registers, index, threads};
        if (!in.guard.slots.empty()) step.active &= step.lanes_where(in.guard);
        if (!step.active) continue;
        if (in.words[0] == "bra"_w) paths[step(0)[0]] |= step.active;
        if (in.words[0] == "bra"_w || in.words[0] == "ret"_w || in.words[0] == "exit"_w) threads &= ~step.active;
        else if (is_barrier(in) && in.is_collective) waits = !in.has("warp"_w) && !in.has("arrive"_w);
        else execute(step);
      } while (threads && !waits && (paths.empty() || !(paths.count(next) || code[next].is_collective)));
      if (threads) paths[next] |= threads;
      if (waits) return &code[next - 1];
    }
    return nullptr;
  }
};

struct Dim3 {
  u32 x, y, z;
  u64 size() const { return u64(x) * y * z; }
  Dim3 unravel(u32 i) const { return {i % x, i / x % y, i / x / y}; }
};

struct Block {
  vector<Lanes> registers;
  vector<Warp> warps;
  vector<char> shared, local;

  void start(const Launch &launch, Dim3 grid, Dim3 threads, u64 block) {
    warps.assign(round_up(threads.size(), WARP) / WARP, {});
    registers.resize(std::max(registers.size(), warps.size() * launch.kernel.registers));
    shared.assign(launch.shared.size(), -1);  // NaN for a kernel that reads what it has not written
    local.resize(launch.local.size());
    for (u32 thread = 0; thread < threads.size(); thread++) {
      const u32 index = thread / WARP, lane = thread % WARP;
      Warp &warp = warps[index];
      warp.index = index;
      warp.paths[0] |= 1u << lane;
      Lanes *special = warp.registers = &registers[index * launch.kernel.registers];
      for (Dim3 vector : {threads.unravel(thread), grid.unravel(block), threads, grid})
        for (u32 value : {vector.x, vector.y, vector.z}) (*special++)[lane] = value;
      (*special)[lane] = lane;
    }
    if (block % 2) std::reverse(warps.begin(), warps.end());  // a race then shows whichever warp has to win it
  }

  // Returns whether it has stopped at a barrier of the cluster, rather than at its end.
  bool run(Launch &launch) {
    const Instruction *barrier;
    swap_memory(launch);
    do {
      barrier = nullptr;
      for (Warp &warp : warps)
        if (auto *reached = warp.run(launch)) barrier = reached;
    } while (barrier && !barrier->has("cluster"_w));
    swap_memory(launch);
    return barrier;
  }

  void swap_memory(Launch &launch) {
    launch.shared.swap(shared);
    launch.local.swap(local);
  }
};

inline void run_cluster(Launch &launch, Dim3 grid, Dim3 threads, u64 first) {
  static thread_local vector<Block> blocks;
  blocks.resize(launch.kernel.cluster_blocks);
  for (Block &block : blocks) block.start(launch, grid, threads, first++);
  for (bool is_running = true; is_running;) {
    is_running = false;
    for (Block &block : blocks) is_running |= block.run(launch);
  }
}
