// Per-namespace state that all sessions share: policy, generation and write budget (docs/operate/tenants.md).
#pragma once

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <filesystem>
#include <map>
#include <memory>
#include <mutex>
#include <string>
#include <vector>

#include "base/clock.hpp"
#include "base/unique_fd.hpp"

namespace akv::gateway {

struct NamespacePolicy {
  bool encrypt{false};
  std::uint64_t max_write_rate{0};  // bytes/s; 0 is unlimited
};

using NamespacePolicies = std::map<std::string, NamespacePolicy>;
using NamespaceGenerations = std::map<std::string, std::uint64_t>;

// Thread-safe.
class Namespace {
 public:
  explicit Namespace(NamespacePolicy policy) noexcept : policy_(policy) {}

  [[nodiscard]] const NamespacePolicy& policy() const noexcept { return policy_; }
  // Part of every card key, so a new generation makes all stored blocks unreachable. 0 until the first clear.
  [[nodiscard]] std::uint64_t generation() const noexcept { return generation_.load(); }
  // Charges a write to the rate limit, which allows bursts of one second. Returns false if it is exhausted.
  [[nodiscard]] bool admit_write(std::uint32_t bytes, TimePoint now) noexcept;

 private:
  friend class NamespaceTable;

  const NamespacePolicy policy_;
  std::atomic<std::uint64_t> generation_{0};
  std::atomic<TimePoint> paid_until_{};  // when the admitted writes would end if sent at exactly the limit
};

struct NamespaceStatus {
  std::string name;
  std::uint64_t generation{0};
  std::size_t sessions{0};
};

// A generation is the Unix time of the latest clear in microseconds. It only grows, so gateways and the
// cluster agree by taking the maximum, in whatever order they learn of clears. Thread-safe.
class NamespaceTable {
 public:
  static constexpr std::size_t kMaxCleared = 1024;

  NamespaceTable();

  // Call before the first open(). Restores the generations from `file` and saves them there from now on.
  // Throws std::invalid_argument if the file exists but cannot be read.
  void configure(const NamespacePolicies& policies, std::filesystem::path file);

  // The namespace counts as having one more session for as long as the result is held.
  [[nodiscard]] std::shared_ptr<Namespace> open(const std::string& name);
  // Starts a new generation. Returns false if kMaxCleared other namespaces have one.
  [[nodiscard]] bool clear(const std::string& name);
  // Adopts the generations that are newer than ours.
  void merge(const NamespaceGenerations& generations);

  // The namespaces that have a session or a generation.
  [[nodiscard]] std::vector<NamespaceStatus> status() const;
  // A non-blocking eventfd that clear() signals.
  [[nodiscard]] int clear_fd() const noexcept { return cleared_.get(); }

 private:
  [[nodiscard]] const std::shared_ptr<Namespace>& find_or_add(const std::string& name);
  void save() const;

  mutable std::mutex mutex_;
  std::map<std::string, std::shared_ptr<Namespace>> namespaces_;
  NamespacePolicies policies_;
  std::filesystem::path file_;
  UniqueFd cleared_;
};

}  // namespace akv::gateway
