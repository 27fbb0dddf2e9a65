#include "card/io_probe.hpp"

#include <algorithm>
#include <span>
#include <utility>

#include "base/bytes.hpp"
#include "nvme/kv.hpp"
#include "nvme/status.hpp"

namespace akv::card {

IoProbe::IoProbe(Submit submit, Done done) : submit_(std::move(submit)), done_(std::move(done)) {
  std::random_device entropy;
  std::ranges::generate(own_key_, [&entropy] { return static_cast<std::byte>(entropy()); });
}

void IoProbe::start(std::uint32_t max_value_bytes) {
  std::ranges::generate(value_, [this] { return static_cast<std::byte>(random_()); });
  vector_.iov_len = std::min<std::size_t>(kValueBytes, max_value_bytes);
  key = own_key_;
  key_bytes = sizeof key;
  stored_ = false;
  result_ = {};
  send(IoOp::store);
}

void IoProbe::send(IoOp next) {
  op = next;
  received_ = {};
  vector_.iov_base = op == IoOp::store ? value_.data() : received_.data();
  data = std::span(&vector_, op == IoOp::exist || op == IoOp::remove ? 0U : 1U);
  if (!submit_(*this)) done_(result_);
}

void IoProbe::released() noexcept {
  const bool ok = last_.status == IoStatus::ok;
  if (last_.status == IoStatus::timeout || last_.status == IoStatus::disconnected) return done_({});
  switch (op) {
    case IoOp::store:
      stored_ = ok;
      if (last_.status != IoStatus::no_space) return ok ? send(IoOp::exist) : finish(false);
      key_bytes = 0;
      return send(IoOp::list);
    case IoOp::exist:
      return ok ? send(IoOp::retrieve) : finish(false);
    case IoOp::list:
      return read_any_value();
    case IoOp::retrieve: {
      if (!ok || !stored_) return finish(ok);
      const bool intact = last_.value_size == vector_.iov_len &&
                          std::ranges::equal(std::span(value_).first(vector_.iov_len),
                                             std::span(received_).first(vector_.iov_len));
      if (!intact) result_.fault = CardFault::corrupt_values;
      return finish(intact);
    }
    case IoOp::remove:
      return done_(result_);
  }
}

// A full card that does not evict has no room for the probe value, but must return to service for its blocks.
// It passes by reading the first value that it lists, if it lists any.
void IoProbe::read_any_value() {
  const auto entry = std::span(received_).subspan(nvme::kListHeaderBytes);
  const auto length = load_le<std::uint16_t>(entry.data());
  if (last_.status != IoStatus::ok || length == 0 || length > key.size()) {
    result_.passed = true;
    return done_(result_);
  }
  key = {};
  key_bytes = static_cast<std::uint8_t>(length);
  std::ranges::copy(entry.subspan(sizeof length, length), key.begin());
  send(IoOp::retrieve);
}

void IoProbe::finish(bool passed) {
  result_.passed = passed;
  // An error without a status arose on this host.
  if (last_.status == IoStatus::error && last_.nvme_status != 0) {
    const bool damaged = nvme::status_code(last_.nvme_status) == nvme::kTransientTransportError;
    result_.fault = damaged ? CardFault::wrong_digest : CardFault::command_errors;
  }
  if (!stored_) return done_(result_);
  send(IoOp::remove);
}

}  // namespace akv::card
