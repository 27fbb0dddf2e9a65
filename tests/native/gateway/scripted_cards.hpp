// In-memory cards whose completions, delays and failures the test controls.
#pragma once

#include <sys/uio.h>

#include <algorithm>
#include <chrono>
#include <cstddef>
#include <cstdint>
#include <cstring>
#include <deque>
#include <map>
#include <optional>
#include <set>
#include <span>
#include <string_view>
#include <utility>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_set.hpp"
#include "nvme/kv.hpp"

namespace akv::gateway::test {

using Bytes = std::vector<std::byte>;

// Every `index` parameter is a position in `held`.
class ScriptedQueue final : public card::IoQueue {
 public:
  explicit ScriptedQueue(Reactor& reactor) : reactor_(reactor) {}

  [[nodiscard]] bool ready() const noexcept override { return is_ready; }
  [[nodiscard]] std::uint32_t max_value_bytes() const noexcept override { return max_value; }
  [[nodiscard]] std::uint32_t inflight() const noexcept override {
    return static_cast<std::uint32_t>(held.size() + late.size());
  }
  void report_corrupt() noexcept override { ++corrupt_reports; }
  void report_intact() noexcept override { ++intact_reports; }
  [[nodiscard]] bool submit(card::IoRequest& request) noexcept override {
    if (!is_ready || held.size() >= depth) return false;
    held.push_back(&request);
    peak_held = std::max(peak_held, held.size());
    ++submitted[request.op];
    if (request.op == card::IoOp::store && !defer_send) {
      unsent_.insert(&request);
      reactor_.defer([this, &request] { notify_sending(request); });
    }
    if (hold) return true;
    if (latency.count() == 0) {
      reactor_.defer([this] { complete_unheld(); });
    } else {
      static_cast<void>(reactor_.call_after(latency, [this] { complete_unheld(); }));
    }
    return true;
  }

  void begin_send(std::size_t index) { held.at(index)->sending(); }
  void complete_all() {
    while (!held.empty())
      complete(0);
  }
  // Stops holding commands and completes the held ones.
  void resume() {
    hold = false;
    hold_op.reset();
    complete_all();
  }
  // Also releases the commands that timed out.
  void drain() {
    resume();
    while (!late.empty())
      release_late();
  }
  void complete(std::size_t index) {
    card::IoRequest* const request = take(index);
    const card::IoResult result = perform(*request);
    written_.erase(request);
    request->completed(result);
    request->released();
  }
  // Delivers the first `bytes` of a Retrieve's value without completing it.
  void deliver_part(std::size_t index, std::size_t bytes) {
    deliver(*held.at(index), values.at(held.at(index)->key), bytes);
  }
  void fail(std::size_t index, card::IoStatus status) {
    card::IoRequest* const request = take(index);
    written_.erase(request);
    unsent_.erase(request);
    request->completed({.status = status});
    request->released();
  }
  // Reports a timeout but keeps the command's buffers.
  void time_out(std::size_t index) {
    card::IoRequest* const request = take(index);
    request->completed({.status = card::IoStatus::timeout});
    late.push_back(request);
  }
  // Executes the oldest timed-out command and releases its buffers.
  void release_late() {
    card::IoRequest* const request = late.front();
    late.pop_front();
    if (request->op == card::IoOp::retrieve) {
      if (const auto found = values.find(request->key); found != values.end())
        write(*request, found->second, found->second.size());
      written_.erase(request);
    } else {
      static_cast<void>(perform(*request));
    }
    request->released();
  }

  std::map<card::CardKey, Bytes> values;
  std::deque<card::IoRequest*> held;
  std::deque<card::IoRequest*> late;  // timed out and not yet released
  std::map<card::IoOp, int> submitted;
  std::uint64_t corrupt_reports{0};
  std::uint64_t intact_reports{0};
  std::size_t peak_held{0};
  std::uint32_t max_value{4U << 20U};
  std::size_t depth{1024};
  bool is_ready{true};
  bool is_software{false};
  bool skips_checksum{false};            // like a software card with drives
  bool hold{false};                      // commands stay in `held` until the test completes them
  std::optional<card::IoOp> hold_op;     // likewise, for one opcode only
  std::chrono::milliseconds latency{0};  // of commands that are not held
  std::uint64_t capacity{0};             // bytes
  card::Slowness slow;
  std::optional<card::IoStatus> store_failure;  // of every Store
  bool defer_send{false};                       // only begin_send() calls IoRequest::sending()

 private:
  void complete_unheld() {
    for (std::size_t index = 0; index < held.size();) {
      if (held[index]->op == hold_op) {
        ++index;
      } else {
        complete(index);
      }
    }
  }

