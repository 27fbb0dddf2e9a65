// Runs the calls of one client over successive sessions. Nothing here uses Python.
//
// `submit` queues a call, and `advance` starts the call in the Session. `Session::send` splits the call into
// Frames and writes them to the Connection. `Session::receive` decodes the replies into the call's results,
// and `Shared::finish` wakes the caller.
//
// The thread that holds `driver_mutex_` is the driver thread, and only that thread accesses the session. If
// the transport is idle, a thread that makes a blocking call becomes the driver until its call is done, which
// saves two thread switches. Otherwise the I/O thread is the driver. Other threads only post commands, so
// they never wait while values are copied.
#pragma once

#include <poll.h>

#include <functional>
#include <list>

#include "session.hpp"

namespace akv::client {

inline constexpr size_t max_calls = 4096;  // Limit on a session's pending calls. Further calls are refused.

inline Error closed_error() {
  return {ErrorKind::unavailable, "the client is closed or was inherited through fork; create a new one"};
}

// Public methods are thread-safe, and do not block unless their comment says so.
class Transport : public Shared {
 public:
  // `address` is used only in messages. `timeout` applies to a CLEAR that is resent after reconnecting. A
  // session is closed if the gateway stays silent for `unresponsive_timeout` after a missed reply, unless the
  // gateway still uses the caller's memory. Throws std::system_error if no eventfd can be opened.
  Transport(std::string address, Seconds timeout, Seconds unresponsive_timeout)
      : address_(std::move(address)), timeout_(timeout), unresponsive_timeout_(unresponsive_timeout) {}

  bool closed() const { return closed_; }
  bool inherited() const { return inherited_; }
  bool has_session() const { return overdue_since > -never; }
  bool connected() const { return !closed_ && now() < overdue_since + overdue_grace; }

  // Queues a call for the driver thread. Only a non-blocking call (Call::polled) wakes the I/O thread. A
  // blocking call starts when its caller waits for it.
  void submit(const CallPtr& call) {
    if (!post([this, call] { start(call); }, call->polled)) {
      finish(call, closed_error());
    }
  }

  // Requests that the driver thread complete a submitted call with the results received so far.
  void cancel(const CallPtr& call) {
    post([this, call] {
      if (!call->done()) {
        diagnostics.count(Counter::cancelled);
        session_->finish(call);
      }
    });
  }

  // Turns the hits of a completed GET into misses. Use it when the caller abandons the call's results.
  void discard_hits(Call& call) {
    if (call.opcode == Opcode::get) {
      const auto hits = static_cast<uint64_t>(std::ranges::count_if(call.results, [](uint64_t result) {
        return static_cast<uint32_t>(result) == code(EntryStatus::ok);
      }));
      call.fail_all_results();
      post([this, hits] {
        if (session_) {
          session_->discard_hits(hits);
        }
      });
    }
  }

  // Adds `amount` to the gateway's counter for `selector` (see wire::ReportBody). Without a session, the
  // report is dropped.
  void count_outcome(uint16_t selector, uint64_t amount, const std::string& tenant) {
    post([this, selector, amount, tenant] {
      if (session_) {
        session_->count_outcome(tenant, selector, amount);
      }
    });
  }

  // Sends an ANNOUNCE in the current session and in every later session.
  void announce(const std::string& text) {
    post([this, text] {
      announcement_ = text;
      if (session_) {
        session_->announce(text);
      }
    });
  }

  // Registers a region in this and all later sessions. Its descriptor must stay open until `shut_down`.
  void add_region(const Region& region) {
    post([this, region] { regions_.push_back(region); });
  }

  // Records an error that was found outside the transport, and closes the session if there is one.
  void report(const Error& error) {
    post([this, error] { disconnect(error); });
  }

  // Refuses further commands and fails the pending calls. The session closes once Session::is_drained is
  // true, or after `drain_timeout`.
  void stop() {
    commands_.update([this](auto& commands) {
      if (!closed_.exchange(true)) {
        commands.emplace_back([this] {
          drain_deadline_ = now() + drain_timeout;
          if (session_) {
            session_->fail(closed_error(), false);
          }
        });
      }
      return true;
    });
  }

