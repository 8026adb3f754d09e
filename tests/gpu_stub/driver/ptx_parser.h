// Parses the PTX that LLVM writes for XLA, Triton and Mosaic GPU. ptxas has accepted it before.
#pragma once
#include <string_view>

#include "memory.h"

constexpr int WARP = 32;
using Lanes = std::array<u64, WARP>;  // a register of all threads of a warp

// Hashes a word, so that one can switch on it.
constexpr u64 hash(std::string_view word) {
  u64 x = 0;
  for (char c : word) x = x * 131 + c;
  return x;
}
constexpr u64 operator""_w(const char *word, size_t size) { return hash({word, size}); }

struct Operand {
  vector<int> slots;  // one register, or those of {a, b} or a|b. Constant number i has the slot ~i.
  i64 offset = 0;     // of an address
  bool negated = false;
};

struct Instruction {
  string name;        // such as "setp.lt.s32"
  vector<u64> words;  // its parts
  vector<Type> types;
  Operand guard;
  vector<Operand> operands;
  bool is_collective = false;  // the threads of a warp wait for each other here

  bool has(u64 word) const { return std::find(words.begin(), words.end(), word) != words.end(); }
};

// The first slots of every kernel.
inline const vector<string> SPECIAL_REGISTERS{"%tid.x",  "%tid.y",  "%tid.z",    "%ctaid.x",  "%ctaid.y",  "%ctaid.z", "%ntid.x",
                                              "%ntid.y", "%ntid.z", "%nctaid.x", "%nctaid.y", "%nctaid.z", "%laneid"};

struct Kernel {
  struct Parameter {
    u64 offset, size;
  };
  string name;
  vector<Parameter> parameters;
  vector<Instruction> code;
  vector<Lanes> constants;
  u64 registers = 0, parameter_bytes = 0, shared_bytes = 0, local_bytes = 0;
  u64 cluster_blocks = 1;  // consecutive blocks that run together and can wait for each other
};

struct Module {
  std::map<string, Kernel> kernels;
  std::map<string, Allocation> globals;
};

inline u64 round_up(u64 x, u64 multiple) { return (x + multiple - 1) / multiple * multiple; }

// Returns the types among words such as "cvt.rn.bf16x2.f32".
inline vector<Type> parse_types(const string &words) {
  static const std::map<string, Type::Kind> kinds{{"b", Type::UNSIGNED}, {"u", Type::UNSIGNED}, {"s", Type::SIGNED},
                                                  {"f", Type::FLOAT},    {"bf", Type::BFLOAT},  {"tf", Type::TF32}};
  vector<Type> types;
  for (const char *word = words.c_str(); (word = strchr(word, '.')); word++) {
    char kind[3];
    int bits, packed = 1;
    if (!strncmp(word, ".pred", 5)) types.push_back({Type::UNSIGNED, 1});
    if (sscanf(word, ".%2[a-z]%dx%d", kind, &bits, &packed) >= 2 && kinds.count(kind))
      types.push_back({kinds.at(kind), bits, packed});
  }
  return types;
}

class Parser {
 public:
  explicit Parser(const char *text) : text(text), at(text) { next(); }

  Module *parse() {
    while (!token.empty()) {
      if (accept(".entry")) parse_kernel();
      else if (accept(".global") || accept(".const")) parse_global();
      else if (accept(".shared")) module_shared.push_back(parse_variable());
      else next();
    }
    return module;
  }

 private:
  struct Variable {
    string name;
    Type type;
    u64 alignment = 8, size = 0;
  };
  // A call of a device function is inlined. Its registers and labels get a suffix, and its parameters are local memory.
  struct Scope {
    string suffix;                        // empty in the kernel itself
    std::map<string, string> parameters;  // name in the text -> the local variable
  };
  const char *text, *at;
  string token;
  Module *module = new Module;
  vector<Variable> module_shared;
  // Of the kernel that is being parsed:
  Kernel *kernel;
  std::map<string, int> slots;
  std::map<string, u64> symbols;  // addresses of variables and labels
  Scope scope;
  int suffixes = 0;

