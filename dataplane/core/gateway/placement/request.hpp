// A client's PUT, GET, EXISTS or DELETE, from decoding to the release of its buffers.
#pragma once

#include <chrono>
#include <cstddef>
#include <cstdint>
#include <memory>
#include <vector>

#include "arena/region.hpp"
#include "base/clock.hpp"
#include "gateway/io/batch.hpp"
#include "gateway/protocol/counters.hpp"
#include "gateway/protocol/heap_buffer.hpp"
#include "gateway/protocol/wire.hpp"

namespace akv::gateway {

class Operation;
struct Request;

class RequestSink {
 public:
  // Every entry has its outcome.
  virtual void request_finished(Request& request) = 0;
  // No card can access the buffers any more. Always follows request_finished().
  virtual void request_released(Request& request) = 0;

 protected:
  ~RequestSink() = default;
};

// Used only on the session's worker.
struct Request {
  wire::Header header;
  Op op{Op::get};
  std::uint64_t session_id{0};
  std::shared_ptr<const Keyspace> keyspace;
  TimePoint received;
  std::chrono::nanoseconds timeout{};
  std::vector<kv::EngineKey> prefix;  // PUT: the keys before the first entry
  std::vector<Entry> entries;         // those with an unusable buffer are resolved from the start

  // Owners of the entries' buffers.
  std::shared_ptr<HeapBuffer> inline_values;
  std::vector<std::shared_ptr<arena::Region>> regions;

  RequestSink* sink{nullptr};  // null once the session has closed
  std::weak_ptr<Operation> operation;

  [[nodiscard]] std::size_t inline_bytes() const noexcept {
    return inline_values != nullptr ? inline_values->bytes().size() : 0;
  }
  // Returns a region whose file was truncated, or null.
  [[nodiscard]] const arena::Region* broken_region() const noexcept;
};

// Counts a finished request. Each entry counts once, however many cards were tried.
void count_outcomes(const Request& request, Counters& counters) noexcept;

}  // namespace akv::gateway
