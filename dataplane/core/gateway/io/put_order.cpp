#include "gateway/io/put_order.hpp"

namespace akv::gateway {

void PutOrder::add(const std::string& serial, const std::shared_ptr<Batch>& batch, std::uint64_t window) {
  const Key key{batch->session_id, serial};
  Put& put = queues_[key].emplace_back(Put{.waiting = batch, .bytes = batch->bytes(), .window = window});
  batch->on_finished = [this, key, &put, report = std::move(batch->on_finished)](const Batch& done) {
    put.finished = true;
    advance(key);
    report(done);
  };
  advance(key);
}

std::optional<std::string> PutOrder::take(const Batch& batch) {
  auto queue = queues_.lower_bound({batch.session_id, ""});
  for (; queue != queues_.end() && queue->first.first == batch.session_id; ++queue) {
    for (Put& put : queue->second) {
      if (put.waiting.get() != &batch) continue;
      put.waiting.reset();
      return queue->first.second;
    }
  }
  return std::nullopt;
}

void PutOrder::advance(const Key& key) {
  std::list<Put>& queue = queues_.at(key);
  while (!queue.empty() && queue.front().finished)
    queue.pop_front();
  std::uint64_t end = 0;
  for (Put& put : queue) {
    end += put.bytes;
    if (&put != &queue.front() && end > put.window) break;
    if (put.waiting) start_(key.second, std::exchange(put.waiting, nullptr));
  }
  if (queue.empty()) queues_.erase(key);
}

}  // namespace akv::gateway
