# The ring, and the selection of a node (routing.md). E is the endpoint, and is not a member.

# Partition p belongs to member p mod 3. The comments give the partitions.
- name: routing, a key's partition is the top bits of its hash
  options: &unhedged {hedging: false}
  members: &three {A: {}, B: {}, C: {}}
  ring: {partitions: 1024, primaries: &alternating [[A], [B], [C]]}
  steps:
    - &reach_all {warm_up: {reaches: [A, B, C]}}
    - {call: {call: get, key: a}, requests: &at_c [{is: Get, at: C, reply: {}}]} # 560
    - {call: {call: get, key: b}, requests: *at_c} # 122
    - {call: {call: get, key: alice}, requests: &at_b [{is: Get, at: B, reply: {}}]} # 262
    - {call: {call: get, key: "user:42"}, requests: &at_a [{is: Get, at: A, reply: {}}]} # 15
    - {call: {call: get, key: cart/7}, requests: *at_c} # 860
    - {call: {call: get, key: a b}, requests: *at_c} # 173
    - {call: {call: get, key: é}, requests: *at_a} # 690
    - {call: {call: get, key: ключ}, requests: *at_b} # 571
    - {call: {call: get, key: 鍵}, requests: *at_b} # 625
    - {call: {call: get, key: "\U0001F511"}, requests: *at_a} # 1020
    - {call: {call: get, key: !bytes 300}, requests: *at_b} # 850

- name: routing, the default bucket is part of the hash
  options: {<<: *unhedged, bucket: default}
  members: *three
  ring: {partitions: 64, primaries: *alternating}
  steps: &default_bucket
    - *reach_all
    - {call: {call: get, key: a}, requests: *at_c} # 23
    - {call: {call: get, key: b}, requests: *at_b} # 28
    - {call: {call: get, key: c}, requests: *at_b} # 40
    - {call: {call: get, key: d}, requests: *at_a} # 15
    - {call: {call: get, key: e}, requests: *at_c} # 41
    - {call: {call: get, key: f}, requests: *at_a} # 24

- name: routing, the empty bucket is hashed as the default bucket
  options: {<<: *unhedged, bucket: ""}
  members: *three
  ring: {partitions: 64, primaries: *alternating}
  steps: *default_bucket

- name: routing, each partition has its own primaries
  options: {<<: *unhedged, bucket: carts}
  members: *three
  ring: {primaries: [[C, A], [B, C]]}
  steps:
    - *reach_all
    - call: {call: get, key: a} # 0
      requests:
        - {is: Get, at: C, fail: &transient {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: Get, at: A, fail: *transient}
        - &at_endpoint {is: Get, at: E, reply: {}}
    - call: {call: get, key: e} # 1
      requests: [{is: Get, at: B, fail: *transient}, {is: Get, at: C, fail: *transient}, *at_endpoint]

- name: routing, a request tries the primaries in order, then the endpoint, and starts over
  options: *unhedged
  members: *three
  ring: {primaries: [[B, A]]}
  steps:
    - warm_up: {route: [B, A, E]}
    - {call: {call: get, key: a}, times: 6, requests: *at_b}
    - call: {call: get, key: b}
      requests:
        - {is: Get, at: B, fail: *transient}
        - {is: Get, at: A, fail: *transient}
        - {is: Get, at: E, fail: *transient}
        - {is: Get, at: B, reply: {versions: [{value: x}]}}
      answer: {found: {values: [x]}}
    - counts: {opened: {A: 1, B: 1, C: 0}, closed: {A: 0, B: 0}}

- name: routing, primaries in the client's zone come first, except for conditional requests
  options: {<<: *unhedged, zone: west}
  members: &zones {A: {zone: east}, B: {zone: west}, C: {}, D: {zone: west}}
  ring: &four {primaries: [[A, B, C, D]]}
  steps:
    - warm_up: {route: [B, D, A, C, E]}
    - {call: {call: get, key: a}, times: 4, requests: *at_b}
    - {call: {call: add, key: a, value: x}, requests: [{is: Put, at: B, reply: {}}]}
    - {call: {call: put, key: a, value: x}, requests: [{is: Overwrite, at: B, reply: {}}]}
    - {call: {call: delete, key: a}, requests: [{is: Delete, at: B, reply: {}}]}
    - {call: {call: flag_enable, key: a}, requests: [{is: Update, at: B, reply: {}}]}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000, tolerance: 0.25}
      requests: [{is: GetAndTouch, at: B, reply: {}}]
    - {call: {call: get_and_touch, key: a, ttl_ms: 3000}, requests: [{is: GetAndTouch, at: A, reply: {}}]}
    - {call: {call: get_linearizable, key: a}, requests: [{is: GetLinearizable, at: A, reply: {}}]}
    - call: {call: create, key: a, value: x}
      requests:
        - {is: PutIf, at: A, fail: *transient}
        - {is: PutIf, at: B, fail: *transient}
        - {is: PutIf, at: C, reply: {written: {context: c1}}}
    - {call: {call: delete_if, key: a}, requests: [{is: DeleteIf, at: A, reply: {written: {}}}]}

