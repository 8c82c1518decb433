# Requests on the streams to members (routing.md). The mock members also check the handshake, the ids, the timeouts
# and `sent_at_ms` in every vector.

- name: streams, each kind of single-key request
  options: {hedging: false, quorum: {r: 1, w: all}}
  members: &two {A: {}, B: {}}
  ring: &ring {primaries: [[A, B]]}
  steps:
    - &warm_up {warm_up: {route: [A, B, E]}}
    - call: {call: get, key: a}
      requests:
        - is: Get
          at: A
          with: &read {bucket: b, key: a, absent_ok: true, r: {count: 1}}
          reply: {versions: [{value: x}, {value: y}], context: c1}
      answer: {found: {values: [x, y], context: c1}}
    - call: {call: put, key: a, value: z, seen: true}
      requests:
        - {is: Put, at: A, with: {key: a, value: z, context: c1, w: {level: LEVEL_ALL}, op_id: =put}, reply: {context: c2}}
      answer: {found: {values: [z], context: c2}}
    - call: {call: put, key: a, value: w}
      requests:
        - is: Overwrite
          at: A
          with: {put: {key: a, value: w, context: "", w: {level: LEVEL_ALL}, op_id: =overwrite}, r: {count: 1}}
          reply: {context: c3}
      answer: {found: {values: [w], context: c3}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000, tolerance: 0.25}
      requests:
        - is: GetAndTouch
          at: A
          with: {get: {bucket: b, key: a, r: {count: 1}}, ttl_ms: 3000, tolerance_ms: 750, w: {level: LEVEL_ALL}}
          reply: {versions: [{value: w, expires_at_ms: 7000}], context: c4}
      answer: {found: {values: [w], context: c4, expires_at_ms: 7000}}
    - call: {call: get_linearizable, key: a}
      requests:
        - {is: GetLinearizable, at: A, with: *read, reply: {versions: [{value: w}], context: c5, info: {fencing_token: 7}}}
      answer: {found: {values: [w], fencing_token: 7}}
    # Shows whether `sent_at_ms` advances.
    - wait_ms: 100
    - call: {call: replace, key: a, value: v}
      requests: [{is: PutIf, at: A, with: {put: {value: v, context: c5}}, reply: {written: {context: c6}}}]
      answer: {found: {values: [v], context: c6}}
    - call: {call: delete_if, key: a}
      requests: [{is: DeleteIf, at: A, with: {delete: {key: a, context: c6}}, reply: {written: {}}}]
      answer: {done: true}
    - call: {call: create, key: a, value: x}
      requests: [{is: PutIf, at: A, reply: {there: {versions: [{value: y}], context: c7}}}]
      answer: {error: {kind: conflict, outcome: not_applied, there: {values: [y], context: c7}}}
    - call: {call: counter_add, key: n, by: 2}
      requests: [{is: Update, at: A, with: {key: n, increment: 2}, reply: {typed: {counter: 5}}}]
      answer: {number: 5}
    - call: {call: delete, key: a}
      requests: [{is: Delete, at: A, with: {key: a, force: true}, reply: {}}]
      answer: {done: true}
    - counts: {opened: {A: 1, B: 1}, closed: {A: 0, B: 0}}

