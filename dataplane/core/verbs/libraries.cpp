#include "verbs/libraries.hpp"

#include <dlfcn.h>
#include <infiniband/verbs.h>
#include <rdma/rdma_cma.h>

#include <cerrno>
#include <string>
#include <system_error>

namespace akv::verbs {
namespace {

[[noreturn]] void throw_unusable(const std::string& reason) {
  throw std::system_error(ELIBACC, std::generic_category(),
                          "RDMA needs rdma-core 28 or newer (" + reason +
                              "); install librdmacm1 and ibverbs-providers, or librdmacm on RHEL");
}

void* find_symbol(const char* name) {
  load_libraries();
  // Search the global scope, so that LD_PRELOAD works as it would if the libraries were linked.
  void* const symbol = ::dlsym(RTLD_DEFAULT, name);
  if (symbol == nullptr) throw_unusable(std::string(name) + " is missing");
  return symbol;
}

// Calls the function `name` in the host's RDMA libraries. The function has the same type as `Stub`.
template <auto Stub>
auto call_host(const char* name, auto... arguments) {
  static const auto function = reinterpret_cast<decltype(Stub)>(find_symbol(name));
  return function(arguments...);
}

}  // namespace

void load_libraries() {
  for (const char* name : {"libibverbs.so.1", "librdmacm.so.1"}) {
    // NOLINTNEXTLINE(concurrency-mt-unsafe): glibc keeps the message per thread.
    if (::dlopen(name, RTLD_NOW | RTLD_GLOBAL) == nullptr) throw_unusable(::dlerror());
  }
}

}  // namespace akv::verbs

// One stub for each library function that akv uses. A missing stub causes a link error. Posting and polling
// need no stubs, because the headers call the provider directly. The stubs have hidden visibility, so that
// dlsym() and other libraries find the real functions.
#define AKV_STUB extern "C" [[gnu::visibility("hidden")]]
using akv::verbs::call_host;

AKV_STUB void ibv_ack_cq_events(ibv_cq* cq, unsigned nevents) {
  call_host<ibv_ack_cq_events>(__func__, cq, nevents);
}

AKV_STUB ibv_pd* ibv_alloc_pd(ibv_context* context) {
  return call_host<ibv_alloc_pd>(__func__, context);
}

AKV_STUB ibv_comp_channel* ibv_create_comp_channel(ibv_context* context) {
  return call_host<ibv_create_comp_channel>(__func__, context);
}

AKV_STUB ibv_cq* ibv_create_cq(ibv_context* context, int cqe, void* cq_context, ibv_comp_channel* channel,
                               int comp_vector) {
  return call_host<ibv_create_cq>(__func__, context, cqe, cq_context, channel, comp_vector);
}

AKV_STUB int ibv_dereg_mr(ibv_mr* mr) {
  return call_host<ibv_dereg_mr>(__func__, mr);
}

AKV_STUB int ibv_destroy_comp_channel(ibv_comp_channel* channel) {
  return call_host<ibv_destroy_comp_channel>(__func__, channel);
}

AKV_STUB int ibv_destroy_cq(ibv_cq* cq) {
  return call_host<ibv_destroy_cq>(__func__, cq);
}

AKV_STUB int ibv_get_cq_event(ibv_comp_channel* channel, ibv_cq** cq, void** cq_context) {
  return call_host<ibv_get_cq_event>(__func__, channel, cq, cq_context);
}

AKV_STUB int ibv_query_device(ibv_context* context, ibv_device_attr* device_attr) {
  return call_host<ibv_query_device>(__func__, context, device_attr);
}

// The parentheses avoid the macro of the same name.
AKV_STUB ibv_mr*(ibv_reg_mr)(ibv_pd * pd, void* addr, size_t length, int access) {
  return call_host<ibv_reg_mr>(__func__, pd, addr, length, access);
}

