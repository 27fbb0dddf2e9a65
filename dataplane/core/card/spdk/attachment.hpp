// One SPDK controller, from connect to detach, on a thread of its own.
#pragma once

#include <spdk/nvme.h>

#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <list>
#include <memory>
#include <mutex>
#include <optional>
#include <span>
#include <string>
#include <vector>

#include "base/reactor.hpp"
#include "transport/queue_pair.hpp"

namespace akv::card::spdk {

struct Target {
  Address address;
  std::string subsystem_nqn;
  spdk_nvme_ctrlr_opts options;
};

// Parts of SPDK's controller initialization and teardown wait for the card, even in the asynchronous API.
// With a thread per controller, a hung card delays neither a worker nor another card.
class Attachment : public std::enable_shared_from_this<Attachment> {
 public:
  // Called on the reactor's thread, and never after close().
  struct Events {
    std::function<void(std::uint64_t cap, std::uint16_t io_queues)> attached;
    std::function<void(const transport::TransportError&)> failed;
  };
  using Completion = std::function<void(const nvme::Cqe&, std::span<const std::byte> data)>;

  Attachment(Reactor& reactor, Target target, Events events);

  // Call start(), submit() and close() on the reactor's thread. start() throws std::system_error.
  void start();
  // Sends an admin command that returns `bytes` bytes of data. `done` runs on the reactor's thread, and never
  // after close().
  void submit(const nvme::Sqe& sqe, std::uint32_t bytes, Completion done);
  // Detaches the controller in the background, once every pointer returned by controller() has been released.
  void close();

  // Returns the controller for an I/O queue, or null after close(). Thread-safe.
  [[nodiscard]] std::shared_ptr<spdk_nvme_ctrlr> controller();

 private:
  struct AdminCommand {
    nvme::Sqe sqe;
    std::uint32_t bytes{0};
    Completion done;
    std::shared_ptr<void> buffer{};  // in SPDK's heap
    std::optional<nvme::Cqe> cqe{};
  };

  void run();
  [[nodiscard]] spdk_nvme_ctrlr* connect();
  void serve(spdk_nvme_ctrlr* ctrlr);
  [[nodiscard]] bool send(spdk_nvme_ctrlr* ctrlr, AdminCommand command);
  void report_completions();
  void report_failure(const transport::TransportError& error);
  void post(std::function<void()> event);
  [[nodiscard]] bool closed();

  Reactor& reactor_;
  const Target target_;
  const Events events_;
  std::list<AdminCommand> outstanding_;  // used only by the controller's thread

  std::mutex mutex_;  // guards the members below; never held during a call into SPDK
  std::condition_variable wake_;
  std::vector<AdminCommand> queued_;
  spdk_nvme_ctrlr* ctrlr_{nullptr};
  std::size_t users_{0};
  bool closed_{false};
};

}  // namespace akv::card::spdk