  // Blocks until the call is done, `until` passes, or a signal arrives.
  void wait(Call& call, Seconds until) {
    for (bool interrupted = false; !interrupted && !call.done() && now() < until;) {
      std::unique_lock driver(driver_mutex_, std::try_to_lock);
      if (!driver) {
        commands_.signal();
        // The I/O thread may be blocked in Python, by a log handler or a DNS lookup. Sleep only briefly, so
        // that this thread can then become the driver in time to enforce the call's deadline.
        const Seconds patience = std::clamp(call.deadline - now(), min_takeover_delay, max_takeover_delay);
        interrupted = !call.sleep(std::min(until, now() + patience));
        continue;
      }
      for (Seconds wake_at = advance(); !interrupted && !call.done() && now() < until; wake_at = advance()) {
        interrupted = poll(std::min(wake_at, until), no_fd) == Wakeup::signal;
      }
      const bool needs_io_thread = !is_idle() || has_news();
      driver.unlock();
      if (needs_io_thread) {
        commands_.signal();
      }
    }
  }

  // Runs the I/O thread's loop until `watched` is ready, `until` passes, a session closes, a log message is
  // queued, or a stopped transport has no session. Returns true if `watched` is ready.
  bool run(Seconds until, pollfd watched) {
    std::unique_lock driver(driver_mutex_);
    for (bool ready = false;;) {
      Seconds wake_at = advance();
      if (ready || has_news() || now() >= until) {
        session_ended_ = false;
        return ready;
      }
      if (is_idle()) {
        // Watch the socket only for a hangup, so that replies to blocking calls do not wake the I/O thread.
        std::vector<pollfd> fds = poll_set(watched, POLLRDHUP);
        driver.unlock();
        const timespec timeout = time_until(until);
        ppoll(fds.data(), fds.size(), &timeout, nullptr);
        driver.lock();
        wake_at = 0;
      }
      ready = poll(std::min(wake_at, until), watched) == Wakeup::watched;
    }
  }

  // Starts a session. Blocks briefly. Only the I/O thread may call this, and only while there is no session.
  void attach(const Grant& grant, uint64_t arena_bytes_requested) {
    const std::lock_guard driver(driver_mutex_);
    session_ = std::make_unique<Session>(*this, grant, regions_);
    overdue_since = never;
    diagnostics.count(Counter::sessions);
    diagnostics.record_recovery(address_);
    if (grant.arena.size() < arena_bytes_requested) {
      diagnostics.count_and_log_once(
          Counter::arenas_reduced, 1,
          "Gateway reduced the arena; raise its shared_memory_size. Bytes granted: ",
          std::to_string(grant.arena.size()));
    }
    if (!announcement_.empty()) {
      guard([&] { session_->announce(announcement_); });
    }
    for (const auto& [tenant, last] : std::exchange(last_clears_, {})) {
      if (last->confirmed) {
        continue;
      }
      const auto clear = std::make_shared<Call>();
      clear->opcode = Opcode::clear;
      clear->tenant = tenant;
      clear->deadline = now() + timeout_;
      clear->gateway_deadline = clear->deadline;
      clear->fail_all_results();
      guard([&] { start(clear); });
    }
  }

  // Closes the transport permanently. Blocks briefly. This must be the I/O thread's last call.
  void shut_down() {
    stop();
    const std::lock_guard driver(driver_mutex_);
    advance();
    disconnect(closed_error());
    commands_.close();
    shut_down_ = true;
  }

  // Releases the buffers that the gateway no longer uses. After `shut_down` no driver thread does this work,
  // so call this before checking the state of a buffer.
  void release_after_shutdown() {
    if (shut_down_ && !inherited_) {
      const std::lock_guard driver(driver_mutex_);
      release_lost_sessions();
    }
  }

