# The cluster that a client uses (clusters.md). A request that a node of another cluster rejects is not in `requests`.
# `leads_to` cannot move an open stream, so the endpoints in vectors without a ring have none.

- name: clusters, every kind of request names the client's cluster
  options: &unrouted {routing: false, hedging: false}
  serve: false
  steps:
    - &bind {warm_up: {status: {cluster: &own the-mock-cluster, zone: "", members: [], connected: []}}}
    - &put {call: {call: add, key: a, value: x}, cluster: *own, requests: [{is: Put, reply: {}}]}
    - &batch
      call: {call: get_many, keys: [a]}
      cluster: *own
      requests: [{is: BatchGet, reply: {results: [{response: {}}]}}]
    - &list {call: {call: keys, prefix: k}, cluster: *own, requests: [{is: ListKeys, reply: {}}]}
    - &watch
      call: {call: watch, key: a, take: 1}
      cluster: *own
      requests: [{is: Watch, replies: [{ready: {}}], silent: true}]

# One identification binds the client, and each survey has three.
- name: clusters, a client stays while one endpoint confirms its cluster
  options: *unrouted
  nodes: 3
  serve: false
  steps:
    - *bind
    - leads_to: {E: &other a-second-cluster, E2: *other}
    - {<<: *put, times: 6}
    - warm_up: {identifications: !at_least 4}
    - wait_ms: 300
    - {<<: *put, times: 6}
    - *batch
    - &stayed {status: {cluster: *own}}

- name: clusters, a client stays if only some connections of a load balancer lead elsewhere
  options: *unrouted
  serve: false
  steps:
    - *bind
    - {leads_to: {E: *other}, connections: 4}
    - *put
    - wait_ms: 300
    - *put
    - *stayed

- name: clusters, a client stays if most endpoints do not respond
  options: {<<: *unrouted, operation_ms: 4000, attempt_ms: 2000}
  down: 2
  serve: false
  steps:
    - *bind
    - &switch {leads_to: {E: *other}}
    - {call: {call: get, key: a}, answer: {error: {reason: FOREIGN_CLUSTER}}}
    - *stayed

- name: clusters, all kinds of request follow the endpoints, and follow them back
  options: *unrouted
  nodes: 2
  down: 1
  serve: false
  steps:
    - *bind
    - leads_to: {E: *other, E2: *other}
    - {<<: *put, cluster: *other, requests: [{is: Put, with: {attempt: !exactly {}}, reply: {}}]}
    - {<<: *batch, cluster: *other}
    - {<<: *list, cluster: *other}
    - status: {cluster: *other}
    - leads_to: {}
    - *watch
    - *stayed

# The read of the omitted siblings moves the client, while the former cluster keeps sending heartbeats.
- name: clusters, an open watch moves with its client
  options: *unrouted
  serve: false
  steps:
    - *bind
    - call: {call: watch, key: a, take: 2}
      requests:
        - is: Watch
          leads_to: {E: *other}
          alive: {followed: 3, replicas: 3}
          replies: [{changed: {key: a, digest: 1, found: {versions: [{value: x}], left_out: 1}}}]
        - {is: Get, reply: {versions: [{value: y}]}}
        - {is: Watch, replies: [{changed: {key: a, digest: 2, found: {versions: [{value: z}]}}}], silent: true}
      answer: {told: [{values: [y]}, {values: [z]}]}

- name: clusters, a move discards the versions of bucket policies
  options: *unrouted
  serve: false
  steps:
    - *bind
    - {call: {call: get, key: a}, requests: [{is: Get, reply: {info: {bucket_version: 7}}}]}
    - *switch
    - {<<: *batch, cluster: *other}
    - {call: {call: get, key: a}, requests: [{is: Get, with: {bucket_version: 0}, reply: {}}]}

- name: clusters, a busy client follows its endpoint although the former members are running
  options: &unhedged {hedging: false}
  members: &both {A: {}, OtherA: {id: A, cluster: *other}}
  ring: &own_ring {epoch: 5, members: [A], primaries: [[A]]}
  steps:
    - &reach_a {warm_up: {route: [A, E]}}
    - &other_ring {ring: {epoch: 2, cluster: *other, members: [OtherA], primaries: [[OtherA]]}}
    - *switch
    - wait_ms: 2100
    # Only the periodic check reaches the endpoint.
    - {call: {call: get, key: a}, always: {reply: {}}}
    - counts: {closed: {A: 1}}
    - warm_up: {route: [OtherA, E], status: {cluster: *other}}

- name: clusters, an idle client sends nothing more to the former members
  options: *unhedged
  members: *both
  ring: *own_ring
  steps:
    - *reach_a
    - *other_ring
    - *switch
    - wait_ms: 6000
    - {<<: *put, cluster: *other, requests: [{is: Put, not_at: A, reply: {}}]}

- name: clusters, a client stays if its only endpoint is the reused address of a member
  options: *unhedged
  members: {A: {}, B: {}}
  ring: {primaries: [[A]]}
  steps:
    - *reach_a
    - leads_to: {E: *other, B: *other}
    - wait_ms: 2100
    - &at_a {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {}}]}
    # Eight at the endpoint, and one at each member.
    - counts: {identifications: !at_least 10}
    - wait_ms: 300
    - *at_a
    - *stayed

- name: clusters, a client follows an endpoint whose identification outlasts the attempt timeout
  options: {<<: *unrouted, attempt_ms: 500}
  serve: false
  steps:
    - *bind
    - {<<: *switch, slow_ms: {E: {GetRing: 600}}}
    - warm_up: {status: {cluster: *other}}

- name: clusters, without routing, a slow member keeps a client from a reused address until the member is gone
  options: {<<: *unrouted, operation_ms: 6000, attempt_ms: 500}
  members: {A: {}, B: {}}
  serve: false
  steps:
    - *bind
    - {leads_to: {E: *other, B: *other}, slow_ms: {A: {GetRing: 600}}}
    - &rejected {call: {call: add, key: a, value: x}, answer: {error: {reason: FOREIGN_CLUSTER}}}
    - *stayed
    - {leads_to: {E: *other, B: *other}, unidentified: [A]}
    - warm_up: {status: {cluster: *other}}

- name: clusters, an idle client avoids the former members while its surveys are inconclusive
  options: &short {<<: *unhedged, operation_ms: 4000, attempt_ms: 1000}
  members: {A: {}}
  ring: *own_ring
  steps:
    - *reach_a
    - {<<: *switch, unidentified: [E]}
    - wait_ms: 6000
    - *rejected
    - leads_to: {}
    - *reach_a

- name: clusters, an idle client sends its last attempt to a member if the endpoints are silent
  options: *short
  members: {A: {}}
  ring: *own_ring
  steps:
    - *reach_a
    - wait_ms: 6000
    - {leads_to: {}, slow_ms: {E: {GetRing: 9000, Get: 9000}}}
    - {<<: *at_a, took_ms: [2500, 60000]}

- name: clusters, the status has the zone and the connected members
  options: {<<: *unhedged, zone: west}
  members: {A: {zone: west}, B: {down: true}, C: {}}
  ring: {primaries: [[A, B, C]]}
  steps:
    - status: {cluster: "", zone: west, members: [], connected: []}
    - warm_up: {route: [A, C, E]}
    - status: {cluster: *own, zone: west, members: [a, b, c], connected: [a, c]}
