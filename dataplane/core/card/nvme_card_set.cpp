// The kv-nvme and kv-spdk backends: one controller per path of a card, with an I/O queue on each worker.
#include <bit>
#include <chrono>
#include <functional>
#include <map>
#include <mutex>
#include <stdexcept>
#include <thread>
#include <utility>

#include "base/events.hpp"
#include "base/wait_group.hpp"
#include "card/card_queue.hpp"
#include "card/card_set.hpp"
#include "card/nvme_card.hpp"
#include "nvme/uuid.hpp"

namespace akv::card {
namespace {

constexpr std::size_t kMaxWorkers = 64;  // bits of NvmeCard::serving
constexpr std::uint32_t kMaxDepth = 1023;

void check_config(const std::vector<Reactor*>& workers, const NvmeCardConfig& config) {
  const auto require = [](bool condition, const char* message) {
    if (!condition) throw std::invalid_argument(message);
  };
  require(!workers.empty() && workers.size() <= kMaxWorkers, "the worker count must be 1 to 64");
  require(!config.host_nqn.empty() && config.host_nqn.size() <= nvme::kNqnMaxBytes,
          "host_nqn must have 1 to 223 bytes");
  require(nvme::parse_uuid(config.host_uuid).has_value(), "host_uuid is not a UUID");
  require(config.queue_depth >= 1 && config.queue_depth <= kMaxDepth, "queue_depth must be 1 to 1023");
  require(config.io_timeout.count() > 0, "io_timeout must be positive");
  require(config.io_timeout_strikes > 0, "io_timeout_strikes must be positive");
  require(config.connect_timeout.count() > 0, "connect_timeout must be positive");
  require(config.keep_alive.count() >= 2 && config.keep_alive.count() <= UINT32_MAX,
          "keep_alive must be 2 ms to 49 days");
  require(config.max_inflight_bytes > 0, "max_inflight_bytes must be positive");
  require(config.backoff_first.count() > 0 && config.backoff_first <= config.backoff_cap,
          "backoff_first must be positive and at most backoff_cap");
}

void post_blocking(Reactor& reactor, const std::function<void()>& task) {
  const Deadline deadline(monotonic_now(), std::chrono::seconds(5));
  while (!reactor.post(task)) {
    if (deadline.passed(monotonic_now())) {
      throw std::runtime_error("worker thread is stalled: its mailbox has been full for 5 s");
    }
    std::this_thread::sleep_for(std::chrono::milliseconds(1));
  }
}

// One serial-to-card table per worker, accessed only on that worker's thread. Posted tasks share ownership,
// so the registry can outlive its card set.
class Registry {
 public:
  explicit Registry(std::size_t workers) : tables_(workers) {}

  [[nodiscard]] NvmeCard* find(std::size_t worker, std::string_view serial) const noexcept {
    const auto& table = tables_[worker].cards;
    const auto found = table.find(serial);
    return found == table.end() ? nullptr : found->second.get();
  }
  void insert(std::size_t worker, const std::string& serial, std::shared_ptr<NvmeCard> card) {
    tables_[worker].cards.insert_or_assign(serial, std::move(card));
  }
  // Does nothing if a newer card has replaced `card` under the same serial.
  void erase(std::size_t worker, const std::string& serial, const NvmeCard* card) noexcept {
    auto& table = tables_[worker].cards;
    const auto found = table.find(serial);
    if (found != table.end() && found->second.get() == card) table.erase(found);
  }

 private:
  struct alignas(64) Table {
    std::map<std::string, std::shared_ptr<NvmeCard>, std::less<>> cards;
  };
  std::vector<Table> tables_;
};

class NvmeCardSet final : public CardSet {
 public:
  NvmeCardSet(std::vector<Reactor*> workers, NvmeCardConfig config)
      : workers_(std::move(workers)),
        config_(std::make_shared<const NvmeCardConfig>(std::move(config))),
        registry_(std::make_shared<Registry>(workers_.size())),
        closing_(std::make_shared<WaitGroup>()) {}
  ~NvmeCardSet() override {
    bool clean = false;
    try {
      clean = stop(std::chrono::seconds(5));
    } catch (const std::runtime_error&) {
      // A worker is stalled. Logged below.
    }
    if (!clean)
      log_event(Level::error, "card_set_stop_incomplete", {{"remedy", "stop the set before its workers"}});
  }

  // If a worker's mailbox is full, the notices follow with the next Keep Alive.
  void send_notices() override {
    const std::lock_guard lock(mutex_);
    for (const auto& [serial, member] : cards_)
      static_cast<void>(workers_[member.card->owner]->post([card = member.card] { card->send_notices(); }));
  }

  void apply(const std::vector<CardSpec>& cards) override {
    std::map<std::string, CardSpec> desired;
    for (const CardSpec& card : cards)
      desired.emplace(card.serial, card);
    const std::lock_guard lock(mutex_);
    for (auto entry = cards_.begin(); entry != cards_.end();) {
      const auto found = desired.find(entry->first);
      if (found != desired.end() && same_identity(found->second, *entry->second.card)) {
        ++entry;
        continue;
      }
      const auto card = entry->second.card;
      entry = cards_.erase(entry);
      remove_card(card);
    }
    for (const auto& [serial, spec] : desired) {
      const auto found = cards_.find(serial);
      if (found == cards_.end()) {
        add_card(spec);
        continue;
      }
      Member& member = found->second;
      if (member.paths != spec.paths) change_paths(member, spec.paths);
      if (!std::exchange(member.healthy, spec.healthy) && spec.healthy)
        post_blocking(*workers_[member.card->owner], [card = member.card] { card->retry_now(); });
    }
  }

