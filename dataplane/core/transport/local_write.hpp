// The gateway's side of one local write (docs/internals/architecture.md).
#pragma once

#include <cstdint>
#include <functional>
#include <memory>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"
#include "transport/queue_pair.hpp"

namespace akv::transport {

// Passes a Store's memory to the card, and finds out when the card has stopped reading that memory. The card
// receives the only write end of a pipe, so the pipe hangs up when the card has copied the value, has dropped
// the Store or has died.
class LocalWrite final : public std::enable_shared_from_this<LocalWrite>, private FdHandler {
 public:
  explicit LocalWrite(Reactor& reactor) noexcept : reactor_(reactor) {}

  // Sends the nvme::ValueSource of a Store to the card's Unix `socket`. `fence` is the write end of the
  // gateway's fence. Returns false if the socket is full or closed, or if descriptors are short.
  [[nodiscard]] bool send(int socket, int fence, const IovecList& data,
                          const SharedPayload& payload) noexcept;
  // Returns true if the card may still read the memory. Makes one system call.
  [[nodiscard]] bool is_held() const noexcept;
  // Calls `done` once is_held() is false. The object keeps itself alive until then.
  void after_release(std::function<void()> done);

 private:
  void on_events(std::uint32_t events) noexcept override;

  Reactor& reactor_;
  UniqueFd read_end_;
  std::function<void()> done_;
  std::shared_ptr<LocalWrite> self_;
};

}  // namespace akv::transport
