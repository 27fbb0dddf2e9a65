#include "base/dma_memory.hpp"

#include <condition_variable>
#include <deque>
#include <mutex>
#include <string_view>
#include <system_error>
#include <utility>
#include <vector>

#include "base/events.hpp"
#include "base/helper_thread.hpp"

namespace akv {
namespace {

// The task queue of the registration thread. Tasks run in order, so memory is registered before it is
// deregistered, and deregistered before it is unmapped.
struct Registrar {
  // The caller must hold `mutex`.
  void post(std::function<void()> task) {
    tasks.push_back(std::move(task));
    wake.notify_one();
  }

  std::function<void()> take() {
    std::unique_lock lock(mutex);
    wake.wait(lock, [this] { return !tasks.empty(); });
    auto task = std::move(tasks.front());
    tasks.pop_front();
    return task;
  }

  [[noreturn]] void run() {
    for (;;)
      take()();
  }

  bool is_announced(std::span<std::byte> memory) {
    const std::lock_guard lock(mutex);
    return announced.contains(memory.data());
  }

  std::mutex mutex;
  std::condition_variable wake;
  // The queue is bounded: a mapping has at most one registration task per domain and one deregistration task.
  std::deque<std::function<void()>> tasks;
  std::vector<DmaDomain*> domains;
  std::map<std::byte*, std::size_t> announced;
};

// The instance is never destroyed, because its thread runs until the process exits.
Registrar& registrar() {
  static auto* const instance = new Registrar;
  return *instance;
}

std::uintptr_t address_of(const void* pointer) noexcept {
  return reinterpret_cast<std::uintptr_t>(pointer);
}

}  // namespace

DmaDomain::DmaDomain(Pin pin) : pin_(std::move(pin)) {}

DmaDomain& DmaDomain::create(Pin pin) {
  const std::lock_guard lock(registrar().mutex);
  if (registrar().domains.empty()) start_helper_thread("akv-dma", [] { registrar().run(); });
  DmaDomain& domain = *registrar().domains.emplace_back(new DmaDomain(std::move(pin)));
  for (const auto& [start, bytes] : registrar().announced)
    domain.add_in_background({start, bytes});
  return domain;
}

void* DmaDomain::find(const iovec& buffer) const noexcept {
  const std::uintptr_t address = address_of(buffer.iov_base);
  const std::shared_lock lock(mutex_);
  auto found = registrations_.upper_bound(address);
  if (found == registrations_.begin()) return nullptr;
  const auto& [start, registration] = *--found;
  return address + buffer.iov_len <= start + registration.bytes ? registration.handle.get() : nullptr;
}

void DmaDomain::add(std::span<std::byte> memory) {
  Registration registration{memory.size(), pin_(memory)};
  const std::lock_guard lock(mutex_);
  registrations_.emplace(address_of(memory.data()), std::move(registration));
}

void DmaDomain::add_in_background(std::span<std::byte> memory) {
  registrar().post([this, memory] {
    if (!registrar().is_announced(memory)) return;
    try {
      add(memory);
    } catch (const std::system_error& error) {
      log_event(Level::warning, "memory_registration_failed",
                {{"bytes", memory.size()},
                 {"reason", std::string_view(error.what())},
                 {"fix", "raise the memlock limit; until then, values in this memory are copied"}});
    }
  });
}

void DmaDomain::remove(std::span<std::byte> memory) {
  std::unique_lock lock(mutex_);
  const auto removed = registrations_.extract(address_of(memory.data()));
  lock.unlock();  // find() must not wait for the deregistration
}

DmaMemory::DmaMemory(std::span<std::byte> memory, std::shared_ptr<void> owner)
    : memory_(memory), owner_(std::move(owner)) {
  const std::lock_guard lock(registrar().mutex);
  registrar().announced.emplace(memory.data(), memory.size());
  for (DmaDomain* const domain : registrar().domains)
    domain->add_in_background(memory);
}

DmaMemory::DmaMemory(std::span<std::byte> memory, std::shared_ptr<void> owner, DmaDomain& domain)
    : memory_(memory), owner_(std::move(owner)) {
  domain.add(memory);
}

DmaMemory::~DmaMemory() {
  const std::lock_guard lock(registrar().mutex);
  registrar().announced.erase(memory_.data());
  if (registrar().domains.empty()) return;
  registrar().post([memory = memory_, owner = std::move(owner_), domains = registrar().domains] {
    for (DmaDomain* const domain : domains)
      domain->remove(memory);
  });
}

}  // namespace akv
