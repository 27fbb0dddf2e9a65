// A library for LD_PRELOAD that makes every RDMA device report that it has no type 2 memory windows.
#include <infiniband/verbs.h>

int ibv_query_device(ibv_context* context, ibv_device_attr* attributes) {
  ibv_device_attr_ex extended{};
  const int result = ibv_query_device_ex(context, nullptr, &extended);
  *attributes = extended.orig_attr;
  attributes->device_cap_flags &= ~unsigned{IBV_DEVICE_MEM_WINDOW_TYPE_2A | IBV_DEVICE_MEM_WINDOW_TYPE_2B};
  return result;
}
