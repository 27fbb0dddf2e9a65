// The card's side of a local write, from the reserved buffer to the copied value (docs/design/local-io.md).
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
};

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
  copying->stall_timer =
      worker.reactor().call_after(SourceCopier::kStallTimeout, [weak = std::weak_ptr(copying)] {
        if (const auto stalled = weak.lock()) stalled->finish(/*is_intact=*/false);
      });
  connection.target().copier().copy(std::move(source), {bytes.get(), size},
                                    [&worker, copying](bool is_intact) {
                                      worker.post([copying, is_intact] { copying->finish(is_intact); });
                                    });
}

}  // namespace akv::softcard
