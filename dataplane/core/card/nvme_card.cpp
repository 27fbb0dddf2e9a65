#include "card/nvme_card.hpp"

#include <bit>
#include <chrono>
#include <utility>

#include "card/controller.hpp"
#include "card/io_queue.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {
namespace {

Identity identity_of(const CardSpec& spec, const NvmeCardConfig& config) {
  return {.host_nqn = config.host_nqn,
          .host_id = nvme::parse_uuid(config.host_uuid).value_or(nvme::Uuid{}),
          .subsystem_nqn = spec.nqn,
          .serial = spec.serial,
          .namespace_uuid = nvme::parse_uuid(spec.uuid)};
}

}  // namespace

NvmeCard::NvmeCard(const CardSpec& spec, std::shared_ptr<const NvmeCardConfig> shared_config,
                   std::vector<Reactor*> all_workers, std::size_t owning_worker,
                   std::function<void()> on_stopped)
    : serial(spec.serial),
      nqn(spec.nqn),
      uuid(spec.uuid),
      config(std::move(shared_config)),
      workers(std::move(all_workers)),
      owner(owning_worker),
      identity(identity_of(spec, *config)),
      status(spec.serial),
      health(spec.serial, *config) {
  controller = std::make_unique<Controller>(*this, std::move(on_stopped));
  for (std::size_t worker = 0; worker < workers.size(); ++worker) {
    queues.push_back(std::make_unique<NvmeIoQueue>(*this, worker));
  }
}

NvmeCard::~NvmeCard() = default;

void NvmeCard::post(std::size_t worker, std::function<void()> task) {
  workers[worker]->post_unbounded(std::move(task));
}

std::shared_ptr<transport::QueuePair> NvmeCard::make_admin_queue(
    const Address& address, transport::QueuePairListener& listener) const {
  const transport::QueuePairFactory make = config->driver ? config->driver(nqn) : transport::make_queue_pair;
  return make(*workers[owner],
              {.address = address,
               .connect_timeout = config->connect_timeout,
               .depth = kAdminDepth,
               .header_digest = config->header_digest,
               .data_digest = config->data_digest,
               .dhchap_secret = config->dhchap_secret.get(),
               .dhchap_ctrl_secret = config->dhchap_ctrl_secret},
              listener);
}

std::unique_ptr<BringUp> NvmeCard::make_bring_up() const {
  return std::make_unique<BringUp>(
      identity, BringUpConfig{.keep_alive_ms = static_cast<std::uint32_t>(config->keep_alive.count()),
                              .queue_depth = config->queue_depth,
                              .queues = static_cast<std::uint16_t>(workers.size())});
}

CardSnapshot NvmeCard::snapshot() const {
  CardSnapshot snapshot;
  snapshot.serial = serial;
  snapshot.queues = static_cast<std::uint32_t>(std::popcount(serving.load(std::memory_order_relaxed)));
  snapshot.max_value_bytes = max_value_bytes.load(std::memory_order_relaxed);
  snapshot.capacity_bytes = capacity_bytes.load(std::memory_order_relaxed);
  snapshot.used_bytes = used_bytes.load(std::memory_order_relaxed);
  status.add_to(snapshot);
  if (snapshot.state == CardState::live) {
    snapshot.fault = recent_fault.at(monotonic_now());
    snapshot.eviction_age_ms = eviction_age_ms.load();
    snapshot.since_eviction_ms = since_eviction_ms.load();
    snapshot.rated_dwpd_milli = rated_dwpd_milli.load();
    snapshot.drive_stored = drive_stored.load();
    snapshot.drive_written = drive_written.load();
    // Multiplying the written bytes instead would overflow within a drive's life.
    snapshot.amplification_milli = snapshot.drive_written / (snapshot.drive_stored / 1000 + 1);
  }
  health.add_to(snapshot);
  accumulate(snapshot, counters);
  for (const auto& queue : queues)
    accumulate(snapshot, queue->counters());
  return snapshot;
}

}  // namespace akv::card