- name: routing, a client without a zone does not prefer members without one
  options: *unhedged
  members: *zones
  ring: *four
  steps:
    - warm_up: {route: [A, B, C, D, E]}
    - {call: {call: get, key: a}, times: 4, requests: *at_a}

- name: routing, other requests go to the endpoint first
  options: *unhedged
  members: &one {A: {}}
  ring: &only_a {primaries: [[A]]}
  steps:
    - &reach_a {warm_up: {route: [A, E]}}
    - {call: {call: get_many, keys: [a]}, requests: [&batch {is: BatchGet, at: E, reply: {results: [{response: {}}]}}]}
    - call: {call: put_many, items: {a: x}}
      requests: [*batch, {is: BatchPut, at: E, reply: {results: [{response: {}}]}}]
    - {call: {call: keys, prefix: k}, requests: [{is: ListKeys, at: E, reply: {}}]}
    - {call: {call: ensure_bucket, conflict: lww}, requests: [{is: EnsureBucket, at: E, reply: {ttl_ms: 0}}]}

- name: routing, a client with routing off requests no ring
  options: {routing: false}
  members: *one
  ring: *only_a
  steps:
    - &unrouted {call: {call: get, key: a}, times: 30, requests: [*at_endpoint]}
    - counts: {rings: 0, opened: {A: 0}}

- name: routing, no call waits for the ring
  members: *one
  ring: {silent: true}
  steps:
    - &prompt {call: {call: get, key: a}, requests: [*at_endpoint], took_ms: [0, 10000]}
    - counts: {rings: 1}
    - *prompt

- name: routing, no call waits for a handshake
  members: {A: {handshake: {silent: true}}}
  ring: *only_a
  steps:
    - *prompt
    - warm_up: {opened: {A: 1}}
    - {<<: *prompt, times: 10}
    - counts: {opened: {A: 1}}

