// Helpers shared by the CardSet backends: spec validation and per-worker lookup tables.
#pragma once

#include <cstddef>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_set.hpp"

namespace akv::card {

// Posts `task`, blocking while the mailbox is full. Throws std::runtime_error after five seconds.
void post_blocking(Reactor& reactor, const std::function<void()>& task);

// Stops `set` from a destructor. Logs an error if that takes more than five seconds.
void stop_at_destruction(CardSet& set) noexcept;

// One serial-to-card table per worker, accessed only on that worker's thread. Posted tasks share ownership,
// so the registry can outlive its card set.
template <typename Card>
class Registry {
 public:
  explicit Registry(std::size_t workers) : tables_(workers) {}

  [[nodiscard]] Card* find(std::size_t worker, std::string_view serial) const noexcept {
    const auto& table = tables_[worker].cards;
    const auto found = table.find(serial);
    return found == table.end() ? nullptr : found->second.get();
  }
  void insert(std::size_t worker, const std::string& serial, std::shared_ptr<Card> card) {
    tables_[worker].cards.insert_or_assign(serial, std::move(card));
  }
  // Does nothing if a newer card has replaced `card` under the same serial.
  void erase(std::size_t worker, const std::string& serial, const Card* card) noexcept {
    auto& table = tables_[worker].cards;
    const auto found = table.find(serial);
    if (found != table.end() && found->second.get() == card) table.erase(found);
  }

 private:
  struct alignas(64) Table {
    std::map<std::string, std::shared_ptr<Card>, std::less<>> cards;
  };
  std::vector<Table> tables_;
};

}  // namespace akv::card