  static bool is_word(char c) { return isalnum(c) || (c && strchr("_%$.-", c)); }

  // Returns the current token, and reads the next one.
  string next() {
    while (isspace(*at) || !strncmp(at, "//", 2) || (!strncmp(at, ".loc", 4) && isspace(at[4])))
      at += isspace(*at) ? 1 : strcspn(at, "\n");
    const char *start = at;
    while (is_word(*at) || !strncmp(at, "::", 2)) at += *at == ':' ? 2 : 1;
    if (at == start && *at) at++;
    string current(start, at);
    token.swap(current);
    return current;
  }

  bool accept(const char *expected) { return token == expected && !next().empty(); }

  static u64 number(const string &text) {
    bool is_float_bits = text[0] == '0' && text.size() > 2 && strchr("fFdD", text[1]);
    return is_float_bits ? strtoull(&text[2], nullptr, 16) : strtoull(text.c_str(), nullptr, 0);
  }

  Variable parse_variable() {
    Variable x;
    while (token[0] == '.') {
      if (accept(".align")) x.alignment = std::max(x.alignment, number(next()));
      else for (Type type : parse_types(next())) x.type = type;
    }
    x.name = next();
    x.size = x.type.bytes();
    if (accept("[")) x.size *= token == "]" ? 0 : number(next());
    accept("]");
    return x;
  }

  void parse_global() {
    Variable x = parse_variable();
    Allocation &memory = module->globals[x.name];
    allocate(&memory.start, memory.size = x.size);
    if (!accept("=")) return;
    accept("{");
    u64 i = 0;
    do x.type.store((void *)memory.start, i++, number(next()));
    while (accept(","));
  }

  // Gives a variable its offset in a state space, of which `used` bytes are taken.
  Kernel::Parameter place(const Variable &x, u64 &used) {
    u64 offset = symbols[x.name] = round_up(used, x.alignment);
    used = offset + x.size;
    return {offset, x.size};
  }

  int slot(const string &name, bool is_register = false) {
    auto [found, is_new] = slots.try_emplace(name);
    if (is_new && (is_register || name[0] == '%' || name == "_")) {
      found->second = kernel->registers++;
    } else if (is_new) {
      found->second = ~int(kernel->constants.size());
      kernel->constants.emplace_back().fill(number(name));
    }
    return found->second;
  }

  string new_suffix() { return "#" + to_string(suffixes++); }

  string in_scope(const string &name) const {
    if (scope.parameters.count(name)) return scope.parameters.at(name);
    bool is_special = std::count(SPECIAL_REGISTERS.begin(), SPECIAL_REGISTERS.end(), name);
    return name.rfind("$L", 0) == 0 || (name[0] == '%' && !is_special) ? name + scope.suffix : name;
  }

  Operand parse_operand() {
    Operand x;
    x.negated = accept("!");
    bool is_list = accept("{") || accept("(") || accept("[");
    do x.slots.push_back(slot(in_scope(next())));
    while (accept(is_list ? "," : "|"));
    if (accept("+")) x.offset = number(next());
    if (is_list) next();
    return x;
  }

  void parse_instruction_or_label() {
    Instruction x;
    if (accept("@")) x.guard = parse_operand();
    x.name = next();
    if (accept(":")) {
      symbols[in_scope(x.name)] = kernel->code.size();
      return;
    }
    if (x.name.rfind("call", 0) == 0 && x.guard.slots.empty() && inline_call()) return;
    if (x.name == "ret" && !scope.suffix.empty()) {
      x.name = "bra";
      x.operands.push_back({{slot(in_scope("$L_return"))}});
    }
    for (size_t start = 0; start < x.name.size(); start += strcspn(&x.name[start], ".") + 1)
      x.words.push_back(hash({&x.name[start], strcspn(&x.name[start], ".:")}));
    x.types = parse_types(x.name);
    x.is_collective = x.has("sync"_w) || (x.words[0] == "barrier"_w && x.has("cluster"_w));
    while (!accept(";")) {
      if (token == "[" && scope.parameters.count(string(at, strcspn(at, "+]"))))
        std::replace(x.words.begin(), x.words.end(), "param"_w, "local"_w);
      x.operands.push_back(parse_operand());
      accept(",");
    }
    kernel->code.push_back(std::move(x));
  }