- name: streams, an error is handled like that of a unary call, and keeps the stream
  options: &unhedged {hedging: false}
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: get, key: a}
      requests: [{is: Get, at: A, fail: &denied {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer: {error: {kind: denied, operation: get, bucket: b, key: a, reason: NOT_GRANTED, node: A, attempts: 1}}
    - call: {call: delete, key: a}
      requests: [{is: Delete, at: A, fail: {code: NOT_FOUND, reason: KEY_NOT_FOUND}}]
      answer: {done: true}
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, at: A, fail: {code: INTERNAL, reason: STORAGE}}]
      answer: {error: {kind: unavailable, reason: STORAGE, outcome: unknown, attempts: 1}}
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, at: A, with: &first {op_id: =put, attempt: !exactly {}}, fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED}}
        - {is: Put, at: B, with: *first, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: not_applied}}
        - {is: Put, at: E, with: *first, fail: *denied}
      answer: {error: {kind: denied, outcome: not_applied, node: E, attempts: 3}}
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, at: A, with: {op_id: =second}, fail: {code: DEADLINE_EXCEEDED, reason: WRITE_TIMED_OUT, outcome: partial}}
        - is: Put
          at: B
          with: {op_id: =second, attempt: &retry {retry_age_ms: !age {minimum_ms: 1}}}
          fail: {code: RESOURCE_EXHAUSTED, reason: TOO_MANY_SIBLINGS, outcome: not_applied}
      answer: {error: {kind: invalid, reason: TOO_MANY_SIBLINGS, outcome: partial, node: B, attempts: 2}}
    - counts: {opened: {A: 1, B: 1}, closed: {A: 0, B: 0}}

- name: streams, a large request is a unary call to the member
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - {call: {call: add, key: a, value: !bytes 32000}, requests: [{is: Put, at: A, reply: {}}]}
    - call: {call: put, key: a, value: &large !bytes 33000}
      requests: [{is: Overwrite, at: A, unary: true, with: {put: {value: *large}}, reply: {}}]
    - call: {call: create, key: a, value: *large}
      requests:
        - {is: PutIf, at: A, unary: true, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: PutIf, at: B, unary: true, reply: {written: {context: c}}}
    - call: {call: get, key: a}
      requests: [{is: Get, at: A, reply: {versions: [{value: &huge !bytes 1048576}]}}]
      answer: {found: {values: [*huge]}}

- name: streams, a stream that fails is replaced, and the ring is requested again
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, at: A, with: *first, ends_stream: {code: UNAVAILABLE}}
        - &retried {is: Put, at: B, with: {op_id: =put, attempt: *retry}, fail: *denied}
      answer: &unknown {error: {kind: denied, outcome: unknown, attempts: 2}}
      took_ms: &prompt [0, 10000]
    - warm_up: {route: [A, B, E], rings: !at_least 2}
    - counts: {opened: {A: 2, B: 1}}

- name: streams, an unanswered request is retried if its stream ends without an error
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, at: A, with: *first, ends_stream: {code: OK}}, *retried]
      answer: *unknown
      took_ms: *prompt

- name: streams, an unanswered request is retried if its stream ends with a permanent error
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, at: A, with: *first, ends_stream: {code: INVALID_ARGUMENT}}, *retried]
      answer: *unknown

- name: streams, a timeout ends a stream that has delivered nothing
  options: {hedging: false, attempt_ms: 2000}
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, at: A, with: *first, silent: true}
        - {is: Put, not_at: A, with: {op_id: =put, attempt: *retry}, fail: *denied}
      answer: *unknown
      took_ms: [1950, 10000]
    # B's stream has delivered nothing either, so it counts as lost.
    - counts: {closed: {A: !at_least 1, B: !at_least 1}}
    - *warm_up

- name: streams, UNAUTHENTICATED replaces the stream, and the request is retried at the endpoint
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: get, key: a}
      requests:
        - {is: Get, at: A, fail: {code: UNAUTHENTICATED, reason: INVALID_TOKEN}}
        - &transient {is: Get, at: E, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: Get, at: E, reply: {versions: [{value: x}]}}
      answer: {found: {values: [x]}}
    - *warm_up
    - counts: {opened: {A: 2}, closed: {A: 1}}

- name: streams, FOREIGN_CLUSTER replaces the stream, and the request is retried at the endpoint
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - call: {call: get, key: a}
      requests:
        - {is: Get, at: A, fail: {code: FAILED_PRECONDITION, reason: FOREIGN_CLUSTER}}
        - *transient
        - {is: Get, at: E, reply: {}}
    - counts: {closed: {A: 1}}

- name: streams, closing the client ends its streams
  options: *unhedged
  members: *two
  ring: *ring
  steps:
    - *warm_up
    - reopen: true
    - counts: {opened: {A: 1, B: 1}, closed: {A: 1, B: 1}}
