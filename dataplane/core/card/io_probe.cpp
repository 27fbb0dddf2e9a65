#include "card/io_probe.hpp"

#include <sys/uio.h>

#include <algorithm>
#include <cstddef>
#include <new>
#include <span>
#include <utility>

#include "base/bytes.hpp"
#include "base/crc32c.hpp"
#include "base/erasure.hpp"
#include "nvme/kv.hpp"
#include "nvme/status.hpp"

namespace akv::card {
namespace {

CardFault probe_fault(const IoResult& result) noexcept {
  // An error without an NVMe status arose on this host, and is not a fault of the card.
  if (result.status != IoStatus::error || result.nvme_status == 0) return CardFault::none;
  if (nvme::is_damaged_value(result.nvme_status)) return CardFault::corrupt_values;
  const bool in_transit = nvme::status_code(result.nvme_status) == nvme::kTransientTransportError;
  return in_transit ? CardFault::wrong_digest : CardFault::command_errors;
}

// Returns the well-formed keys at the start of a List result.
std::vector<std::span<const std::byte>> listed_keys(std::span<const std::byte> list) {
  std::vector<std::span<const std::byte>> keys;
  const auto count = load_le<std::uint32_t>(list.data());
  list = list.subspan(nvme::kListHeaderBytes);
  while (keys.size() < count && list.size() >= nvme::list_entry_bytes(sizeof(CardKey))) {
    const auto length = load_le<std::uint16_t>(list.data());
    if (length == 0 || length > sizeof(CardKey)) break;
    keys.push_back(list.subspan(sizeof length, length));
    list = list.subspan(nvme::list_entry_bytes(static_cast<std::uint8_t>(length)));
  }
  return keys;
}

}  // namespace

void RecentValueSize::record(std::uint64_t bytes, TimePoint now) noexcept {
  const auto age = now - seen_at_.load(std::memory_order_relaxed);
  const bool renews = bytes == get() && age >= kRetention / 2;
  if (bytes <= get() && age < kRetention && !renews) return;
  bytes_ = bytes;
  seen_at_ = now;
}

// Tests one value at a time. A lane always stores under the same key, so interrupted probes leave at most one
// value per lane on the card.
class IoProbe::Lane final : public IoRequest {
 public:
  explicit Lane(IoProbe& probe) : probe_(probe) {
    std::random_device entropy;
    std::ranges::generate(own_key_, [&entropy] { return static_cast<std::byte>(entropy()); });
  }

  void start(std::uint32_t value_bytes);

 private:
  void completed(const IoResult& result) noexcept override { last_ = result; }
  void released() noexcept override;

  [[nodiscard]] std::span<const std::byte> buffer() const noexcept {
    return std::as_bytes(std::span(words_));
  }
  void send(IoOp next);
  void read_any_value();
  void check_value();
  void clean_up(const ProbeResult& result);
  void end(ProbeResult result);

