# One card that belongs to this gateway alone.
storage_devices:
  - {serial: L0P0, nqn: "nqn.2024-01.com.example:L0P0", traddr: 192.0.2.10, trsvcid: 4420}
shared_storage: false
# Deletes every key on the card each time akv-dataplane starts. With 0, the cache survives restarts.
start_clean: 1
thread_pool_size: auto
core_list: auto