  [[nodiscard]] IoQueue* queue(std::size_t worker, std::string_view serial) noexcept override {
    NvmeCard* const card = registry_->find(worker, serial);
    return card == nullptr ? nullptr : card->queues[worker].get();
  }

  [[nodiscard]] std::optional<std::size_t> serving_worker(std::size_t worker,
                                                          std::string_view serial) noexcept override {
    const NvmeCard* const card = registry_->find(worker, serial);
    if (card == nullptr || card->health.is_open()) return std::nullopt;
    std::uint64_t serving = card->serving.load(std::memory_order_relaxed);
    if (serving == 0) return std::nullopt;
    if ((serving >> worker & 1U) != 0) return worker;
    // Distribute the workers that have no queue over the workers that have a queue.
    for (std::size_t skip = worker % static_cast<std::size_t>(std::popcount(serving)); skip > 0; --skip) {
      serving &= serving - 1;
    }
    return static_cast<std::size_t>(std::countr_zero(serving));
  }

  [[nodiscard]] CardCondition condition(std::size_t worker, std::string_view serial) noexcept override {
    const NvmeCard* const card = registry_->find(worker, serial);
    if (card == nullptr) return {};
    return {card->capacity_bytes.load(std::memory_order_relaxed),
            card->health.slowness(card->workers[worker]->now()),
            card->serving.load(std::memory_order_relaxed), card->is_software.load(std::memory_order_relaxed)};
  }

  [[nodiscard]] std::vector<CardSnapshot> status() const override {
    const std::lock_guard lock(mutex_);
    std::vector<CardSnapshot> all;
    for (const auto& [serial, entry] : cards_)
      all.push_back(snapshot_of(entry));
    return all;
  }

  [[nodiscard]] bool stop(std::chrono::milliseconds deadline) override {
    apply({});
    return closing_->wait_for(deadline);
  }

 private:
  struct Member {
    std::shared_ptr<NvmeCard> card;
    std::vector<CardPath> paths;
    bool healthy{true};
  };

  // Returns the card's snapshot, with the fault `no_path` if the slot plan lists no path. A snapshot without
  // paths is not enough to tell, because a new card also has no paths until its worker has added them.
  [[nodiscard]] static CardSnapshot snapshot_of(const Member& member) {
    CardSnapshot card = member.card->snapshot();
    if (member.paths.empty() && card.paths.empty()) {
      card.state = CardState::backoff;
      card.fault = CardFault::no_path;
      card.last_error = "no path is listed";
    }
    return card;
  }

  [[nodiscard]] static bool same_identity(const CardSpec& spec, const NvmeCard& card) {
    return spec.nqn == card.nqn && spec.uuid == card.uuid;
  }

  void add_card(const CardSpec& spec) {
    const std::size_t owner = next_owner_++ % workers_.size();
    const auto card =
        std::make_shared<NvmeCard>(spec, config_, workers_, owner, [closing = closing_] { closing->done(); });
    for (std::size_t worker = 0; worker < workers_.size(); ++worker) {
      post_blocking(*workers_[worker],
                    [registry = registry_, worker, card] { registry->insert(worker, card->serial, card); });
    }
    post_blocking(*workers_[owner], [card, paths = spec.paths] { card->set_paths(paths); });
    cards_.emplace(spec.serial, Member{card, spec.paths, spec.healthy});
  }

  void change_paths(Member& member, const std::vector<CardPath>& paths) {
    post_blocking(*workers_[member.card->owner], [card = member.card, paths] { card->set_paths(paths); });
    member.paths = paths;
  }

  void remove_card(const std::shared_ptr<NvmeCard>& card) {
    for (std::size_t worker = 0; worker < workers_.size(); ++worker) {
      closing_->add();
      post_blocking(*workers_[worker], [registry = registry_, closing = closing_, worker, card] {
        registry->erase(worker, card->serial, card.get());
        closing->done();
      });
    }
    closing_->add();  // matched by done() in the card's on_stopped callback
    post_blocking(*workers_[card->owner], [card] { card->stop(); });
  }

  const std::vector<Reactor*> workers_;
  const std::shared_ptr<const NvmeCardConfig> config_;
  const std::shared_ptr<Registry> registry_;
  const std::shared_ptr<WaitGroup> closing_;
  std::size_t next_owner_{0};
  mutable std::mutex mutex_;  // guards cards_
  std::map<std::string, Member> cards_;
};

}  // namespace

std::unique_ptr<CardSet> make_nvme_card_set(std::vector<Reactor*> workers, NvmeCardConfig config) {
  check_config(workers, config);
  return std::make_unique<NvmeCardSet>(std::move(workers), std::move(config));
}

}  // namespace akv::card
