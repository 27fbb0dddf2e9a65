// Tests a card with real I/O: stores a random value, finds it, reads it back and deletes it.
#pragma once

#include <sys/uio.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <random>

#include "card/card_set.hpp"
#include "card/io.hpp"

namespace akv::card {

// A probe that neither passes nor finds a fault is inconclusive: it timed out, lost its connection, found the
// queue full, or had its value evicted.
struct ProbeResult {
  bool passed{false};
  CardFault fault{CardFault::none};
};

// The key is random, so it collides with no block and no other gateway. No client can reach the buffers.
class IoProbe final : public IoRequest {
 public:
  using Submit = std::function<bool(IoRequest&)>;
  using Done = std::function<void(const ProbeResult&)>;

  IoProbe(Submit submit, Done done);
  IoProbe(const IoProbe&) = delete;
  IoProbe& operator=(const IoProbe&) = delete;

  // Calls `done` once, when the queue has released the last command. That may be before it returns.
  void start(std::uint32_t max_value_bytes);

 private:
  static constexpr std::size_t kValueBytes = 4096;

  void completed(const IoResult& result) noexcept override { last_ = result; }
  void released() noexcept override;

  void send(IoOp next);
  void read_any_value();
  void finish(bool passed);

  Submit submit_;
  Done done_;
  std::mt19937 random_{std::random_device{}()};
  CardKey own_key_{};
  std::array<std::byte, kValueBytes> value_{};
  std::array<std::byte, kValueBytes> received_{};
  iovec vector_{};
  bool stored_{false};
  IoResult last_;
  ProbeResult result_;
};

}  // namespace akv::card
