// Counts the outcomes of an I/O queue's commands towards the card's health and metrics.
#pragma once

#include <cstdint>
#include <optional>
#include <string>

#include "card/link_monitor.hpp"
#include "card/local_path.hpp"

namespace akv::card {

class CardQueue;

// Client commands and I/O probes count towards health, but LinkMonitor's pings do not. Only bytes_in() and
// bytes_out() may be called on other threads.
class OutcomeRecorder {
 public:
  OutcomeRecorder(NvmeCard& card, std::size_t worker, const LinkMonitor& link, LocalPath& local_path);

  void on_answered(const Tracker& tracker, const transport::Response& response,
                   const IoResult& result) noexcept;
  // Records a timeout. Returns the reason if the card must now be taken out of service, and otherwise
  // nullopt.
  [[nodiscard]] std::optional<std::string> on_timeout(const Tracker& tracker) noexcept;

  [[nodiscard]] std::uint64_t bytes_in() const noexcept { return bytes_in_.get(); }
  [[nodiscard]] std::uint64_t bytes_out() const noexcept { return bytes_out_.get(); }

 private:
  void record_health(const Tracker& tracker, const transport::Response& response,
                     const IoResult& result) noexcept;
  void record_read(const Tracker& tracker, const transport::Response& response,
                   const IoResult& result) noexcept;
  void count_completion(const Tracker& tracker, const IoResult& result) noexcept;
  void record_queueing(const Tracker& tracker) noexcept;

  NvmeCard& card_;
  CardQueue& card_queue_;
  CardCounters& counters_;
  Reactor& reactor_;
  const LinkMonitor& link_;
  LocalPath& local_path_;
  Counter bytes_in_;
  Counter bytes_out_;
};

}  // namespace akv::card
