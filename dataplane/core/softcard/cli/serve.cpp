#include "softcard/cli/serve.hpp"

#include <malloc.h>
#include <sys/epoll.h>
#include <sys/resource.h>
#include <sys/signalfd.h>

#include <algorithm>
#include <cerrno>
#include <csignal>
#include <memory>
#include <nlohmann/json.hpp>
#include <system_error>
#include <utility>
#include <vector>

#include "base/events.hpp"
#include "base/reactor.hpp"
#include "softcard/cli/control.hpp"
#include "softcard/cli/options.hpp"
#include "softcard/cli/state_dir.hpp"
#include "softcard/common/faults.hpp"
#include "softcard/store/async_store.hpp"
#include "softcard/store/file_store.hpp"
#include "softcard/store/memory_store.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

// Reserved for the listener, control socket, backing file, epoll and logs.
constexpr rlim_t kSpareDescriptors = 64;

// Makes malloc reuse large buffers. Otherwise every value is mmap()ed, and the page faults cost as much as
// the copy. All threads share one arena, because each further arena would keep its own peak for good.
void tune_malloc() {
  constexpr int mmap_threshold = 1 << 30;
  constexpr int trim_threshold = 1 << 28;
  ::mallopt(M_MMAP_THRESHOLD, mmap_threshold);
  ::mallopt(M_TRIM_THRESHOLD, trim_threshold);
  ::mallopt(M_ARENA_MAX, 1);
}

void raise_descriptor_limit(std::uint32_t connections) {
  rlimit limit{};
  if (::getrlimit(RLIMIT_NOFILE, &limit) != 0) return;
  const rlim_t wanted = rlim_t{2} * connections + kSpareDescriptors;  // an RDMA connection has two
  if (limit.rlim_cur >= wanted) return;
  limit.rlim_cur = std::min(wanted, limit.rlim_max);
  // Not fatal: accept() pauses when descriptors run out.
  if (::setrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur < wanted) {
    log_event(Level::warning, "descriptor_limit_low", {{"limit", limit.rlim_cur}, {"wanted", wanted}});
  }
}

// Stops the reactor on SIGTERM or SIGINT.
class StopSignals final : private FdHandler {
 public:
  explicit StopSignals(Reactor& reactor) : reactor_(reactor) {
    sigset_t signals;
    ::sigemptyset(&signals);
    ::sigaddset(&signals, SIGTERM);
    ::sigaddset(&signals, SIGINT);
    ::sigprocmask(SIG_BLOCK, &signals, nullptr);
    fd_.reset(::signalfd(-1, &signals, SFD_NONBLOCK | SFD_CLOEXEC));
    if (!fd_) throw std::system_error(errno, std::generic_category(), "signalfd");
    reactor_.add(fd_.get(), EPOLLIN, *this);
  }
  ~StopSignals() { reactor_.remove(fd_.get()); }
  StopSignals(const StopSignals&) = delete;
  StopSignals& operator=(const StopSignals&) = delete;

 private:
  void on_events(std::uint32_t) noexcept override { reactor_.stop(); }

  Reactor& reactor_;
  UniqueFd fd_;
};

struct Storage {
  std::unique_ptr<Store> store;
  std::unique_ptr<AsyncStore> access;
};

Storage open_storage(Reactor& reactor, const CardConfig& card, FaultInjector& faults) {
  if (!card.file) {
    auto store = std::make_unique<MemoryStore>(card.capacity, card.max_value_bytes, card.share_timeout);
    auto access = std::make_unique<InlineStore>(*store);
    return {std::move(store), std::move(access)};
  }
  auto store = std::make_unique<FileStore>(CardFileSpec{.path = *card.file,
                                                        .serial = card.serial,
                                                        .capacity = card.capacity,
                                                        .max_value_bytes = card.max_value_bytes,
                                                        .max_keys = card.max_keys,
                                                        .direct = card.direct,
                                                        .faults = &faults},
                                           card.share_timeout);
  auto access = std::make_unique<ThreadedStore>(reactor, *store, card.file_readers);
  return {std::move(store), std::move(access)};
}

// `endpoints` is empty while the card is starting.
CardRecord record_of(const CardConfig& card, std::vector<Endpoint> endpoints) {
  return {.id = card.id,
          .serial = card.serial,
          .nqn = card.nqn,
          .uuid = nvme::format_uuid(card.uuid),
          .addresses = std::move(endpoints),
          .running = true};
}

nlohmann::ordered_json to_json(const Fault& fault) {
  nlohmann::ordered_json json{{"fault", fault.id}, {"op", fault.ops}, {"kind", to_string(fault.kind)}};
  json.update({{"after", fault.after}, {"count", fault.count}, {"hits", fault.hits}});
  if (fault.kind == FaultKind::delay) json["ms"] = fault.delay.count();
  return json;
}

// Handles "list", "clear" or a fault specification.
nlohmann::ordered_json handle_fault_command(FaultInjector& faults, const std::string& arguments) {
  if (arguments == "clear") return {{"cleared", faults.clear()}};
  if (arguments != "list") faults.add(parse_fault(arguments));
  nlohmann::ordered_json all = nlohmann::ordered_json::array();
  for (const auto& fault : faults.all())
    all.push_back(to_json(fault));
  return {{"faults", all}};
}

nlohmann::ordered_json card_stats(const CardConfig& card, const Target& target) {
  nlohmann::ordered_json stats{{"id", card.id}, {"serial", card.serial}, {"state", "running"}};
  stats.update(target.stats());
  return stats;
}

}  // namespace

void serve_card(const ServeOptions& options) {
  const auto& card = options.card;
  tune_malloc();
  raise_descriptor_limit(card.max_connections);
  const CardRegistration registration(options.state_dir, record_of(card, {}));
  Reactor reactor;
  const StopSignals signals(reactor);
  FaultInjector faults;
  auto storage = open_storage(reactor, card, faults);
  Target target(reactor, card, *storage.access, faults);
  std::vector<Endpoint> endpoints;
  for (const auto& endpoint : options.listen)
    endpoints.push_back(target.listen(endpoint));
  const ControlServer control(
      reactor, registration.listen_control(),
      {.stats = [&] { return card_stats(card, target); },
       .stop = [&] { reactor.stop(); },
       .fault = [&](const std::string& arguments) { return handle_fault_command(faults, arguments); }});
  registration.publish(record_of(card, endpoints));
  log_event(Level::info, "ready",
            {{"id", card.id},
             {"serial", card.serial},
             {"traddr", endpoints.front().address},
             {"trsvcid", std::to_string(endpoints.front().port)},
             {"address", endpoints.front().text()},
             {"port", endpoints.front().port},
             {"keys", storage.store->stats().keys}});
  reactor.run();
  target.shut_down();
  faults.clear();
  faults.release();
  storage.access.reset();  // waits for pending writes
  storage.store->flush();
  log_event(Level::info, "stopped", {{"id", card.id}, {"serial", card.serial}});
}

}  // namespace akv::softcard
