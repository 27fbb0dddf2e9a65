// Overlaps blocking calls by running them on several threads.
#pragma once

#include <algorithm>
#include <atomic>
#include <cstddef>
#include <future>
#include <vector>

namespace akv::softcard {

// Launch policy for std::async. If no thread can be started, the task runs on the thread that waits for its
// result.
inline constexpr auto kThreadIfPossible = std::launch::async | std::launch::deferred;

// Calls `work` for the indexes 0 to count - 1 on up to `threads` threads, including the calling thread. An
// exception from `work` is rethrown after all threads have finished.
template <typename Work>
void parallel_for(std::size_t count, std::size_t threads, const Work& work) {
  std::atomic<std::size_t> next{0};
  const auto run = [&] {
    for (auto item = next++; item < count; item = next++)
      work(item);
  };
  std::vector<std::future<void>> helpers;
  while (helpers.size() + 1 < std::min(threads, count))
    helpers.push_back(std::async(kThreadIfPossible, run));
  run();
  for (auto& helper : helpers)
    helper.get();
}

}  // namespace akv::softcard
