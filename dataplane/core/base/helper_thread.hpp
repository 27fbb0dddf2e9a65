// Threads for blocking work that must stay off the workers' cores.
#pragma once

#include <pthread.h>
#include <sched.h>
#include <unistd.h>

#include <functional>
#include <thread>
#include <utility>

namespace akv {

// Sets the calling thread's name, and replaces its inherited CPU affinity with that of the main thread.
// `name` has at most 15 characters.
inline void become_helper_thread(const char* name) noexcept {
  ::pthread_setname_np(::pthread_self(), name);
  cpu_set_t cores;
  if (::sched_getaffinity(::getpid(), sizeof cores, &cores) == 0)
    ::sched_setaffinity(0, sizeof cores, &cores);
}

// Runs `work` on a detached helper thread. `name` is a literal. Throws std::system_error.
inline void start_helper_thread(const char* name, std::function<void()> work) {
  std::thread([name, run = std::move(work)] {
    become_helper_thread(name);
    run();
  }).detach();
}

}  // namespace akv
