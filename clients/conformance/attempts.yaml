# Retries, failover, and the error that the caller receives.

- name: a transient error with a reason does not mark the node as failed
  nodes: 2
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, with: {bucket: b, key: a, absent_ok: true}, at: A, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: Get, with: {bucket: b, key: a, absent_ok: true}, not_at: A, reply: {versions: [{value: x}], context: c}}
      answer: {found: {values: [x], context: c}}
    - call: {call: get, key: a}
      times: 6
      requests: [{is: Get, reply: {}}]
      reaches: [A]

- name: a node that fails without a reason is avoided for a second
  nodes: 3
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, at: A, fail: {code: UNAVAILABLE}}
        - {is: Get, not_at: A, reply: {}}
    - call: {call: get, key: a}
      times: 9
      requests: [{is: Get, avoids: A, reply: {}}]
    - wait_ms: 1100
    - call: {call: get, key: a}
      times: 9
      requests: [{is: Get, reply: {}}]
      reaches: [A]
      after_probe: true

- name: an unresponsive node costs one attempt, and is then avoided
  nodes: 3
  options: {attempt_ms: 2000}
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, at: A, silent: true}
        - {is: Get, not_at: A, reply: {}}
      took_ms: [1950, 10000]
    - call: {call: get, key: a}
      times: 9
      requests: [{is: Get, avoids: A, reply: {}}]

- name: the only node is retried although it is marked as failed
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, fail: {code: UNAVAILABLE}}
        - {is: Get, fail: {code: INTERNAL}}
        - {is: Get, fail: {code: CANCELLED}}
        - {is: Get, reply: {versions: [{value: x}], context: c}}
      answer: {found: {values: [x]}}

- name: nodes that are down are skipped
  nodes: 1
  down: 2
  steps:
    - call: {call: get, key: a}
      times: 20
      requests: [{is: Get, reply: {}}]
      # Less than one attempt timeout.
      took_ms: [0, 19000]

- name: retries of a write reuse its op_id, and the next write gets a new one
  nodes: 3
  options: {attempt_ms: 2000}
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, with: {key: a, value: x, context: "", op_id: =first}, at: A, silent: true}
        - {is: Put, with: {key: a, value: x, op_id: =first}, not_at: A, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: partial}}
        - {is: Put, with: {key: a, value: x, op_id: =first}, not_at: A, reply: {context: c}}
      answer: {found: {values: [x], context: c}}
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, with: {op_id: =second}, reply: {context: c}}]

- name: a write that times out has an unknown outcome
  options: {operation_ms: 4500, attempt_ms: 2000}
  steps:
    - call: {call: add, key: a, value: x}
      always: {silent: true}
      at_least: 2
      answer: {error: {kind: unavailable, operation: add, bucket: b, key: a, outcome: unknown}}
      took_ms: [4400, 13500]

- name: a write is not applied if every attempt reports not_applied
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: not_applied}}
        - {is: Put, fail: {code: DEADLINE_EXCEEDED, reason: WRITE_TIMED_OUT, outcome: not_applied}}
        - {is: Put, fail: {code: INTERNAL, reason: STORAGE, outcome: not_applied}}
      answer: {error: {kind: unavailable, reason: STORAGE, outcome: not_applied, attempts: 3}}

- name: an update whose read fails is not applied
  steps:
    - call: {call: update, key: a, item: x}
      requests: [{is: Get, fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer: {error: {kind: denied, operation: update, key: a, reason: NOT_GRANTED, outcome: not_applied, attempts: 1}}

- name: an update is unknown if only some of its writes succeeded
  steps:
    - call: {call: update, key: a, item: z}
      requests:
        - {is: Get, reply: {versions: [{value: x}], context: c1}}
        - {is: Put, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "x,z"}, {value: y}], context: c3}}
        - {is: Put, fail: {code: RESOURCE_EXHAUSTED, reason: VALUE_TOO_LARGE, outcome: not_applied}}
      answer: {error: {kind: invalid, operation: update, outcome: unknown, attempts: 1}}

- name: a write is not applied if the connection is refused
  down_ms: 500
  steps:
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, fail: {code: INTERNAL, reason: STORAGE, outcome: not_applied}}]
      answer: {error: {kind: unavailable, operation: add, reason: STORAGE, outcome: not_applied}}

- name: a write fails if every connection is refused
  nodes: 0
  down: 1
  options: {operation_ms: 300}
  steps:
    - call: {call: add, key: a, value: x}
      answer: {error: {kind: unavailable, operation: add}}

- name: a write that may have arrived stays unknown when a later attempt is rejected
  nodes: 2
  options: {attempt_ms: 2000}
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, at: A, silent: true}
        - {is: Put, at: B, fail: {code: INVALID_ARGUMENT, reason: INVALID_ARGUMENT}}
      answer: {error: {kind: invalid, reason: INVALID_ARGUMENT, node: B, attempts: 2, outcome: unknown}}

- name: a partial write stays partial when later attempts fail
  nodes: 2
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, fail: {code: DEADLINE_EXCEEDED, reason: WRITE_TIMED_OUT, outcome: partial}}
        - {is: Put, fail: {code: UNAVAILABLE}}
        - {is: Put, fail: {code: RESOURCE_EXHAUSTED, reason: TOO_MANY_SIBLINGS, outcome: not_applied}}
      answer: {error: {kind: invalid, reason: TOO_MANY_SIBLINGS, outcome: partial, attempts: 3}}

- name: a node's error takes precedence over later timeouts
  nodes: 2
  options: {operation_ms: 4500, attempt_ms: 2000}
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, at: A, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}]
      always: {silent: true}
      answer: {error: {kind: unavailable, reason: QUORUM_NOT_MET, node: A}}

- name: a permanent error takes precedence over earlier transient errors
  steps:
    - call: {call: create, key: a, value: x}
      requests:
        - {is: PutIf, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: not_applied}}
        - {is: PutIf, fail: {code: FAILED_PRECONDITION}}
      answer: {error: {kind: invalid, reason: "", outcome: not_applied, attempts: 2}}

- name: permanent errors are not retried
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, fail: {code: UNAUTHENTICATED, reason: INVALID_TOKEN}}]
      answer: {error: {kind: denied, reason: INVALID_TOKEN, attempts: 1}}
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, fail: {code: RESOURCE_EXHAUSTED, reason: VALUE_TOO_LARGE}}]
      answer: {error: {kind: invalid, reason: VALUE_TOO_LARGE, outcome: not_applied, attempts: 1}}
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, fail: {code: INTERNAL, reason: STORAGE}}]
      answer: {error: {kind: unavailable, reason: STORAGE, outcome: unknown, attempts: 1}}

- name: a request that an overloaded node rejects is retried at another node
  nodes: 2
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, at: A, fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED}}
        - {is: Get, not_at: A, reply: {}}

# The calls are sequential, so no other request is in flight and the budget applies.
- name: the retry budget prevents a retry storm against an overloaded cluster
  nodes: 3
  steps:
    - call: {call: get, key: a}
      times: 30
      always: {fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED}}
      at_least: 35
      at_most: 46
      answer: {error: {kind: unavailable, reason: OVERLOADED}}
