// One write of a chain's next values from the memory tier to the card of an anchor.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "gateway/placement/fanout.hpp"
#include "gateway/placement/prefix_copier.hpp"
#include "gateway/placement/request.hpp"
#include "gateway/placement/running_puts.hpp"

namespace akv::gateway {

// Keys in prompt order: a prefix, which need not reach back to the prompt's start, and then the new values.
struct Chain {
  // Appends the new keys of `next` and returns true, if `next` continues this chain.
  [[nodiscard]] bool extend(const Chain& next);
  // Removes `count` new keys, except that the last of them becomes the prefix.
  void advance(std::size_t count);

  std::vector<kv::EngineKey> keys{};
  std::size_t first_new{0};
  bool is_trailing{false};  // no value depends on another
};

// A value is written only if the value before it is on a card, so a dialog can lose its end, but never its
// beginning. The write therefore starts with the end of the prefix, if the card lacks that and the tier has
// it.
class BacklogWrite {
 public:
  static constexpr std::uint64_t kMaxBytes = std::uint64_t{256} << 20U;
  // The timeouts of the commands detect a hung card, so this deadline can allow for a very slow one.
  static constexpr std::chrono::minutes kTimeout{10};

  BacklogWrite(Fanout& fanout, std::shared_ptr<const Keyspace> keyspace, const kv::EngineKey& anchor,
               Chain chain);

  // Writes about kMaxBytes at most. Returns Outcome::ok, or the reason why the next value was not written.
  Task<Outcome> run(PrefixCopier& copier, RunningPuts& running_puts);
  // The number of leading new values that the card has after run().
  [[nodiscard]] std::size_t stored_new_values() const noexcept;

 private:
  [[nodiscard]] Request make_request(Op op) const;
  [[nodiscard]] bool is_on_card(std::size_t position) const noexcept;
  [[nodiscard]] std::shared_ptr<const memory::Value> find_in_memory(std::size_t position) const;
  Task<Outcome> find_start();
  [[nodiscard]] Outcome add_values(Request& put) const;
  Task<Outcome> finish(Request& put);

  Fanout& fanout_;
  std::shared_ptr<const Keyspace> keyspace_;
  kv::EngineKey anchor_;
  Chain chain_;
  Request lookup_;
  std::size_t next_{0};  // the position in the chain of the next value to write
};

}  // namespace akv::gateway
