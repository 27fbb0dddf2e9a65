// Control socket protocol: one request line ("stats", "stop" or "fault ...") and one JSON response line per
// connection.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <memory>
#include <nlohmann/json_fwd.hpp>
#include <string>

#include "base/reactor.hpp"
#include "base/unique_fd.hpp"

namespace akv::softcard {

class ControlServer final : private FdHandler {
 public:
  struct Commands {
    std::function<nlohmann::ordered_json()> stats;
    std::function<void()> stop;
    // Receives the text after "fault". May throw std::invalid_argument.
    std::function<nlohmann::ordered_json(const std::string&)> fault;
  };

  ControlServer(Reactor& reactor, UniqueFd listener, Commands commands);
  ~ControlServer();
  ControlServer(const ControlServer&) = delete;
  ControlServer& operator=(const ControlServer&) = delete;

 private:
  class Session;

  void on_events(std::uint32_t events) noexcept override;
  [[nodiscard]] std::string handle_request(const std::string& line) const;
  void close_session(int fd) noexcept;

  Reactor& reactor_;
  UniqueFd listener_;
  Commands commands_;
  std::map<int, std::unique_ptr<Session>> sessions_;
};

// Client side: sends `line` and returns the response. Throws std::runtime_error on failure or after 5 s.
[[nodiscard]] std::string control_request(int socket, const std::string& line);

}  // namespace akv::softcard
