#include "target.hpp"

#include <algorithm>

namespace akv::loadgen {
namespace {

constexpr std::uint32_t kKeepAliveMs = 60'000;
constexpr nvme::Uuid kHostId{0x61, 0x6B, 0x76, 0x2D, 0x70, 0x72, 0x6F, 0x62, 0x65, 1};

transport::QueuePairConfig queue_config(const TargetConfig& config, std::uint32_t depth) {
  return {.address = config.address,
          .connect_timeout = std::chrono::seconds(10),
          .depth = depth,
          .header_digest = config.digests,
          .data_digest = config.digests};
}

}  // namespace

Target::Target(Reactor& reactor, const TargetConfig& config)
    : admin_(reactor, queue_config(config, card::kAdminDepth)) {
  if (std::max(config.nqn.size(), config.host_nqn.size()) > nvme::kNqnMaxBytes)
    throw LoadError("an NQN must be at most 223 bytes");
  const card::Identity identity{.host_nqn = config.host_nqn, .host_id = kHostId, .subsystem_nqn = config.nqn};
  card::BringUp bring_up(identity, {.target = card::BringUpConfig::Target::any_subsystem,
                                    .keep_alive_ms = kKeepAliveMs,
                                    .queue_depth = config.depth,
                                    .queues = 1});
  admin_.initialize(bring_up);
  const card::ControllerInfo& controller = bring_up.info();
  if (controller.queue_depth < config.depth) {
    throw LoadError("the controller's maximum queue depth is " + std::to_string(controller.queue_depth) +
                    ", but --qd is " + std::to_string(config.depth));
  }
  info_.model = bring_up.subsystem().model;
  info_.max_io_bytes = controller.max_transfer_bytes;
  select_namespace(bring_up.subsystem());

  auto queue = queue_config(config, config.depth);
  queue.qid = 1;
  queue.cntlid = controller.cntlid;
  queue.in_capsule_bytes = controller.in_capsule_bytes;
  queue_ = std::make_unique<card::BlockingQueue>(reactor, queue);
  nvme::ConnectData data = card::make_connect_data(identity, controller.cntlid);
  const iovec vector{&data, sizeof data};
  queue_->call({.sqe = nvme::make_connect({.qid = 1, .sqsize = static_cast<std::uint16_t>(config.depth)}),
                .direction = transport::Direction::host_to_controller,
                .data = std::span(&vector, 1),
                .must_be_in_capsule = true},
               "Connect to " + config.nqn);
}

void Target::keep_alive() {
  admin_.call({.sqe = nvme::make_keep_alive()}, "Keep Alive");
}

void Target::select_namespace(const card::SubsystemInfo& subsystem) {
  if (subsystem.namespaces.empty()) throw LoadError("the subsystem has no namespace");
  for (const card::NamespaceInfo& found : subsystem.namespaces) {
    if (found.max_value_bytes == 0) continue;
    info_.kind = CommandSet::key_value;
    info_.nsid = found.nsid;
    info_.max_io_bytes = found.max_value_bytes;
    return;
  }
  use_block_namespace(subsystem.namespaces.front().nsid);
}

void Target::use_block_namespace(std::uint32_t nsid) {
  nvme::IdentifyNamespace id;
  const iovec vector{&id, sizeof id};
  admin_.call({.sqe = nvme::make_identify(static_cast<std::uint8_t>(nvme::Cns::namespace_nvm), nsid, 0),
               .direction = transport::Direction::controller_to_host,
               .data = std::span(&vector, 1)},
              "Identify Namespace");
  const unsigned shift = id.lbaf[id.flbas & 0xFU] >> 16U & 0xFFU;
  if (shift < 9 || shift > 16 || id.nsze == 0) throw LoadError("the namespace has no usable block format");
  info_.kind = CommandSet::block;
  info_.nsid = nsid;
  info_.block_bytes = 1U << shift;
  info_.capacity = id.nsze << shift;
}

}  // namespace akv::loadgen