- name: routing, members that are unreachable or have no address are skipped
  options: *unhedged
  members: {A: {down: true}, B: {client_address: ""}, C: {}}
  ring: {primaries: [[A, B, C]]}
  steps:
    - warm_up: {route: [C, E]}
    - call: {call: add, key: a, value: x}
      times: 10
      requests: [{is: Put, at: C, fail: &denied {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer: &first_attempt {error: {reason: NOT_GRANTED, attempts: 1, outcome: not_applied}}

- name: routing, a client that reaches no member uses its endpoint
  members: {A: {down: true}, B: {down: true}}
  ring: {primaries: [[A, B]]}
  steps:
    # The failed handshakes make the ring suspect.
    - warm_up: {rings: !at_least 2}
    - &only_endpoint
      call: {call: add, key: a, value: x}
      times: 10
      requests: [{is: Put, at: E, fail: *denied}]
      answer: *first_attempt

# A later stream shows that the client has processed the response to the first handshake.
- name: routing, another member, another cluster and an error fail the handshake
  members:
    A: {handshake: {reply: {member_id: b}}}
    B: {handshake: {reply: {cluster_id: &other_cluster a-second-cluster}}}
    C: {handshake: {ends_stream: {code: FAILED_PRECONDITION, reason: FOREIGN_CLUSTER}}}
    D: {handshake: {fail: {code: INVALID_ARGUMENT, reason: INVALID_ARGUMENT}}}
  ring: *four
  steps:
    - warm_up: {opened: {A: &third !at_least 3, B: *third, C: *third, D: *third}}
    - *only_endpoint

- name: routing, a ring without primaries is not used
  members: &two {A: {}, B: {}}
  ring: {primaries: [[A, B]], reply: {primaries: []}}
  steps: &ring_is_unused
    - warm_up: {rings: !at_least 1}
    - *unrouted
    - counts: {opened: {A: 0, B: 0}}

- name: routing, a ring is inconsistent if its partition count is not a power of two
  members: *two
  ring: {partitions: 3, primaries: [[A, B]]}
  steps: *ring_is_unused

- name: routing, a ring is inconsistent if its factor is 0
  members: *two
  ring: {primaries: [[A, B]], factor: 0}
  steps: *ring_is_unused

- name: routing, a ring is inconsistent if a partition has too few primaries
  members: *two
  ring: {primaries: [[A, B], [B]]}
  steps: *ring_is_unused

- name: routing, a ring is inconsistent if an index does not exist
  members: *two
  ring: {primaries: [[A, B]], reply: {primaries: [0, 2]}}
  steps: *ring_is_unused

- name: routing, a failed request for the ring is repeated, and does not mark the endpoint as failed
  options: *unhedged
  nodes: 2
  members: *one
  ring: {fail: {code: UNAVAILABLE}}
  steps:
    - warm_up: {rings: !at_least 1}
    - &both_endpoints {call: {call: get, key: a}, times: 6, requests: [{is: Get, reply: {}}], reaches: [E, E2]}
    - *both_endpoints
    - ring: *only_a
    - warm_up: {reaches: [A]}

- name: routing, the ring is requested again only if it is suspect and the client is in use
  options: *unhedged
  members: *one
  ring: {epoch: 5, primaries: [[A]]}
  steps:
    - *reach_a
    - {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 5}}}]}
    - wait_ms: 1100
    - {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 4}}}]}
    - &newer_epoch {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 6}}}]}
    - wait_ms: 200
    - counts: {rings: 1}
    - {call: {call: get, key: a}, requests: *at_a}
    - counts: {rings: 2}

- name: routing, a newer ring closes the streams to members that have left or moved
  options: *unhedged
  members: {A: {}, B: {}, C: {}, MovedB: {id: B}}
  ring: {epoch: 5, members: [A, B, C], primaries: [[A, B, C]]}
  steps:
    - warm_up: {route: [A, B, C, E]}
    - ring: {epoch: 6, members: [C, MovedB], primaries: [[MovedB, C]]}
    - call: {call: create, key: a, value: x}
      requests: [{is: PutIf, at: A, reply: {written: {info: {ring_epoch: 6}}}}]
    - warm_up: {route: [MovedB, C, E]}
    - counts: {opened: {A: 1, B: 1, C: 1, MovedB: 1}, closed: {A: 1, B: 1, C: 0, MovedB: 0}}

- name: routing, an older ring of the same cluster is ignored
  options: *unhedged
  members: *two
  ring: &epoch_5 {epoch: 5, members: [A], primaries: [[A]]}
  steps:
    - *reach_a
    - ring: {epoch: 4, primaries: [[B]]}
    - *newer_epoch
    - warm_up: {rings: !at_least 2}
    - {call: {call: get, key: a}, times: 30, requests: *at_a}
    - counts: {opened: {A: 1, B: 0}}

- name: routing, a ring of another cluster is ignored while the endpoint accepts the client's cluster
  options: *unhedged
  members: {A: {}, OtherA: {id: A, cluster: *other_cluster}}
  ring: *epoch_5
  steps:
    - *reach_a
    - ring: {epoch: 7, cluster: *other_cluster, members: [OtherA], primaries: [[OtherA]]}
    - *newer_epoch
    - warm_up: {route: [A, E], rings: !at_least 3}
    - counts: {opened: {A: 1, OtherA: 0}}

- name: routing, an inconsistent ring leaves the client without a ring
  options: *unhedged
  members: *one
  ring: *epoch_5
  steps:
    - *reach_a
    - ring: {epoch: 6, partitions: 3, primaries: [[A]]}
    - *newer_epoch
    - warm_up: {route: [E]}
    - *unrouted

- name: routing, a retryable error keeps the ring, and a permanent error drops it
  options: *unhedged
  members: *one
  ring: *epoch_5
  steps:
    - *reach_a
    - ring: {fail: {code: UNAVAILABLE}}
    - *newer_epoch
    - warm_up: {rings: !at_least 2}
    - {call: {call: get, key: a}, times: 10, requests: *at_a}
    - ring: {fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}
    - warm_up: {route: [E]}