  // Closes the transport in a forked child. The parent's other threads may have been changing any member at
  // the time of the fork. The members that the child still uses are therefore reconstructed without being
  // destroyed, and the owner must never destroy the transport.
  void close_after_fork() {
    closed_ = true;
    inherited_ = true;
    for (const int fd : {commands_.fd(), completions.fd()}) {
      ::close(fd);
    }
    std::construct_at(&commands_, -1);
    std::construct_at(&completions, -1);
    std::construct_at(&diagnostics);
    std::construct_at(&quarantine);
  }

 private:
  using Command = std::function<void()>;
  enum class Wakeup : uint8_t { other, watched, signal };

  // If a reply is this long overdue, the gateway is considered hung, and not just delayed by scheduling.
  static constexpr Seconds overdue_grace = 0.5;
  static constexpr Seconds drain_timeout = 1;
  static constexpr Seconds min_takeover_delay = 0.01;
  static constexpr Seconds max_takeover_delay = 1;
  static constexpr pollfd no_fd{-1, 0, 0};

  // Queues a command for the driver. Returns false if the transport is closed.
  bool post(Command command, bool signal = true) {
    bool accepted = false;
    commands_.update([&](auto& commands) {
      accepted = !closed_;
      if (accepted) {
        commands.push_back(std::move(command));
      }
      return accepted && signal;
    });
    return accepted;
  }

  bool is_idle() const { return !session_ || session_->is_idle(); }
  bool has_news() const {
    return session_ended_ || diagnostics.has_log() || (drain_deadline_ < never && !session_);
  }

  // Runs `step`, and closes the session if `step` throws.
  template <typename Step>
  void guard(Step step) {
    try {
      step();
    } catch (const Error& error) {
      disconnect(error);
    } catch (const std::system_error& error) {
      disconnect({ErrorKind::unavailable, "cannot reach gateway at " + address_ + ": " + error.what()});
    } catch (const std::exception& error) {
      disconnect({ErrorKind::unavailable, std::string("internal client error: ") + error.what()});
    }
  }

  // Runs commands and timers, and sends frames. Returns the time at which to run again.
  Seconds advance() {
    for (const Command& command : commands_.take(std::exchange(signalled_, false))) {
      guard(command);
    }
    Seconds wake_at = never;
    if (session_) {
      guard([&] { wake_at = advance_session(now()); });
    }
    return wake_at;
  }

  Seconds advance_session(Seconds time) {
    if (time >= session_->next_deadline()) {
      session_->expire(time);
    }
    const bool more = session_->send();
    if (drain_deadline_ < never && (time >= drain_deadline_ || session_->is_drained())) {
      throw closed_error();
    }
    Seconds wake_at = more ? time : overdue_since + overdue_grace;
    if (!more && time >= wake_at) {
      const Error error{ErrorKind::unavailable, "gateway at " + address_ + " is not responding"};
      diagnostics.record_outage(error);
      session_->fail(error, true);
      // Keep the session open while the gateway uses the caller's memory. If the gateway resumes, an open
      // session releases each buffer separately, whereas a closed session must wait for the slowest card.
      wake_at = session_->holds_caller_memory() ? never : overdue_since + unresponsive_timeout_;
      if (time >= wake_at) {
        throw Error(error);
      }
    }
    return std::min({wake_at, session_->next_deadline(), drain_deadline_});
  }

  std::vector<pollfd> poll_set(pollfd watched, short socket_events) const {
    std::vector<pollfd> fds{
        watched, {commands_.fd(), POLLIN, 0}, {session_ ? session_->socket() : -1, socket_events, 0}};
    for (const auto& lost : lost_sessions_) {
      std::ranges::copy(lost->release_watch().events(), std::back_inserter(fds));
    }
    return fds;
  }

  // Waits for events and handles them. The caller must run `advance` before it releases `driver_mutex_`.
  Wakeup poll(Seconds until, pollfd watched) {
    enum : uint8_t { watched_fd, command_fd, socket_fd, first_release_fd };
    std::vector<pollfd> fds =
        poll_set(watched, session_ && session_->has_unsent() ? POLLIN | POLLOUT : POLLIN);
    const timespec timeout = time_until(until);
    if (ppoll(fds.data(), fds.size(), &timeout, nullptr) < 0) {
      return Wakeup::signal;
    }
    signalled_ = fds[command_fd].revents != 0;
    if (std::any_of(fds.begin() + first_release_fd, fds.end(), [](pollfd fd) { return fd.revents != 0; })) {
      release_lost_sessions();
    }
    if ((fds[socket_fd].revents & ~POLLOUT) != 0) {
      guard([this] {
        session_->receive();
        diagnostics.record_recovery(address_);
      });
    }
    return fds[watched_fd].revents != 0 ? Wakeup::watched : Wakeup::other;
  }