  // Reads "(results) function, (arguments)" of a call or a definition. Returns the function, and all other names in order.
  std::pair<string, vector<string>> parse_signature() {
    vector<string> names;
    auto parse_list = [&] {
      if (!accept("(")) return;
      for (; !accept(")"); accept(",")) names.push_back(accept(".param") ? parse_variable().name : next());
    };
    parse_list();
    accept(",");
    string function = next();
    accept(",");
    parse_list();
    return {function, names};
  }

  // Returns false, having read nothing, if the module does not define the function.
  bool inline_call() {
    const auto call = std::pair(at, token);
    const auto [function, arguments] = parse_signature();
    const auto after = std::pair(at, token);
    for (const char *found = text; (found = strstr(found, ".func"));) {
      at = found += strlen(".func");
      next();
      const auto [name, parameters] = parse_signature();
      if (name != function || !accept("{")) continue;
      Scope other{new_suffix()};
      for (size_t i = 0; i < parameters.size(); i++) other.parameters[parameters[i]] = in_scope(arguments.at(i));
      std::swap(scope, other);
      parse_body();
      symbols[in_scope("$L_return")] = kernel->code.size();
      std::swap(scope, other);
      std::tie(at, token) = after;
      return true;
    }
    std::tie(at, token) = call;
    return false;
  }

  void parse_argument() {
    Variable x = parse_variable();
    const string name = x.name;
    scope.parameters[name] = x.name += new_suffix();
    place(x, kernel->local_bytes);
  }

  void parse_kernel() {
    kernel = &module->kernels[token];
    kernel->name = next();
    slots.clear();
    symbols.clear();
    scope = {};
    for (auto &name : SPECIAL_REGISTERS) slot(name);
    while (!accept("{")) {
      if (accept(".reqnctapercluster")) kernel->cluster_blocks = number(next());  // XLA's clusters extend along x alone
      else if (next() == ".param") kernel->parameters.push_back(place(parse_variable(), kernel->parameter_bytes));
    }
    parse_body();
    resolve_symbols();
  }

  void parse_body() {
    for (int depth = 1; depth;) {
      if (accept("{")) depth++;
      else if (accept("}")) depth--;
      else if (accept(";")) continue;
      else if (accept(".shared")) place(parse_variable(), kernel->shared_bytes);
      else if (accept(".local")) place(parse_variable(), kernel->local_bytes);
      else if (accept(".param")) parse_argument();
      else if (token[0] == '.') parse_directive();
      else parse_instruction_or_label();
    }
  }

  // Only the registers of inline assembly matter, whose names have no %.
  void parse_directive() {
    bool declares_registers = next().rfind(".reg", 0) == 0;
    for (; token != ";"; next())
      if (declares_registers && (isalpha(token[0]) || token[0] == '_')) slot(token, true);
  }

  void resolve_symbols() {
    for (auto &x : module_shared)
      if (x.size && slots.count(x.name)) place(x, kernel->shared_bytes);
    kernel->shared_bytes = round_up(kernel->shared_bytes, 1024);
    for (auto &x : module_shared)
      if (!x.size) symbols[x.name] = kernel->shared_bytes;  // dynamic shared memory
    for (auto &[name, memory] : module->globals) symbols[name] = memory.start;
    for (auto &[name, value] : symbols)
      if (slots.count(name)) kernel->constants[~slots[name]].fill(value);
  }
};
