// `--discard-blocks`: a card formats drives that hold values only if the user has confirmed that one change.
#pragma once

#include <span>
#include <stdexcept>
#include <string>
#include <utility>
#include <vector>

#include "softcard/cli/serve.hpp"
#include "softcard/store/loss.hpp"

namespace akv::softcard {

// The message says what would be lost, and how to confirm the change.
class UnconfirmedLoss : public std::runtime_error {
 public:
  UnconfirmedLoss(const std::string& message, std::string token, std::vector<Loss> losses)
      : std::runtime_error(message), token_(std::move(token)), losses_(std::move(losses)) {}

  [[nodiscard]] const std::string& token() const noexcept { return token_; }
  [[nodiscard]] const std::vector<Loss>& losses() const noexcept { return losses_; }

 private:
  std::string token_;
  std::vector<Loss> losses_;
};

// Throws UnconfirmedLoss, unless the drives hold no values or `tokens` has the token of this change. The
// token depends on the drives' salt, which changes with each format, so it cannot confirm a later change.
void require_confirmation(const CardFileSpec& spec, std::span<const Loss> losses,
                          std::span<const std::string> tokens);

// Returns the options with which the card keeps the values of `loss`, if its drives, its sizes, RDMA or a
// first maximum age were the cause.
[[nodiscard]] ServeOptions previous_layout(ServeOptions options, const Loss& loss);

// Returns true if a service manager or a container runtime has started this process, and would restart it
// after a refusal. controlplane/server/unattended.py has the same rule.
[[nodiscard]] bool is_unattended();

}  // namespace akv::softcard
