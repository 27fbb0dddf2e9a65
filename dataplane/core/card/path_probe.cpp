#include "card/path_probe.hpp"

#include <stdexcept>
#include <utility>

#include "card/nvme_card.hpp"

namespace akv::card {

PathProbe::PathProbe(const NvmeCard& card, const CardPath& path)
    : reactor_(*card.workers[card.owner]), bring_up_(card.make_bring_up()) {
  try {
    admin_ = card.make_admin_queue(path.address(), *this);
  } catch (const std::invalid_argument&) {
    return;  // an unusable path never succeeds
  }
  admin_->start();
}

PathProbe::~PathProbe() {
  if (admin_) admin_->close("the probe has ended");
}

void PathProbe::on_open() noexcept {
  if (const auto* const attached = admin_->attached()) bring_up_->adopt(*attached);
  send_next();
}

void PathProbe::on_response(std::uint32_t /*tag*/, const transport::Response& response) noexcept {
  const NextStep next = bring_up_->on_response(response);
  if (next == NextStep::send) return send_next();
  if (next == NextStep::wait_and_send) {
    timer_ = reactor_.call_after(kReadyPollInterval, [this] {
      send_next();
      admin_->flush();
    });
    return;
  }
  succeeded_ = next == NextStep::done;
  admin_->close("the probe has ended");
}

void PathProbe::on_closed(transport::DisconnectReason /*cause*/, const std::string& /*reason*/) noexcept {
  reactor_.cancel(std::exchange(timer_, 0));
}

void PathProbe::send_next() {
  // The queue cannot be full: only one command is outstanding.
  [[maybe_unused]] const bool accepted = admin_->submit(bring_up_->command(), 0);
}

}  // namespace akv::card
