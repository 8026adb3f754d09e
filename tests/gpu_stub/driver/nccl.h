// NCCL's collectives, between threads or processes. A message is a file, and a sender never waits.
#pragma once
#include <sys/random.h>

#include <functional>

#include "launches.h"

struct UniqueId {
  u64 words[16];
};

struct Communicator {
  u64 id;
  int size, rank;
  std::map<std::pair<int, int>, int> sent, received;  // numbers of messages by their source and target

  string next_path(decltype(sent) &counts, int source, int target) {
    return string(getenv("STUB_FOLDER")) + "/message-" + to_string(id) + "-" + to_string(source) + "-" + to_string(target) + "-" +
           to_string(counts[{source, target}]++);
  }

  void send(int peer, const char *data, u64 bytes) {
    string path = next_path(sent, rank, peer), partial = path + ".partial";
    int file = open(partial.c_str(), O_WRONLY | O_CREAT, 0644);
    if (write(file, data, bytes) != i64(bytes) || close(file) || rename(partial.c_str(), path.c_str())) abort();
  }

  void receive(int peer, char *data, u64 bytes) {
    string path = next_path(received, peer, rank);
    int file;
    for (int pause = 50; (file = open(path.c_str(), O_RDONLY)) < 0; pause = std::min(2 * pause, 10000)) {
      if (sticky_error) return;  // the sender has failed, and the next launch reports it
      usleep(pause);
    }
    if (read(file, data, bytes) != i64(bytes) || lseek(file, 0, SEEK_END) != i64(bytes))
      log_event("fault", {{"message", quoted("ranks disagree on the size of a message")}});
    close(file);
    unlink(path.c_str());
  }
};

// By ncclDataType_t and ncclRedOp_t.
constexpr Type NCCL_TYPES[]{{Type::SIGNED, 8},  {Type::UNSIGNED, 8},  {Type::SIGNED, 32}, {Type::UNSIGNED, 32},
                            {Type::SIGNED, 64}, {Type::UNSIGNED, 64}, F16, F32, F64, BF16};
constexpr u64 NCCL_REDUCTIONS[]{"add"_w, "mul"_w, "max"_w, "min"_w};

inline thread_local int group_depth;
inline thread_local vector<std::function<void()>> receipts;  // wait for the end of the group, when all has been sent

API ncclGroupStart() { return give(&group_depth, group_depth + 1); }

API ncclGroupEnd() {
  if (--group_depth) return OK;
  for (auto &receive : receipts) receive();
  receipts.clear();
  return OK;
}

inline int enqueue(std::function<void()> receipt) {
  ncclGroupStart();
  receipts.push_back(receipt);
  return ncclGroupEnd();
}

inline void log_collective(const string &kind, u64 bytes, int ranks) {
  log_event("nccl", {{"kind", quoted(kind)}, {"bytes", to_string(bytes)}, {"ranks", to_string(ranks)}, {"device", to_string(current_device())}});
}

// Sends every rank the same `count` entries, or each its own if `scatters`. What arrives is reduced, or else concatenated.
inline int collective(const string &kind, Communicator *c, const char *from, char *to, u64 count, Type type, bool scatters, u64 reduction) {
  const u64 bytes = count * type.bytes();
  log_collective(kind, scatters ? c->size * bytes : bytes, c->size);
  if (is_too_large(bytes)) return discard(to, reduction ? bytes : c->size * bytes);
  for (int peer = 0; peer < c->size; peer++) c->send(peer, from + scatters * peer * bytes, bytes);
  return enqueue([=] {
    vector<char> summand(bytes);
    for (int peer = 0; peer < c->size; peer++) {
      const bool reduces = reduction && peer;
      c->receive(peer, reduces ? summand.data() : to + peer * bytes, bytes);
      for (u64 i = 0; reduces && i < count; i++)
        type.store(to, i, reduce(reduction, type, type.load(to, i), type.load(summand.data(), i)));
    }
  });
}

API ncclAllReduce(char *from, char *to, u64 count, int type, int reduction, Communicator *c) {
  return collective("all-reduce", c, from, to, count, NCCL_TYPES[type], false, NCCL_REDUCTIONS[reduction]);
}

API ncclReduceScatter(char *from, char *to, u64 count, int type, int reduction, Communicator *c) {
  return collective("reduce-scatter", c, from, to, count, NCCL_TYPES[type], true, NCCL_REDUCTIONS[reduction]);
}

API ncclAllGather(char *from, char *to, u64 count, int type, Communicator *c) {
  return collective("all-gather", c, from, to, count, NCCL_TYPES[type], false, 0);
}

API ncclAlltoAll(char *from, char *to, u64 count, int type, Communicator *c) {
  return collective("all-to-all", c, from, to, count, NCCL_TYPES[type], true, 0);
}

API ncclSend(char *from, u64 count, int type, int peer, Communicator *c) {
  const u64 bytes = count * NCCL_TYPES[type].bytes();
  if (peer != c->rank) log_collective("send", bytes, c->size);
  if (!is_too_large(bytes)) c->send(peer, from, bytes);
  return OK;
}

API ncclRecv(char *to, u64 count, int type, int peer, Communicator *c) {
  const u64 bytes = count * NCCL_TYPES[type].bytes();
  return is_too_large(bytes) ? discard(to, bytes) : enqueue([=] { c->receive(peer, to, bytes); });
}

API ncclGetVersion(int *out) { return give(out, 23000); }
API ncclGetUniqueId(UniqueId *out) { return getrandom(out, sizeof *out, 0) < 0; }
API ncclCommInitRankConfig(Communicator **out, int size, UniqueId id, int rank) { return give(out, new Communicator{id.words[0], size, rank}); }
API ncclCommCount(Communicator *c, int *out) { return give(out, c->size); }
API ncclCommUserRank(Communicator *c, int *out) { return give(out, c->rank); }
API ncclCommGetAsyncError(Communicator *, int *out) { return give(out, OK); }
