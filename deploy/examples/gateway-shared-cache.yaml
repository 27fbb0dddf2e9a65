# A fixed list of up to 64 cards. Gateways with the same list and the same num_dbs share their blocks.
storage_devices:
  - {serial: L0P0, nqn: "nqn.2024-01.com.example:L0P0", traddr: storage-1, trsvcid: 4420}
  - {serial: L1P0, nqn: "nqn.2024-01.com.example:L1P0", traddr: storage-2, trsvcid: 4420}
shared_storage: true
num_dbs: 128
thread_pool_size: auto
core_list: auto
