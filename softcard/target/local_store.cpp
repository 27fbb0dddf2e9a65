// The card's side of a local write, from the reserved buffer to the copied value
// (docs/internals/architecture.md).
#include <memory>
#include <optional>
#include <utility>

#include "softcard/target/commands.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

// A Store whose value is being copied. Used only on the thread of its connection.
struct CopyingStore {
  // Continues the Store after its copy, or fails it. Does nothing after the first call.
  void finish(bool is_intact) {
    const auto command = std::exchange(store, std::nullopt);
    if (!command) return;
    pending.worker->reactor().cancel(stall_timer);
    pending.finish([&](Connection& origin) {
      if (!is_intact) return origin.respond(pending.cid, nvme::kKvSourceLost);
      ++pending.worker->counters().stores_local;
      finish_store(origin, *command, value, /*in_capsule=*/false);
    });
  }

  PendingCommand pending;
  // Empty once the Store has finished, so that a stalled copy keeps none of the connection's buffer budget.
  std::optional<BufferedCommand> store;
  Value value;
  TimerId stall_timer{0};
  int blocked_checks{0};
};

// Fails the Store once its copy has been blocked for kStallTimeout. The duration is measured by counting
// checks instead of reading the clock, so that a pause of the card's process counts as one check at most.
void watch_for_stall(const SourceCopier& copier, const std::shared_ptr<CopyingStore>& copying) {
  const auto check = [&copier, weak = std::weak_ptr(copying)] {
    const auto watched = weak.lock();
    if (!watched) return;
    if (copier.is_blocked(watched->value.bytes.get())) ++watched->blocked_checks;
    if (watched->blocked_checks * kDeadlineCheckInterval >= SourceCopier::kStallTimeout)
      return watched->finish(/*is_intact=*/false);
    watch_for_stall(copier, watched);
  };
  copying->stall_timer = copying->pending.worker->reactor().call_after(kDeadlineCheckInterval, check);
}

}  // namespace

void execute_local_store(Connection& connection, BufferedCommand store) {
  auto source = std::move(store.source);
  const std::uint32_t size = store.command.size;
  const SharedBytes bytes = connection.target().store().allocate(size);
  const auto pending = connection.begin_pending(store.cid, size, size);
  if (!pending) return;
  const Value value{.bytes = bytes, .size = size, .crc = source->value.crc};
  const auto copying = std::make_shared<CopyingStore>(CopyingStore{*pending, std::move(store), value});
  Worker& worker = connection.worker();
  watch_for_stall(connection.target().copier(), copying);
  connection.target().copier().copy(std::move(source), {bytes.get(), size},
                                    [&worker, copying](bool is_intact) {
                                      worker.post([copying, is_intact] { copying->finish(is_intact); });
                                    });
}

}  // namespace akv::softcard
