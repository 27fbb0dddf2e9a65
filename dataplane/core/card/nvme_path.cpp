#include "card/nvme_path.hpp"

#include <algorithm>
#include <string>
#include <utility>

#include "card/controller.hpp"
#include "card/io_queue.hpp"
#include "card/nvme_card.hpp"

namespace akv::card {
namespace {

std::string format_path(const CardPath& path) {
  const bool v6 = path.traddr.find(':') != std::string::npos;
  return path.transport + "://" + (v6 ? "[" + path.traddr + "]" : path.traddr) + ":" + path.trsvcid;
}

}  // namespace

NvmePath::NvmePath(NvmeCard& of_card, CardPath listed)
    : card(of_card),
      address(std::move(listed)),
      status(card.serial, format_path(address)),
      rdma_(address.transport == "rdma") {
  controller = std::make_unique<Controller>(*this);
  for (std::size_t worker = 0; worker < card.workers.size(); ++worker)
    queues.push_back(std::make_unique<NvmeIoQueue>(*this, worker));
}

NvmePath::~NvmePath() = default;

void NvmePath::post(std::size_t worker, std::function<void()> task) {
  card.post(worker, [self = shared_from_this(), run = std::move(task)] { run(); });
}

int NvmePath::rank(TimePoint now) const noexcept {
  const bool on_probation = now < probation_until.load(std::memory_order_relaxed);
  return (on_probation ? 2 : 0) + (rdma_ ? 0 : 1);
}

transport::Authentication NvmePath::authentication() const {
  return {.host_secret = card.config->dhchap_secret.get(),
          .ctrl_secret = card.config->dhchap_ctrl_secret,
          .insecure_skip_verify = address.insecure_skip_verify,
          .allow_plain_tcp = card.config->allow_plain_tcp,
          .psk_identity = {card.config->host_nqn, card.nqn}};
}

PathSnapshot NvmePath::snapshot() const {
  PathSnapshot snapshot = status.snapshot();
  if (snapshot.state == CardState::live) snapshot.protection = protection.load();
  snapshot.reconnects = reconnects.get();
  for (const auto& queue : queues) {
    snapshot.bytes_in += queue->bytes_in();
    snapshot.bytes_out += queue->bytes_out();
    snapshot.local_reads = std::max(snapshot.local_reads, queue->local_reads());
  }
  return snapshot;
}

}  // namespace akv::card
