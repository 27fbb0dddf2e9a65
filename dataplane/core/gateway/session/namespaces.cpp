#include "gateway/session/namespaces.hpp"

#include <sys/eventfd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <fstream>
#include <iomanip>
#include <stdexcept>
#include <system_error>
#include <utility>

#include "base/events.hpp"

namespace akv::gateway {
namespace {

constexpr auto kWriteBurst = std::chrono::seconds(1);

std::uint64_t unix_microseconds() {
  const auto elapsed = std::chrono::system_clock::now().time_since_epoch();
  return static_cast<std::uint64_t>(elapsed / std::chrono::microseconds(1));
}

// The file has one line per namespace: its quoted name and its generation.
NamespaceGenerations load_generations(const std::filesystem::path& file) {
  NamespaceGenerations generations;
  std::ifstream input(file);
  if (!input && errno == ENOENT) return generations;
  while (!(input >> std::ws).eof()) {
    std::string name;
    if (!(input >> std::quoted(name)) || !(input >> generations[name])) {
      throw std::invalid_argument("state_dir: cannot read " + file.string() +
                                  "; remove it, then clear the namespaces that it listed again");
    }
  }
  return generations;
}

}  // namespace

// The generic cell rate algorithm. A write may overdraw the budget, so that no value is too large to pass.
bool Namespace::admit_write(std::uint32_t bytes, TimePoint now) noexcept {
  if (policy_.max_write_rate == 0) return true;
  const std::chrono::nanoseconds cost(std::uint64_t{1'000'000'000} * bytes / policy_.max_write_rate);
  TimePoint paid_until = paid_until_.load();
  while (paid_until < now + kWriteBurst) {
    if (paid_until_.compare_exchange_weak(paid_until, std::max(paid_until, now) + cost)) return true;
  }
  return false;
}

NamespaceTable::NamespaceTable() : cleared_(::eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) {
  if (!cleared_) throw std::system_error(errno, std::generic_category(), "eventfd");
}

void NamespaceTable::configure(const NamespacePolicies& policies, std::filesystem::path file) {
  const std::lock_guard lock(mutex_);
  policies_ = policies;
  file_ = std::move(file);
  for (const auto& [name, generation] : load_generations(file_))
    find_or_add(name)->generation_ = generation;
}

const std::shared_ptr<Namespace>& NamespaceTable::find_or_add(const std::string& name) {
  auto& entry = namespaces_[name];
  if (entry == nullptr)
    entry = std::make_shared<Namespace>(policies_.contains(name) ? policies_.at(name) : NamespacePolicy{});
  return entry;
}

std::shared_ptr<Namespace> NamespaceTable::open(const std::string& name) {
  const std::lock_guard lock(mutex_);
  // Clients choose the names, so entries that hold no state must not accumulate.
  std::erase_if(namespaces_, [this](const auto& item) {
    return item.second.use_count() == 1 && item.second->generation() == 0 && !policies_.contains(item.first);
  });
  return find_or_add(name);
}

bool NamespaceTable::clear(const std::string& name) {
  const std::lock_guard lock(mutex_);
  Namespace& entry = *find_or_add(name);
  const auto cleared =
      std::ranges::count_if(namespaces_, [](const auto& item) { return item.second->generation() != 0; });
  if (entry.generation() == 0 && std::cmp_greater_equal(cleared, kMaxCleared)) return false;
  entry.generation_ = std::max(entry.generation() + 1, unix_microseconds());
  log_event(Level::info, "namespace_cleared", {{"namespace", name}, {"generation", entry.generation()}});
  save();
  ::eventfd_write(cleared_.get(), 1);
  return true;
}

void NamespaceTable::merge(const NamespaceGenerations& generations) {
  const std::lock_guard lock(mutex_);
  bool changed = false;
  for (const auto& [name, generation] : generations) {
    Namespace& entry = *find_or_add(name);
    if (generation <= entry.generation()) continue;
    entry.generation_ = generation;
    changed = true;
  }
  if (changed) save();
}

std::vector<NamespaceStatus> NamespaceTable::status() const {
  const std::lock_guard lock(mutex_);
  std::vector<NamespaceStatus> listed;
  for (const auto& [name, entry] : namespaces_) {
    const auto sessions = static_cast<std::size_t>(entry.use_count() - 1);
    if (sessions != 0 || entry->generation() != 0) listed.push_back({name, entry->generation(), sessions});
  }
  return listed;
}

// Runs before a clear is acknowledged, so that a crash of this process cannot bring the old blocks back. It
// does not wait for the disk, because it may run on a worker.
void NamespaceTable::save() const {
  if (file_.empty()) return;
  const std::filesystem::path temporary = file_.string() + ".new";
  std::ofstream output(temporary);
  for (const auto& [name, entry] : namespaces_) {
    if (entry->generation() != 0) output << std::quoted(name) << ' ' << entry->generation() << '\n';
  }
  output.close();
  std::error_code error(errno, std::generic_category());
  if (output) std::filesystem::rename(temporary, file_, error);
  if (!output || error) {
    log_event(Level::error, "namespace_generations_not_saved",
              {{"file", file_.string()}, {"reason", error.message()}, {"fix", "make state_dir writable"}});
  }
}

}  // namespace akv::gateway
