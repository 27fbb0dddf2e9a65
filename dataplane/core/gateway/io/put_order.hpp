// Limits how far the PUTs of a session are reordered, because a full card evicts a block whose parent (the
// previous block of its dialog) is missing.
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

// Returns the maximum bytes of later blocks that may be stored before an earlier block has finished. A full
// software card evicts a block if its parent has not arrived within twice as many bytes
// (docs/internals/architecture.md#eviction).
[[nodiscard]] constexpr std::uint64_t put_window(std::uint64_t card_size) noexcept {
  return card_size / 32;
}

// Keeps one queue of PUT batches for each session and card. A client sends a long chain as several requests,
// which the scheduler and the workers would otherwise run concurrently. Used only on the sessions' worker.
class PutOrder {
 public:
  using Start = std::function<void(const std::string& serial, const std::shared_ptr<Batch>& batch)>;

  // `start` is called to run each batch, and must not invoke the batch's callbacks before returning.
  explicit PutOrder(Start start) : start_(std::move(start)) {}

  // Queues `batch`. It starts when no older batch is unfinished, or when the batches from the oldest
  // unfinished batch through `batch` total at most `window` bytes.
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
  std::map<Key, std::list<Put>> queues_;  // bounded by each session's limit on outstanding requests
};

}  // namespace akv::gateway
