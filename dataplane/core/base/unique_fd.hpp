// RAII wrapper for a file descriptor.
#pragma once

#include <unistd.h>

#include <span>
#include <string>
#include <utility>
#include <vector>

namespace akv {

class UniqueFd {
 public:
  UniqueFd() noexcept = default;
  explicit UniqueFd(int fd) noexcept : fd_(fd) {}
  UniqueFd(UniqueFd&& other) noexcept : fd_(std::exchange(other.fd_, -1)) {}
  UniqueFd& operator=(UniqueFd&& other) noexcept {
    if (this != &other) reset(std::exchange(other.fd_, -1));
    return *this;
  }
  UniqueFd(const UniqueFd&) = delete;
  UniqueFd& operator=(const UniqueFd&) = delete;
  ~UniqueFd() { reset(); }

  [[nodiscard]] int get() const noexcept { return fd_; }
  [[nodiscard]] explicit operator bool() const noexcept { return fd_ >= 0; }
  [[nodiscard]] int release() noexcept { return std::exchange(fd_, -1); }
  // close() is not retried on EINTR, because Linux has already released the descriptor.
  void reset(int fd = -1) noexcept {
    const int old = std::exchange(fd_, fd);
    if (old >= 0) ::close(old);
  }

 private:
  int fd_{-1};
};

// Returns a path through which the file of `fd` can be opened again, even if that file has no name.
[[nodiscard]] inline std::string path_of_descriptor(int fd) {
  return "/proc/self/fd/" + std::to_string(fd);
}

// Returns the numbers of `descriptors`, which remain their owners.
[[nodiscard]] inline std::vector<int> numbers_of(std::span<const UniqueFd> descriptors) {
  std::vector<int> numbers;
  numbers.reserve(descriptors.size());
  for (const UniqueFd& descriptor : descriptors)
    numbers.push_back(descriptor.get());
  return numbers;
}

}  // namespace akv
