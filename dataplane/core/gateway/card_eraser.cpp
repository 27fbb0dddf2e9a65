#include "gateway/card_eraser.hpp"

#include <sys/uio.h>

#include <algorithm>
#include <atomic>
#include <cstdint>
#include <memory>
#include <span>
#include <stdexcept>
#include <utility>

#include "base/bytes.hpp"
#include "base/wait_group.hpp"
#include "nvme/kv.hpp"

namespace akv::gateway {
namespace {

// Size of the buffer for a List command. One page is within every controller's transfer limit.
constexpr std::size_t kListBytes = 4096;
constexpr auto kSubmitTimeout = std::chrono::milliseconds(1500);

struct Round;

struct EraseCommand final : card::IoRequest {
  card::IoResult result{.status = card::IoStatus::busy};
  std::shared_ptr<Round> round;  // keeps the round alive until the card releases the command

  void completed(const card::IoResult& outcome) noexcept override { result = outcome; }
  void released() noexcept override;
};

// Commands that are submitted together, and their buffer.
struct Round {
  std::vector<EraseCommand> commands;
  std::vector<std::byte> buffer;
  iovec vector{};
  std::atomic<bool> claimed{false};
  WaitGroup submitting;
  WaitGroup inflight;
};

void EraseCommand::released() noexcept {
  std::exchange(round, nullptr)->inflight.done();
}

// Submits commands until the queue is full. The remaining commands keep the status `busy`.
void submit(card::IoQueue& queue, const std::shared_ptr<Round>& round) {
  for (EraseCommand& command : round->commands) {
    if (!queue.submit(command)) return;
    command.round = round;
    round->inflight.add();
  }
}

// Submits the round's commands and waits until they are released. A card may grant fewer queues than there
// are workers, so the round is offered to all workers, and the first worker with a ready queue submits it.
void execute(const EraseTarget& target, const std::shared_ptr<Round>& round) {
  for (std::size_t worker = 0; worker < target.workers.size(); ++worker) {
    round->submitting.add();
    const bool posted = target.workers[worker]->post([target, worker, round] {
      card::IoQueue* const queue = target.cards.queue(worker, target.serial);
      if (queue != nullptr && queue->ready() && !round->claimed.exchange(true)) submit(*queue, round);
      round->submitting.done();
    });
    if (!posted) round->submitting.done();
  }
  if (!round->submitting.wait_for(kSubmitTimeout))
    throw std::runtime_error("a worker did not answer in time");
  if (!round->claimed) throw std::runtime_error("the card is not connected");
  if (!round->inflight.wait_for(target.io_timeout))
    throw std::runtime_error("the card did not answer in time");
}

[[noreturn]] void fail(const std::string& command, const card::IoResult& result) {
  if (result.nvme_status == 0) throw std::runtime_error(command + " did not complete");
  throw std::runtime_error(command + " failed with NVMe status " + std::to_string(result.nvme_status));
}

std::vector<std::byte> list_first_keys(const EraseTarget& target) {
  const auto round = std::make_shared<Round>();
  round->buffer.resize(kListBytes);
  round->vector = {round->buffer.data(), round->buffer.size()};
  EraseCommand& list = round->commands.emplace_back();
  list.op = card::IoOp::list;
  list.key_bytes = 0;
  list.data = {&round->vector, 1};
  execute(target, round);
  if (list.result.status != card::IoStatus::ok) fail("List", list.result);
  return round->buffer;
}

// Makes a Delete for each key in the result of List (NVMe KV 1.0, 3.2.2).
std::vector<EraseCommand> deletes_for(std::span<const std::byte> list) {
  std::vector<EraseCommand> commands;
  const auto count = load_le<std::uint32_t>(list.data());
  list = list.subspan(nvme::kListHeaderBytes);
  while (commands.size() < count) {
    const std::size_t length = list.size() < sizeof(std::uint16_t) ? 0U : load_le<std::uint16_t>(list.data());
    if (length == 0 || length > nvme::kKvKeyMaxBytes || nvme::list_entry_bytes(length) > list.size())
      throw std::runtime_error("the card returned a malformed key list");
    EraseCommand& command = commands.emplace_back();
    command.op = card::IoOp::remove;
    command.key_bytes = static_cast<std::uint8_t>(length);
    std::ranges::copy(list.subspan(sizeof(std::uint16_t), length), command.key.begin());
    list = list.subspan(nvme::list_entry_bytes(length));
  }
  return commands;
}

}  // namespace

std::size_t erase_some_keys(const EraseTarget& target) {
  const auto round = std::make_shared<Round>();
  round->commands = deletes_for(list_first_keys(target));
  if (round->commands.empty()) return 0;
  execute(target, round);
  const auto deleted = std::ranges::count_if(round->commands, [](const EraseCommand& command) {
    return command.result.status == card::IoStatus::ok;
  });
  if (deleted == 0) fail("Delete", round->commands.front().result);
  return static_cast<std::size_t>(deleted);
}

}  // namespace akv::gateway
