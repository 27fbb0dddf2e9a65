// A worker: one reactor thread with its own sessions and channels to the cards.
#pragma once

#include <cstddef>
#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <string>
#include <string_view>
#include <vector>

#include "base/reactor.hpp"
#include "card/card_set.hpp"
#include "gateway/io/card_channel.hpp"
#include "gateway/io/memory_channel.hpp"
#include "gateway/io/put_order.hpp"
#include "gateway/placement/prefix_refresher.hpp"
#include "gateway/placement/read_copier.hpp"
#include "gateway/placement/router.hpp"
#include "gateway/session/session.hpp"
#include "gateway/session/shared_state.hpp"

namespace akv::gateway {

// While the reactor runs, other threads may only post tasks to the reactor or stop the reactor.
class Worker final : private SessionHost, private Dispatcher, private BatchSink {
 public:
  Worker(std::size_t index, SharedState& shared);
  ~Worker();
  Worker(const Worker&) = delete;
  Worker& operator=(const Worker&) = delete;

  // Call before the reactor runs. `workers` lists all workers by index, including this one.
  void connect(card::CardSet& cards, std::vector<Worker*> workers, PollMode poll_mode = PollMode::sleep);

  [[nodiscard]] Reactor& reactor() noexcept { return reactor_; }

  // Starts a session on an accepted socket. At max_sessions, the new session replaces this worker's oldest
  // connection that has not completed HELLO, so that unauthenticated peers cannot lock out valid clients. If
  // there is no such connection, the socket is closed.
  void adopt(ClientSocket socket);
  void set_routing(std::shared_ptr<const Routing> routing);
  void check_session_secrets();
  void shut_down_sessions();
  void close_sessions();
  // True if no channel has work queued or in flight.
  [[nodiscard]] bool idle() const noexcept;

 private:
  void session_closed(Session& session) noexcept override;
  [[nodiscard]] std::uint32_t num_dbs() const noexcept override { return routing_->num_dbs; }
  [[nodiscard]] UsableCards usable_cards() override;
  void submit(const std::string& serial, const std::shared_ptr<Batch>& batch) override;
  void submit_to_memory(const std::shared_ptr<Batch>& batch) override;
  void cancel(const std::shared_ptr<Batch>& batch, Outcome reason) override;
  void count_prompt_hits(const std::string& serial, std::uint64_t blocks) noexcept override;
  void batch_finished(const std::shared_ptr<Batch>& batch) noexcept override;
  void batch_released(const std::shared_ptr<Batch>& batch) noexcept override;
  void value_read(const Batch& batch, const BatchEntry& entry) noexcept override;

  // Runs `task` on the given worker's thread. If `worker` is this worker, the task runs immediately.
  template <typename Function>
  void run_on(std::size_t worker, Function task);
  [[nodiscard]] bool is_connected(std::string_view serial) noexcept;
  void start(const std::string& serial, const std::shared_ptr<Batch>& batch);
  [[nodiscard]] bool spread(const std::string& serial, const std::shared_ptr<Batch>& batch);
  void submit_to(std::size_t worker, const std::string& serial, const std::shared_ptr<Batch>& batch);
  void submit_to_memory_on(std::size_t worker, const std::shared_ptr<Batch>& batch);
  void execute(const std::string& serial, const std::shared_ptr<Batch>& batch);
  void begin_batch(const Batch& batch);
  void remove_unused_channels();
  void tick();
  void arm_tick();

  std::size_t index_;
  SharedState& shared_;
  Counters& counters_;
  Reactor reactor_;
  card::CardSet* cards_{nullptr};
  std::vector<Worker*> workers_;
  PollMode poll_mode_{PollMode::sleep};
  std::size_t sub_batch_worker_{index_};  // the worker to which the latest sub-batch was sent
  std::size_t memory_worker_{
      index_};  // likewise for the memory tier, so that a PUT's two batches each rotate
  std::size_t executing_sub_batches_{0};
  PutOrder put_order_{std::bind_front(&Worker::start, this)};
  std::shared_ptr<const Routing> routing_{std::make_shared<Routing>()};
  std::size_t background_lookups_{0};
  SlotMask late_cards_{0};
  PlacementContext placement_context_;
  PrefixRefresher refresher_{placement_context_};
  PrefixCopier copier_;
  ReadCopier read_copier_{placement_context_, shared_.prefix_copies};
  Router router_;
  std::map<std::string, std::unique_ptr<CardChannel>, std::less<>> channels_;  // by serial
  MemoryChannel memory_channel_;
  std::vector<std::unique_ptr<Session>> sessions_;
  std::vector<std::unique_ptr<Session>> closed_;
  DeferredTask destroy_closed_;
  TimerId tick_timer_{0};
};

}  // namespace akv::gateway
