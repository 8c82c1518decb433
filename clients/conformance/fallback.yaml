# Requests that go to a member after the endpoints have failed (routing.md). E is the endpoint, and is not a member.

- name: fallback, the loss of the endpoint fails no call
  options: &unhedged {hedging: false, operation_ms: 20000, attempt_ms: 10000}
  members: &one {A: {}}
  ring: &only_a {primaries: [[A]]}
  steps:
    - &reach_a {warm_up: {route: [A, E]}}
    - stop: E
    - &list
      call: {call: keys, prefix: k}
      requests: [&list_at_a {is: ListKeys, at: A, unary: true, reply: {keys: [k1]}}]
      answer: {keys: [k1]}
    - call: {call: get_many, keys: [a]}
      requests: [&batch {is: BatchGet, at: A, unary: true, reply: &one_result {results: [{response: {}}]}}]
    - call: {call: put_many, items: {a: x}}
      requests: [*batch, {is: BatchPut, at: A, unary: true, reply: *one_result}]
    - call: {call: delete_many, keys: [a]}
      requests: [{is: Serve, at: A, unary: true, with: {delete: {key: a}}, reply: {delete: {}}}]
    - call: {call: ensure_bucket, conflict: lww}
      requests: [{is: EnsureBucket, at: A, unary: true, reply: {ttl_ms: 0}}]
    - &watch
      call: {call: watch, key: a, take: 1}
      requests: [{is: Watch, at: A, unary: true, replies: [{ready: {}}], silent: true}]
    - counts: {opened: {A: 1}, closed: {A: 0}}

- name: fallback, a request tries every endpoint before a member, and the next request starts at an endpoint
  options: *unhedged
  nodes: 2
  members: *one
  ring: *only_a
  steps:
    - warm_up: {status: {connected: [a]}}
    - <<: *list
      times: 3
      any_order: true
      requests:
        - {is: ListKeys, at: E, fail: &transient {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: ListKeys, at: E2, fail: *transient}
        - *list_at_a

- name: fallback, a retried batch keeps its op_id, and a permanent error ends the call at the endpoint
  options: *unhedged
  members: *one
  ring: *only_a
  steps:
    - *reach_a
    - call: {call: put_many, items: {a: x}}
      requests:
        - {is: BatchGet, at: E, reply: *one_result}
        - {is: BatchPut, at: E, with: &same_id {requests: [{op_id: =a}]}, fail: *transient}
        - {is: BatchPut, at: A, unary: true, with: *same_id, reply: *one_result}
    - call: {call: keys, prefix: k}
      requests: [{is: ListKeys, at: E, fail: {code: INVALID_ARGUMENT, reason: INVALID_ARGUMENT}}]
      answer: {error: {kind: invalid, attempts: 1}}

- name: fallback, a request continues at another member
  options: *unhedged
  members: {A: {}, B: {}}
  ring: {primaries: [[A, B]]}
  steps:
    - warm_up: {route: [A, B, E]}
    - stop: E
    - <<: *list
      requests: [{is: ListKeys, unary: true, fail: *transient}, {is: ListKeys, unary: true, reply: {keys: [k1]}}]
      reaches: [A, B]

- name: fallback, an open watch resumes at a member
  options: *unhedged
  members: *one
  ring: *only_a
  steps:
    - *reach_a
    - call: {call: watch, key: a, take: 2}
      requests:
        - is: Watch
          at: E
          replies: [&x {changed: {key: a, digest: 1, found: {versions: [{value: x}]}}}, {ready: {}}]
          fail: {code: UNAVAILABLE}
        - is: Watch
          at: A
          unary: true
          with: {resume: true}
          replies: [*x, &y {changed: {key: a, digest: 2, found: {versions: [{value: y}]}}}]
          silent: true
      answer: {told: [{values: [x]}, {values: [y]}]}

- name: fallback, a client that has only watched has a ring, and opens a stream when it needs a member
  options: *unhedged
  members: *one
  ring: *only_a
  steps:
    - {<<: *watch, requests: [{is: Watch, at: E, replies: [{ready: {}}], silent: true}]}
    - {counts: {status: {members: [a]}, opened: {A: 0}}}
    - stop: E
    - *watch

- name: fallback, a client that has only listed skips the members that fail their handshake
  options: *unhedged
  members: {A: {}, B: {handshake: {reply: {member_id: c}}}, C: {down: true}}
  ring: {primaries: [[B, C, A]]}
  steps:
    - &list_at_endpoint {<<: *list, requests: [{is: ListKeys, at: E, reply: {keys: [k1]}}]}
    - {counts: {status: {members: [a, b, c]}, opened: {A: 0, B: 0}}}
    - stop: E
    - {<<: *list, times: 3}

- name: fallback, a client with routing off uses only its endpoint
  options: {routing: false}
  members: *one
  ring: *only_a
  steps:
    - <<: *list
      times: 5
      requests: [{is: ListKeys, at: E, fail: *transient}, {is: ListKeys, at: E, reply: {keys: [k1]}}]
    - counts: {rings: 0, opened: {A: 0}}

- name: fallback, a member supplies the ring
  options: *unhedged
  members: {A: {}, B: {}}
  ring: {epoch: 5, members: [A], primaries: [[A]]}
  steps:
    - *reach_a
    - stop: E
    - ring: {epoch: 6, primaries: [[A, B]]}
    - {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 6}}}]}
    - {warm_up: {status: {members: [a, b]}}, members_reply: true}

# The former cluster keeps sending heartbeats, and the client makes no other call.
- name: fallback, a watch at a member follows the endpoint to another cluster
  options: *unhedged
  members: *one
  ring: *only_a
  steps:
    - *reach_a
    - call: {call: watch, key: a, take: 2}
      requests:
        - {is: Watch, at: E, fail: *transient}
        - is: Watch
          at: A
          unary: true
          leads_to: {E: a-second-cluster}
          alive: {followed: 3, replicas: 3}
          replies: [*x]
        - {is: Watch, at: E, replies: [*y], silent: true}
      answer: {told: [{values: [x]}, {values: [y]}]}
    - status: {cluster: a-second-cluster}