AKV_STUB ibv_mr* ibv_reg_mr_iova2(ibv_pd* pd, void* addr, size_t length, uint64_t iova, unsigned access) {
  return call_host<ibv_reg_mr_iova2>(__func__, pd, addr, length, iova, access);
}

AKV_STUB const char* ibv_wc_status_str(ibv_wc_status status) {
  return call_host<ibv_wc_status_str>(__func__, status);
}

AKV_STUB int rdma_accept(rdma_cm_id* id, rdma_conn_param* conn_param) {
  return call_host<rdma_accept>(__func__, id, conn_param);
}

AKV_STUB int rdma_ack_cm_event(rdma_cm_event* event) {
  return call_host<rdma_ack_cm_event>(__func__, event);
}

AKV_STUB int rdma_bind_addr(rdma_cm_id* id, sockaddr* addr) {
  return call_host<rdma_bind_addr>(__func__, id, addr);
}

AKV_STUB int rdma_connect(rdma_cm_id* id, rdma_conn_param* conn_param) {
  return call_host<rdma_connect>(__func__, id, conn_param);
}

AKV_STUB rdma_event_channel* rdma_create_event_channel() {
  return call_host<rdma_create_event_channel>(__func__);
}

AKV_STUB int rdma_create_id(rdma_event_channel* channel, rdma_cm_id** id, void* context, rdma_port_space ps) {
  return call_host<rdma_create_id>(__func__, channel, id, context, ps);
}

AKV_STUB int rdma_create_qp(rdma_cm_id* id, ibv_pd* pd, ibv_qp_init_attr* qp_init_attr) {
  return call_host<rdma_create_qp>(__func__, id, pd, qp_init_attr);
}

AKV_STUB void rdma_destroy_event_channel(rdma_event_channel* channel) {
  call_host<rdma_destroy_event_channel>(__func__, channel);
}

AKV_STUB int rdma_destroy_id(rdma_cm_id* id) {
  return call_host<rdma_destroy_id>(__func__, id);
}

AKV_STUB void rdma_destroy_qp(rdma_cm_id* id) {
  call_host<rdma_destroy_qp>(__func__, id);
}

AKV_STUB int rdma_disconnect(rdma_cm_id* id) {
  return call_host<rdma_disconnect>(__func__, id);
}

AKV_STUB const char* rdma_event_str(rdma_cm_event_type event) {
  return call_host<rdma_event_str>(__func__, event);
}

AKV_STUB void rdma_free_devices(ibv_context** list) {
  call_host<rdma_free_devices>(__func__, list);
}

AKV_STUB int rdma_get_cm_event(rdma_event_channel* channel, rdma_cm_event** event) {
  return call_host<rdma_get_cm_event>(__func__, channel, event);
}

AKV_STUB ibv_context** rdma_get_devices(int* num_devices) {
  return call_host<rdma_get_devices>(__func__, num_devices);
}

AKV_STUB __be16 rdma_get_src_port(rdma_cm_id* id) {
  return call_host<rdma_get_src_port>(__func__, id);
}

AKV_STUB int rdma_listen(rdma_cm_id* id, int backlog) {
  return call_host<rdma_listen>(__func__, id, backlog);
}

AKV_STUB int rdma_migrate_id(rdma_cm_id* id, rdma_event_channel* channel) {
  return call_host<rdma_migrate_id>(__func__, id, channel);
}

AKV_STUB int rdma_reject(rdma_cm_id* id, const void* private_data, uint8_t private_data_len) {
  return call_host<rdma_reject>(__func__, id, private_data, private_data_len);
}

AKV_STUB int rdma_resolve_addr(rdma_cm_id* id, sockaddr* src_addr, sockaddr* dst_addr, int timeout_ms) {
  return call_host<rdma_resolve_addr>(__func__, id, src_addr, dst_addr, timeout_ms);
}

AKV_STUB int rdma_resolve_route(rdma_cm_id* id, int timeout_ms) {
  return call_host<rdma_resolve_route>(__func__, id, timeout_ms);
}
