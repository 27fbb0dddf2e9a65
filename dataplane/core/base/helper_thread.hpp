// Threads for blocking work that must stay off the workers' cores.
#pragma once

#include <pthread.h>
#include <sched.h>
#include <unistd.h>

#include <functional>
#include <thread>
#include <utility>

namespace akv {

// Runs `work` on a detached thread that has the main thread's CPU affinity instead of the caller's. `name` is
// a literal of at most 15 characters. Throws std::system_error.
inline void start_helper_thread(const char* name, std::function<void()> work) {
  std::thread([name, run = std::move(work)] {
    ::pthread_setname_np(::pthread_self(), name);
    cpu_set_t cores;
    if (::sched_getaffinity(::getpid(), sizeof cores, &cores) == 0)
      ::sched_setaffinity(0, sizeof cores, &cores);
    run();
  }).detach();
}

}  // namespace akv