  void release_lost_sessions() {
    lost_sessions_.remove_if([](const auto& session) { return session->try_release(); });
  }

  // Starts the call in the session, or completes the call immediately if it is empty or cannot be sent.
  void start(const CallPtr& call) {
    if (call->opcode == Opcode::clear) {
      // A namespace's clear includes its tenants.
      std::erase_if(last_clears_,
                    [&](const auto& item) { return item.second->confirmed || call->tenant.empty(); });
      last_clears_[call->tenant] = call;
    }
    if (!call->tenant.empty() && session_ && !session_->knows_tenants()) {
      // The namespace must not stand in for the tenant, because the tenant's clear would miss its blocks.
      const Error error{ErrorKind::incompatible,
                        "the gateway at " + address_ + " does not support tenants; upgrade it"};
      diagnostics.record_error(error);
      diagnostics.count_and_log_once(Counter::refused, 1,
                                     "Not caching the blocks of tenants: ", error.message);
      finish(call, error);
    } else if (call->opcode == Opcode::clear) {
      if (session_) {
        session_->start(call);
      } else {
        finish(call, Error{ErrorKind::unavailable, "not connected; the clear runs on reconnection"});
      }
    } else if (call->count == 0) {
      finish(call);
    } else if (!connected()) {
      diagnostics.count(Counter::unavailable);
      const auto cause = closed_ ? closed_error() : diagnostics.last_error();
      finish(call, Error{ErrorKind::unavailable, cause ? cause->message : "not connected yet"});
    } else if (session_->pending() >= max_calls) {
      const Error error{ErrorKind::refused,
                        std::to_string(max_calls) + " requests are pending; wait for some to complete"};
      diagnostics.record_error(error);
      diagnostics.count_and_log_once(Counter::refused, 1, "Request not sent: ", error.message);
      finish(call, error);
    } else {
      session_->start(call);
    }
  }

  void disconnect(const Error& error) {
    if (!closed_) {
      diagnostics.record_outage(error);
      diagnostics.count(Counter::protocol_errors, error.kind == ErrorKind::protocol);
      diagnostics.count(Counter::sessions_lost, session_ != nullptr);
    }
    if (auto session = std::move(session_)) {
      // shutdown() closes the session at the gateway even if a forked child has a copy of the socket. It must
      // precede the change to `overdue_since`, because the I/O thread closes the socket as soon as
      // `has_session` is false.
      ::shutdown(session->socket(), SHUT_RDWR);
      overdue_since = -never;
      session_ended_ = true;
      session->close(error);
      if (session->holds_caller_memory()) {
        lost_sessions_.push_back(std::move(session));
      }
    }
  }

  const std::string address_;
  const Seconds timeout_;
  const Seconds unresponsive_timeout_;
  Mailbox<Command> commands_{open_eventfd()};
  std::atomic<bool> closed_ = false;
  std::atomic<bool> inherited_ = false;  // True in a forked child.
  std::atomic<bool> shut_down_ = false;

  std::mutex driver_mutex_;  // Guards the members below.
  std::vector<Region> regions_;
  std::unique_ptr<Session> session_;
  // Closed sessions whose region memory may still be in use by a card.
  std::list<std::unique_ptr<Session>> lost_sessions_;
  std::map<std::string, CallPtr> last_clears_;  // By tenant. A new session repeats the unconfirmed ones.
  std::string announcement_;
  Seconds drain_deadline_ = never;
  bool session_ended_ = false;  // True if a session has closed since `run` last returned.
  bool signalled_ = false;      // The last `poll` found the eventfd of `commands_` readable.
};

}  // namespace akv::client
