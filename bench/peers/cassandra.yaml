# Template for a Cassandra benchmark node; the driver fills in the placeholders in braces. The settings follow
# Cassandra's `cassandra_latest.yaml`, which is faster than its upgrade-compatible defaults. All other
# settings keep their defaults.
cluster_name: kvbench
partitioner: org.apache.cassandra.dht.Murmur3Partitioner
num_tokens: 16
listen_address: "{host}"
rpc_address: "{host}"
storage_port: {storage_port}
native_transport_port: {cql_port}
endpoint_snitch: SimpleSnitch
seed_provider:
  - class_name: org.apache.cassandra.locator.SimpleSeedProvider
    parameters:
      - seeds: "127.0.0.1:{storage_port}"
data_file_directories: ["{folder}/data"]
commitlog_directory: "{folder}/commitlog"
hints_directory: "{folder}/hints"
saved_caches_directory: "{folder}/saved_caches"
cdc_raw_directory: "{folder}/cdc"
{commitlog_sync}
storage_compatibility_mode: NONE
sstable:
  selected_format: bti
memtable:
  configurations:
    default:
      class_name: TrieMemtable
memtable_allocation_type: offheap_objects
# Raised from 5 s and 2 s, because all nodes share one machine and a slow node should not count as failed.
read_request_timeout: 10s
write_request_timeout: 10s
# No rate limits for streaming, which only the case `rebuild` uses.
stream_throughput_outbound: 0MiB/s
inter_dc_stream_throughput_outbound: 0MiB/s
entire_sstable_stream_throughput_outbound: 0MiB/s
entire_sstable_inter_dc_stream_throughput_outbound: 0MiB/s
