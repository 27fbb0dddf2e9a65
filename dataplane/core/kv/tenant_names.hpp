// A tenant is a child of its namespace. Its full name joins both names, and stands for the tenant wherever a
// namespace's name can. controlplane/model/namespace_names.py has the same rule.
#pragma once

#include <string>
#include <string_view>

namespace akv::kv {

inline constexpr char kTenantSeparator = '\x1f';

[[nodiscard]] inline std::string full_name(std::string_view name, std::string_view tenant) {
  std::string full(name);
  if (!tenant.empty()) full.append(1, kTenantSeparator).append(tenant);
  return full;
}

// Returns the namespace of a tenant's full name. A namespace's own name is returned unchanged.
[[nodiscard]] constexpr std::string_view namespace_of(std::string_view name) noexcept {
  return name.substr(0, name.find(kTenantSeparator));
}

[[nodiscard]] constexpr bool is_tenant(std::string_view name) noexcept {
  return name.find(kTenantSeparator) != std::string_view::npos;
}

}  // namespace akv::kv
