// NVMe command handlers. Each completes its command through the connection, immediately or asynchronously.
#pragma once

#include <cstdint>

#include "nvme/command.hpp"
#include "softcard/common/value.hpp"

namespace akv::softcard {

class Connection;
class Target;
struct BufferedCommand;
struct Request;

// Handles a command on a queue that has no controller yet. Rejects everything except Connect.
void execute_unconnected(Connection& connection, const Request& request);
// Handles Authentication Send and Receive, and rejects other commands. `connection.handshake()` must not be
// null.
void execute_authentication(Connection& connection, const Request& request);
void execute_admin(Connection& connection, const Request& request);
void execute_io(Connection& connection, const Request& request);

[[nodiscard]] bool is_local_store(const nvme::Sqe& sqe);
// Returns true if `sqe` is a well-formed Store whose value is exactly `bytes` of in-capsule data.
[[nodiscard]] bool is_valid_in_capsule_store(const Target& target, const nvme::Sqe& sqe, std::uint32_t bytes);

// Writes a fully received value. `in_capsule` is false if the card has fetched the value itself.
void finish_store(Connection& connection, const BufferedCommand& store, Value value, bool in_capsule);
// Copies and then writes the value of a local write whose buffer has been reserved.
void execute_local_store(Connection& connection, BufferedCommand store);
// Runs a Retrieve or List whose buffer has been reserved.
void execute_read(Connection& connection, const BufferedCommand& read);

// Fabrics commands on a connected queue (NVMe Base 2.0, 6).
void execute_fabrics(Connection& connection, const Request& request);

// Identify (Base 2.0, 5.17).
void execute_identify(Connection& connection, const Request& request);

}  // namespace akv::softcard
