// Limits how far the PUTs of a session are reordered, because a full card evicts blocks whose parent is
// missing.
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

// Returns the bytes that may be stored ahead of an unfinished block. A full software card evicts a block if
// its parent has not arrived within twice as many bytes (docs/design/eviction.md).
[[nodiscard]] constexpr std::uint64_t put_window(std::uint64_t card_size) noexcept {
  return card_size / 32;
}

// One queue for each session and card. A client sends a long chain as several requests, which the scheduler
// and the workers would otherwise run concurrently. Used only on the sessions' worker.
class PutOrder {
 public:
  using Start = std::function<void(const std::string& serial, const std::shared_ptr<Batch>& batch)>;

  // `start` must not finish the batch before it returns.
  explicit PutOrder(Start start) : start_(std::move(start)) {}

  // Queues a batch. The batch starts when it is the oldest unfinished batch, or when all batches from the
  // oldest unfinished one through this one total at most `window` bytes.
  void add(const std::string& serial, const std::shared_ptr<Batch>& batch, std::uint64_t window);
  // If the batch is still waiting, returns its card's serial, and the caller must then start the batch.
  // Returns nullopt otherwise.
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
  std::map<Key, std::list<Put>> queues_;  // Session credits bound the length of each queue.
};

}  // namespace akv::gateway