  IoProbe& probe_;
  CardKey own_key_{};
  std::vector<std::uint64_t> words_;  // allocated only during a test
  iovec vector_{};
  std::uint32_t crc_{0};
  bool stored_{false};
  IoResult last_;
  ProbeResult result_;
};

void IoProbe::Lane::start(std::uint32_t value_bytes) {
  try {
    words_.resize(value_bytes / sizeof(std::uint64_t) + 1);
  } catch (const std::bad_alloc&) {
    return end({});
  }
  std::ranges::generate(words_, std::ref(probe_.random_));
  crc_ = crc32c(buffer().first(value_bytes));
  vector_ = {words_.data(), value_bytes};
  key = own_key_;
  key_bytes = sizeof key;
  stored_ = false;
  result_ = {};
  send(IoOp::store);
}

void IoProbe::Lane::send(IoOp next) {
  op = next;
  if (op == IoOp::retrieve || op == IoOp::list) std::ranges::fill(words_, 0U);
  data = std::span(&vector_, op == IoOp::exist || op == IoOp::remove ? 0U : 1U);
  if (!probe_.submit_(*this)) end(result_);
}

void IoProbe::Lane::released() noexcept {
  const bool ok = last_.status == IoStatus::ok;
  if (last_.status == IoStatus::timeout || last_.status == IoStatus::disconnected) return end({});
  switch (op) {
    case IoOp::store:
      stored_ = ok;
      if (ok) return send(IoOp::exist);
      if (last_.status != IoStatus::no_space && last_.status != IoStatus::too_large)
        return end({.fault = probe_fault(last_)});
      key_bytes = 0;
      return send(IoOp::list);
    case IoOp::exist:
      return ok ? send(IoOp::retrieve) : clean_up({.fault = probe_fault(last_)});
    case IoOp::list:
      return read_any_value();
    case IoOp::retrieve:
      return check_value();
    case IoOp::remove:
      return end(result_);
  }
}

// Reads one of the values that the card has listed. A full card that does not evict cannot store the probe's
// value, but must still return to service so that its blocks can be read. The key is chosen at random, so
// that one lost value cannot fail every probe.
void IoProbe::Lane::read_any_value() {
  const auto keys = listed_keys(buffer());
  if (last_.status != IoStatus::ok || keys.empty()) return end({.passed = true});
  const auto chosen = keys[probe_.random_() % keys.size()];
  key = {};
  key_bytes = static_cast<std::uint8_t>(chosen.size());
  std::ranges::copy(chosen, key.begin());
  send(IoOp::retrieve);
}

void IoProbe::Lane::check_value() {
  const bool ok = last_.status == IoStatus::ok;
  // A listed value may have been lost long ago, so its loss does not show that the drive is failing now. The
  // probe is inconclusive.
  if (!stored_ && nvme::is_damaged_value(last_.nvme_status)) return end({});
  if (!ok || !stored_) return clean_up({.passed = ok, .fault = probe_fault(last_)});
  const bool intact = last_.value_size == vector_.iov_len && crc32c(buffer().first(vector_.iov_len)) == crc_;
  clean_up({.passed = intact, .fault = intact ? CardFault::none : CardFault::corrupt_values});
}

void IoProbe::Lane::clean_up(const ProbeResult& result) {
  if (!stored_) return end(result);
  result_ = result;
  send(IoOp::remove);
}

void IoProbe::Lane::end(ProbeResult result) {
  erase_used_buffer(std::as_writable_bytes(std::span(words_)));  // See read_any_value().
  words_ = std::vector<std::uint64_t>();
  probe_.advance(*this, result);
}

IoProbe::IoProbe(Submit submit, Done done) : submit_(std::move(submit)), done_(std::move(done)) {}

IoProbe::~IoProbe() = default;

bool IoProbe::owns(const IoRequest* request) const noexcept {
  return std::ranges::any_of(lanes_, [request](const auto& lane) { return lane.get() == request; });
}

void IoProbe::start(ProbeKind kind, const ProbeTarget& target) {
  const auto large = static_cast<std::uint32_t>(
      std::clamp<std::uint64_t>(target.traffic_value_bytes, kMinLargeBytes, kMaxLargeBytes));
  last_value_bytes_ = std::min(kind == ProbeKind::full ? large : kLightBytes, target.max_value_bytes);
  values_left_ = kind == ProbeKind::full ? kValues : 1;
  result_ = {.passed = true};
  const std::uint32_t lanes = std::clamp(target.free_commands / 2, 1U, kLanes);
  while (lanes_.size() < lanes)
    lanes_.push_back(std::make_unique<Lane>(*this));
  running_lanes_ = lanes;
  for (const auto& lane : std::span(lanes_).first(lanes))
    advance(*lane, {.passed = true});
}

void IoProbe::advance(Lane& lane, const ProbeResult& previous) {
  if (!previous.passed) result_.passed = false;
  if (result_.fault == CardFault::none) result_.fault = previous.fault;
  if (result_.passed && values_left_ != 0) {
    --values_left_;
    return lane.start(values_left_ == 0 ? last_value_bytes_ : std::min(kSmallBytes, last_value_bytes_));
  }
  if (--running_lanes_ == 0) done_(result_);
}

}  // namespace akv::card
