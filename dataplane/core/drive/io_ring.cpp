#include "drive/io_ring.hpp"

#include <liburing.h>
#include <poll.h>

#include <algorithm>
#include <cerrno>
#include <system_error>

#include "base/events.hpp"

namespace akv {

void log_io_uring_unavailable(const std::system_error& error) {
  log_event(
      Level::warning, "io_uring_unavailable",
      {{"reason", error.what()},
       {"fix", "for the drives' full speed, use Linux 5.12 or later and allow the io_uring system calls"}});
}

std::unique_ptr<IoRing> IoRing::create(std::size_t drives) {
  try {
    return std::make_unique<IoRing>(static_cast<unsigned>(drives) * kDepthPerDrive);
  } catch (const std::system_error& error) {
    log_io_uring_unavailable(error);
    return nullptr;
  }
}

// Each entry is submitted at once, so only the completion queue needs the full depth.
IoRing::IoRing(unsigned depth) : ring_(std::make_unique<io_uring>()), depth_(depth) {
  io_uring_params parameters{};
  parameters.flags = IORING_SETUP_CQSIZE;
  parameters.cq_entries = 2 * depth;
  if (const int result =
          ::io_uring_queue_init_params(std::min(depth, kDepthPerDrive), ring_.get(), &parameters);
      result < 0)
    throw std::system_error(-result, std::generic_category(), "io_uring_setup");
  // Test io_uring_enter as well, because a seccomp profile may refuse it while allowing io_uring_setup.
  const bool recent = (ring_->features & IORING_FEAT_NATIVE_WORKERS) != 0;
  const int result = recent ? ::io_uring_get_events(ring_.get()) : -ENOSYS;
  if (result >= 0) return;
  ::io_uring_queue_exit(ring_.get());
  throw std::system_error(-result, std::generic_category(), "io_uring_enter");
}

IoRing::~IoRing() {
  ::io_uring_queue_exit(ring_.get());
}

void IoRing::register_files(std::span<const int> files) {
  const int result =
      ::io_uring_register_files(ring_.get(), files.data(), static_cast<unsigned>(files.size()));
  if (result < 0) throw std::system_error(-result, std::generic_category(), "io_uring_register");
  has_registered_files_ = true;
}

int IoRing::fd() const noexcept {
  return ring_->ring_fd;
}

bool IoRing::submit(bool writing, int file, std::uint64_t offset, std::span<const iovec> vectors,
                    void* tag) noexcept {
  if (::io_uring_sq_ready(ring_.get()) > 0) ::io_uring_submit(ring_.get());
  io_uring_sqe* const entry = in_flight_ < depth_ ? ::io_uring_get_sqe(ring_.get()) : nullptr;
  if (entry == nullptr) return false;
  ::io_uring_prep_rw(writing ? IORING_OP_WRITEV : IORING_OP_READV, entry, file, vectors.data(),
                     static_cast<unsigned>(vectors.size()), offset);
  // Without IOSQE_ASYNC, the calling thread issues the I/O itself, and can block on file system metadata or
  // in the software RAID driver (md).
  ::io_uring_sqe_set_flags(entry, IOSQE_ASYNC | (has_registered_files_ ? IOSQE_FIXED_FILE : 0U));
  ::io_uring_sqe_set_data(entry, tag);
  ++in_flight_;
  ::io_uring_submit(ring_.get());
  if (::io_uring_sq_ready(ring_.get()) == 0) return true;
  --in_flight_;
  // The kernel did not consume the entry, and a queued entry cannot be withdrawn. Turn it into a no-op, which
  // the next call submits.
  ::io_uring_prep_nop(entry);
  ::io_uring_sqe_set_data(entry, nullptr);
  return false;
}

std::optional<IoRing::Completion> IoRing::poll() noexcept {
  io_uring_cqe* entry = nullptr;
  while (::io_uring_peek_cqe(ring_.get(), &entry) == 0) {
    const Completion completion{::io_uring_cqe_get_data(entry), entry->res};
    ::io_uring_cqe_seen(ring_.get(), entry);
    if (completion.tag == nullptr) continue;
    --in_flight_;
    return completion;
  }
  return std::nullopt;
}

IoRing::Completion IoRing::wait() noexcept {
  while (true) {
    if (const auto completion = poll()) return *completion;
    pollfd readable{.fd = fd(), .events = POLLIN, .revents = 0};
    ::poll(&readable, 1, -1);
  }
}

}  // namespace akv
