// Keeps the PUTs of a session from overtaking each other by more than a full card tolerates.
#pragma once

#include <cstdint>
#include <functional>
#include <list>
#include <map>
#include <memory>
#include <optional>
#include <string>
#include <utility>

#include "gateway/io/batch.hpp"

namespace akv::gateway {

// Returns the bytes that may be stored ahead of an unfinished block. A full software card evicts a block
// whose parent is late by twice as much (docs/design/eviction.md).
[[nodiscard]] constexpr std::uint64_t put_window(std::uint64_t card_size) noexcept {
  return card_size / 32;
}

// One queue for each session and card. A client sends a long chain as several requests, which the scheduler
// and the workers would otherwise run side by side. Used only on the sessions' worker.
class PutOrder {
 public:
  using Start = std::function<void(const std::string& serial, const std::shared_ptr<Batch>& batch)>;

  // `start` must not finish the batch before it returns.
  explicit PutOrder(Start start) : start_(std::move(start)) {}

  // Starts the batch once it is the oldest unfinished one, or ends within `window` bytes of that one's start.
  void add(const std::string& serial, const std::shared_ptr<Batch>& batch, std::uint64_t window);
  // Returns the card of a batch that is still waiting, and leaves it to the caller to start it.
  [[nodiscard]] std::optional<std::string> take(const Batch& batch);

 private:
  using Key = std::pair<std::uint64_t, std::string>;  // session and serial

  struct Put {
    std::shared_ptr<Batch> waiting;  // null once started
    std::uint64_t bytes{0};
    std::uint64_t window{0};
    bool finished{false};
  };

  void advance(const Key& key);

  Start start_;
  std::map<Key, std::list<Put>> queues_;  // Session credits bound their lengths.
};

}  // namespace akv::gateway
