#include "memory/aged_tier.hpp"

#include <sys/mman.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <thread>

#include "base/bytes.hpp"
#include "base/page_size.hpp"

namespace akv::memory::test {
namespace {

constexpr int kPopulateWrite = 23;
constexpr std::array<std::size_t, 4> kValueKibibytes{1536, 2304, 4608, 10240};
constexpr std::uint64_t kBytesPerOpenDialog = std::uint64_t{256} << 20U;

std::atomic<bool> has_pages{true};
std::atomic<std::int64_t> resident{0};
thread_local PageCalls calls;

kv::CardKey key_of_value(std::uint64_t number) {
  number *= 0x9E3779B97F4A7C15U;
  kv::CardKey key{};
  store_le(key.data(), (number ^ (number >> 32U)) * 0x9E3779B97F4A7C15U);
  return key;
}

}  // namespace

extern "C" {
int __real_madvise(void* start, std::size_t bytes, int advice);
int __real_mincore(void* start, std::size_t bytes, unsigned char* flags);

int __wrap_madvise(void* start, std::size_t bytes, int advice) {
  ++calls.count;
  const bool moves_pages = advice == kPopulateWrite || advice == MADV_DONTNEED || advice == MADV_FREE;
  if (has_pages || !moves_pages) return __real_madvise(start, bytes, advice);
  if (advice == kPopulateWrite) resident += static_cast<std::int64_t>(bytes);
  if (advice == MADV_DONTNEED) resident -= static_cast<std::int64_t>(bytes);
  return 0;
}

int __wrap_mincore(void* start, std::size_t bytes, unsigned char* flags) {
  ++calls.count;
  calls.checked_bytes += bytes;
  if (has_pages) return __real_mincore(start, bytes, flags);
  std::memset(flags, 1, bytes / page_size());
  return 0;
}
}

PageCalls page_calls() noexcept {
  return calls;
}

AgedTier::WithoutPages::WithoutPages() noexcept {
  has_pages = false;
  resident = 0;
}

AgedTier::WithoutPages::~WithoutPages() {
  has_pages = true;
}

AgedTier::AgedTier(std::uint64_t capacity)
    : capacity_(capacity), tier_(reclaimed_, 1, capacity), dialogs_(capacity / kBytesPerOpenDialog) {
  tier_.set_capacity(capacity);
  tier_.expect_values();
}

bool AgedTier::fill() {
  if (left_in_turn_ == 0) {
    left_in_turn_ = 1 + random_() % 8;
    current_ = random_() % dialogs_.size();
    if (dialogs_[current_].value_bytes == 0 || random_() % 5 == 0)
      dialogs_[current_] = {.value_bytes = kValueKibibytes[random_() % kValueKibibytes.size()] << 10U};
  }
  Dialog& dialog = dialogs_[current_];
  const std::shared_ptr<Value> value = tier_.allocate(dialog.value_bytes);
  if (value == nullptr) return false;
  value->write({});
  if (dialog.last_value != 0) value->envelope.link.set_parent(key_of_value(dialog.last_value));
  dialog.last_value = ++stored_values_;
  tier_.insert(Tier::Claim(tier_, key_of_value(dialog.last_value)), value);
  stored_bytes_ += dialog.value_bytes;
  --left_in_turn_;
  return true;
}

void AgedTier::fill(std::uint64_t bytes) {
  for (const std::uint64_t end = stored_bytes_ + bytes; stored_bytes_ < end;) {
    if (!fill()) std::this_thread::yield();
  }
}

bool AgedTier::look_up() {
  const std::uint64_t recent = std::min(stored_values_, capacity_ / (stored_bytes_ / stored_values_));
  return tier_.find(key_of_value(stored_values_ - random_() % recent), Tier::Use::lookup) != nullptr;
}

std::int64_t AgedTier::resident_bytes() noexcept {
  return resident;
}

}  // namespace akv::memory::test