  card::IoRequest* take(std::size_t index) {
    card::IoRequest* const request = held.at(index);
    held.erase(held.begin() + static_cast<long>(index));
    return request;
  }

  void notify_sending(card::IoRequest& request) {
    if (unsent_.erase(&request) != 0) request.sending();
  }

  card::IoResult perform(card::IoRequest& request) {
    const auto found = values.find(request.key);
    const bool present = found != values.end();
    switch (request.op) {
      case card::IoOp::store: {
        notify_sending(request);
        if (store_failure) return {.status = *store_failure};
        if (present && request.store_options == nvme::kStoreOnlyIfKeyIsNew)
          return {.status = card::IoStatus::key_exists};
        Bytes value;
        for (const iovec& part : request.data) {
          const auto* const from = static_cast<const std::byte*>(part.iov_base);
          value.insert(value.end(), from, from + part.iov_len);
        }
        values[request.key] = std::move(value);
        return {.status = card::IoStatus::ok};
      }
      case card::IoOp::retrieve:
        return present ? retrieve(request, found->second)
                       : card::IoResult{.status = card::IoStatus::not_found};
      case card::IoOp::exist:
        return {.status = present ? card::IoStatus::ok : card::IoStatus::not_found};
      case card::IoOp::list:
        break;
      case card::IoOp::remove:
        values.erase(request.key);
        return {.status = present ? card::IoStatus::ok : card::IoStatus::not_found};
    }
    return {};
  }

  // Continues copying the value up to offset `bytes`. Returns the total copied so far.
  std::size_t write(const card::IoRequest& request, std::span<const std::byte> value, std::size_t bytes) {
    std::size_t& written = written_[&request];
    std::size_t begin = 0;
    for (const iovec& part : request.data) {
      const std::size_t end = std::min({begin + part.iov_len, bytes, value.size()});
      if (written >= begin && written < end) {
        auto* const to = static_cast<std::byte*>(part.iov_base) + (written - begin);
        std::memcpy(to, value.data() + written, end - written);
        written = end;
      }
      begin += part.iov_len;
    }
    return written;
  }
  void deliver(card::IoRequest& request, std::span<const std::byte> value, std::size_t bytes) {
    const std::size_t before = written_[&request];
    const std::size_t delivered = write(request, value, bytes);
    if (delivered > before) request.arrived(static_cast<std::uint32_t>(delivered));
  }

  // Delivers the value in three parts. The first ends inside the envelope.
  card::IoResult retrieve(card::IoRequest& request, const Bytes& value) {
    for (const std::size_t bytes : {std::size_t{40}, value.size() / 2, value.size()})
      deliver(request, value, bytes);
    return {.status = card::IoStatus::ok,
            .value_size = static_cast<std::uint32_t>(value.size()),
            .unchecked = skips_checksum && request.caller_verifies};
  }

  Reactor& reactor_;
  std::set<card::IoRequest*> unsent_;
  std::map<const card::IoRequest*, std::size_t> written_;  // bytes delivered per Retrieve
};

// Cards "C0" to "C3". Card i has a single queue, on worker i modulo the number of workers.
class ScriptedCards final : public card::CardSet {
 public:
  static constexpr std::size_t kCount = 4;

  explicit ScriptedCards(const std::vector<Reactor*>& workers) : workers_(workers.size()) {
    for (std::size_t i = 0; i < kCount; ++i)
      queues.emplace_back(*workers[i % workers_]);
  }

  void apply(const std::vector<card::CardSpec>& /*cards*/) override {}
  [[nodiscard]] card::IoQueue* queue(std::size_t worker, std::string_view serial) noexcept override {
    return serving_worker(worker, serial) == worker ? &queues[index_of(serial)] : nullptr;
  }
  [[nodiscard]] std::optional<std::size_t> serving_worker(std::size_t /*worker*/,
                                                          std::string_view serial) noexcept override {
    return index_of(serial) % workers_;
  }
  [[nodiscard]] card::CardCondition condition(std::size_t /*worker*/,
                                              std::string_view serial) noexcept override {
    const ScriptedQueue& card = queues[index_of(serial)];
    return {.capacity_bytes = card.capacity, .slow = card.slow, .is_software = card.is_software};
  }
  [[nodiscard]] std::vector<card::CardSnapshot> status() const override { return {}; }
  [[nodiscard]] bool stop(std::chrono::milliseconds /*deadline*/) override { return true; }

  std::deque<ScriptedQueue> queues;

 private:
  static std::size_t index_of(std::string_view serial) {
    return static_cast<std::size_t>(serial.back() - '0');
  }

  std::size_t workers_;
};

}  // namespace akv::gateway::test
