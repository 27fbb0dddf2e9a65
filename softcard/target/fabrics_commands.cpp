// Fabrics commands (NVMe Base 2.0, 6): Connect, Authentication Send and Receive, Property Get and Set.
#include <algorithm>
#include <optional>
#include <stdexcept>
#include <string>

#include "nvme/connect.hpp"
#include "softcard/target/commands.hpp"
#include "softcard/target/connection.hpp"
#include "softcard/target/controller.hpp"
#include "softcard/target/target.hpp"

namespace akv::softcard {
namespace {

using nvme::FabricsType;
using nvme::Status;

struct ConnectError {
  Status status;
  std::uint32_t result{0};
};

ConnectError bad_data(std::size_t offset) {
  return {nvme::dnr(nvme::kConnectInvalidParameters), nvme::connect_bad_data(offset)};
}

ConnectError bad_command(std::size_t offset) {
  return {nvme::dnr(nvme::kConnectInvalidParameters), nvme::connect_bad_command(offset)};
}

FabricsType type_of(const nvme::Sqe& sqe) {
  return static_cast<FabricsType>(sqe.nsid & 0xFFU);
}

// Checks common to admin and I/O queue Connect (6.3).
std::optional<ConnectError> check_connect(const CardConfig& config, const nvme::ConnectCommand& command,
                                          const nvme::ConnectData& data) {
  if (command.recfmt != 0) return ConnectError{nvme::dnr(nvme::kConnectIncompatibleFormat)};
  if (nvme::get_nqn(data.subnqn) != config.nqn) return bad_data(offsetof(nvme::ConnectData, subnqn));
  if (nvme::get_nqn(data.hostnqn).empty()) return bad_data(offsetof(nvme::ConnectData, hostnqn));
  if (command.sqsize == 0 || command.sqsize >= kMaxQueueEntries)
    return bad_command(nvme::kConnectSqsizeOffset);
  return std::nullopt;
}

std::optional<ConnectError> connect_admin(Connection& connection, const nvme::ConnectCommand& command,
                                          const nvme::ConnectData& data, bool sq_flow_control) {
  if (data.cntlid != nvme::kDynamicController) return bad_data(offsetof(nvme::ConnectData, cntlid));
  const auto controller = connection.target().create_controller(data, connection);
  if (controller == nullptr) return ConnectError{nvme::kConnectControllerBusy};
  controller->set_keep_alive(command.kato_ms, connection.target().reactor().now());
  connection.attach(controller, 0, static_cast<std::uint16_t>(command.sqsize + 1), sq_flow_control);
  return std::nullopt;
}

std::optional<ConnectError> connect_io(Connection& connection, const nvme::ConnectCommand& command,
                                       const nvme::ConnectData& data, bool sq_flow_control) {
  const auto controller = connection.target().find_controller(data.cntlid);
  if (controller == nullptr) return bad_data(offsetof(nvme::ConnectData, cntlid));
  if (!controller->same_host(data)) return bad_data(offsetof(nvme::ConnectData, hostnqn));
  if (!controller->csts().ready()) return ConnectError{nvme::dnr(nvme::kCommandSequenceError)};
  if (command.qid > controller->granted_queues()) return bad_command(nvme::kConnectQidOffset);
  if (auto* const previous = controller->queue(command.qid)) {
    if (!previous->has_ended()) return ConnectError{nvme::dnr(nvme::kCommandSequenceError)};
    connection.target().disconnect(*previous, "closed by the host");
  }
  controller->add_queue(command.qid, connection);
  connection.attach(controller, command.qid, static_cast<std::uint16_t>(command.sqsize + 1), sq_flow_control);
  return std::nullopt;
}

void connect(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  const auto fail = [&](const ConnectError& error) {
    connection.respond(sqe.cid, error.status, error.result);
  };
  if (sqe.sgl.identifier != nvme::kSglInCapsule) return fail({nvme::dnr(nvme::kSglTypeInvalid)});
  if (sqe.sgl.length != sizeof(nvme::ConnectData) || request.view().size() != sizeof(nvme::ConnectData)) {
    return fail({nvme::dnr(nvme::kDataSglLengthInvalid)});
  }
  const auto command = nvme::parse_connect(sqe);
  const auto data = nvme::read_wire<nvme::ConnectData>(request.view());
  const bool flow_control = (command.cattr & nvme::kConnectDisableSqFlow) == 0;
  auto error = check_connect(connection.target().config(), command, data);
  if (!error && !connection.may_connect()) error = ConnectError{nvme::kConnectControllerBusy};
  if (!error) {
    error = command.qid == 0 ? connect_admin(connection, command, data, flow_control)
                             : connect_io(connection, command, data, flow_control);
  }
  if (error) return fail(*error);
  std::uint32_t result = connection.controller()->cntlid();
  // I/O queues must also authenticate, because the fields that bind a queue to its controller are sent in
  // clear text.
  if (const CardConfig& config = connection.target().config(); !config.secrets.hosts.empty()) {
    connection.require_authentication({config.secrets, std::string(nvme::get_nqn(data.hostnqn)), config.nqn});
    result |= nvme::kConnectAuthenticationRequired;
  }
  connection.establish();
  connection.respond(sqe.cid, nvme::kSuccess, result);
}

bool is_authentication(const nvme::Sqe& sqe) {
  return sqe.opcode == nvme::kFabricsOpcode && (type_of(sqe) == FabricsType::authentication_send ||
                                                type_of(sqe) == FabricsType::authentication_receive);
}

void authentication_send(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  if (sqe.sgl.identifier != nvme::kSglInCapsule)
    return connection.respond(sqe.cid, nvme::dnr(nvme::kSglTypeInvalid));
  if (request.view().size() < sqe.cdw11)
    return connection.respond(sqe.cid, nvme::dnr(nvme::kDataSglLengthInvalid));
  auto& handshake = *connection.handshake();
  const bool had_failed = handshake.failure().has_value();
  const auto started = Clock::now();
  try {
    handshake.receive(request.view().first(sqe.cdw11));
  } catch (const std::runtime_error& error) {
    return connection.close(error.what());
  }
  connection.charge_handshake(Clock::now() - started);
  if (const auto failure = handshake.failure(); failure && !had_failed)
    connection.target().count_authentication_failure(connection, to_string(*failure));
  connection.establish();
  // This command succeeds even if authentication failed. The next Authentication Receive reports the failure.
  connection.respond(sqe.cid, nvme::kSuccess);
}

// Hosts expect their whole buffer to be written, so the message is padded with zeros.
void authentication_receive(Connection& connection, const nvme::Sqe& sqe) {
  if (sqe.sgl.identifier != nvme::kSglTransport)
    return connection.respond(sqe.cid, nvme::dnr(nvme::kSglTypeInvalid));
  if (sqe.sgl.length < sqe.cdw11) return connection.respond(sqe.cid, nvme::dnr(nvme::kDataSglLengthInvalid));
  auto message = connection.handshake()->next_message();
  message.resize(sqe.cdw11);
  auto owner = allocate_bytes(message.size());
  const std::span<std::byte> bytes(owner.get(), message.size());
  std::ranges::copy(message, bytes.begin());
  connection.respond_data(sqe.cid, {.owner = std::move(owner), .bytes = bytes});
}

std::optional<std::uint64_t> read_property(const Controller& controller,
                                           const nvme::PropertyCommand& command) {
  const auto property = static_cast<nvme::Property>(command.offset);
  if (command.eight_bytes != (property == nvme::Property::cap)) return std::nullopt;
  switch (property) {
    case nvme::Property::cap:
      return controller.cap().raw;
    case nvme::Property::vs:
      return nvme::kVersion20;
    case nvme::Property::cc:
      return controller.cc().raw;
    case nvme::Property::csts:
      return controller.csts().raw;
    case nvme::Property::nssr:
      break;
  }
  return std::nullopt;
}

void property_get(Connection& connection, const Request& request) {
  const auto value = read_property(*connection.controller(), nvme::parse_property(request.sqe));
  if (!value) return connection.respond(request.sqe.cid, nvme::dnr(nvme::kInvalidField));
  connection.respond(request.sqe.cid, nvme::kSuccess, *value);
}

void property_set(Connection& connection, const Request& request) {
  const auto command = nvme::parse_property(request.sqe);
  if (command.eight_bytes || command.offset != static_cast<std::uint32_t>(nvme::Property::cc)) {
    return connection.respond(request.sqe.cid, nvme::dnr(nvme::kInvalidField));
  }
  auto& controller = *connection.controller();
  const auto change = controller.write_cc(static_cast<std::uint32_t>(command.value));
  if (change == Controller::CcChange::reset) connection.target().close_io_queues(controller);
  connection.respond(request.sqe.cid, nvme::kSuccess);
}

}  // namespace

void execute_unconnected(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  if (sqe.opcode != nvme::kFabricsOpcode || type_of(sqe) != FabricsType::connect) {
    return connection.respond(sqe.cid, nvme::dnr(nvme::kCommandSequenceError));
  }
  connect(connection, request);
}

void execute_authentication(Connection& connection, const Request& request) {
  const auto& sqe = request.sqe;
  if (!is_authentication(sqe)) return connection.respond(sqe.cid, nvme::dnr(nvme::kAuthenticationRequired));
  if (sqe.cdw10 != nvme::dhchap::kProtocolSelector || sqe.cdw11 == 0 || sqe.cdw11 > kAdminInCapsuleBytes)
    return connection.respond(sqe.cid, nvme::dnr(nvme::kInvalidField));
  if (type_of(sqe) == FabricsType::authentication_send) return authentication_send(connection, request);
  authentication_receive(connection, sqe);
}

void execute_fabrics(Connection& connection, const Request& request) {
  if (is_authentication(request.sqe) && connection.handshake() != nullptr)
    return execute_authentication(connection, request);
  const auto cid = request.sqe.cid;
  const auto type = type_of(request.sqe);
  if (type == FabricsType::connect) return connection.respond(cid, nvme::dnr(nvme::kCommandSequenceError));
  if (connection.qid() != 0) return connection.respond(cid, nvme::dnr(nvme::kInvalidField));
  if (type == FabricsType::property_get) return property_get(connection, request);
  if (type == FabricsType::property_set) return property_set(connection, request);
  connection.respond(cid, nvme::dnr(nvme::kInvalidField));
}

}  // namespace akv::softcard
