// Fuzzes BringUp with arbitrary completions. It must terminate and never produce unusable controller limits.
#include "card/bring_up.hpp"
#include "input.hpp"

namespace akv::fuzz {
namespace {

constexpr int kMaxCommands = 2000;  // a controller lists at most 1,024 namespaces

// Builds a completion and its Identify data from the fuzz input.
transport::Response make_response(const transport::Command& command, Input& input) {
  transport::Response response;
  const auto flags = input.number<std::uint8_t>();
  if ((flags & 1U) != 0) response.cqe.set_status(input.number<std::uint16_t>() & 0x7FFFU);
  response.cqe.dw0 = input.number<std::uint32_t>();
  response.cqe.dw1 = input.number<std::uint32_t>();
  response.synthetic = (flags & 2U) != 0;
  if (command.direction != transport::Direction::controller_to_host) return response;
  std::uint32_t capacity = 0;
  for (const iovec& part : command.data) {
    capacity += static_cast<std::uint32_t>(part.iov_len);
    if ((flags & 4U) != 0) std::memset(part.iov_base, static_cast<int>(flags), part.iov_len);
    while ((flags & 8U) != 0 && !input.empty()) {
      const std::size_t at = input.number<std::uint16_t>() % part.iov_len;
      const auto patch = input.bytes(std::min<std::size_t>(input.number<std::uint8_t>(), part.iov_len - at));
      std::memcpy(static_cast<std::byte*>(part.iov_base) + at, patch.data(), patch.size());
      if (patch.size() % 2 == 1) break;
    }
  }
  response.received = (flags & 16U) != 0 ? input.number<std::uint32_t>() % (capacity + 1) : capacity;
  return response;
}

void run(Input& input) {
  card::Identity identity{.host_nqn = "nqn.2014-08.org.nvmexpress:uuid:1",
                          .host_id = {},
                          .subsystem_nqn = "nqn.2024-01.org.akv:card",
                          .serial = "L0P0",
                          .namespace_uuid = {}};
  const auto options = input.number<std::uint8_t>();
  if ((options & 1U) != 0) identity.namespace_uuid.emplace();
  using Target = card::BringUpConfig::Target;
  const Target target = (options & 2U) != 0 ? Target::any_subsystem : Target::card;
  card::BringUp bring_up(identity,
                         {.target = target, .keep_alive_ms = 5000, .queue_depth = 128, .queues = 2});
  for (int i = 0; i < kMaxCommands; ++i) {
    const auto next = bring_up.on_response(make_response(bring_up.command(), input));
    if (next == card::NextStep::failed) return check(!bring_up.reason().empty(), "a failure has a reason");
    if (next == card::NextStep::done) {
      const auto& info = bring_up.info();
      check(info.queues >= 1 && info.queues <= 2, "queue count is within the request");
      check(info.queue_depth >= 1 && info.queue_depth <= 128, "queue depth is within the request");
      if (target == Target::card)
        check(info.nsid != 0 && info.max_value_bytes > 0, "the namespace is usable");
      return;
    }
    // Exhausted input reads as CSTS.RDY = 0 forever. In production, connect_timeout handles that.
    if (input.empty() && next == card::NextStep::wait_and_send) return;
  }
  check(input.empty(), "bring-up terminates");
}

}  // namespace
}  // namespace akv::fuzz

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  akv::fuzz::Input input(data, size);
  akv::fuzz::run(input);
  return 0;
}
