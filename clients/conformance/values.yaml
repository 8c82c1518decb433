# The requests and results of the basic calls.

- name: get returns all siblings, the context and the earliest expiry
  steps:
    - call: {call: get, key: a}
      requests:
        - is: Get
          reply: {versions: [{value: x, expires_at_ms: 7}, {value: y, expires_at_ms: 5}], context: c, deleted_concurrently: true}
      answer: {found: {values: [x, y], context: c, deleted: true, expires_at_ms: 5}}
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {context: c}}]
      answer: {found: {values: [], context: c, deleted: false, expires_at_ms: 0}}

- name: delete removes the versions that were read, or all versions
  steps:
    - call: {call: delete, key: a}
      requests: [{is: Delete, with: {bucket: b, key: a, force: true, op_id: =first}, reply: {context: c}}]
      answer: {done: true}
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c1}}]
    - call: {call: delete, key: a, seen: true}
      requests: [{is: Delete, with: {key: a, context: c1, force: false, op_id: =second}, reply: {context: c2}}]
      answer: {done: true}

- name: delete of an absent key succeeds
  steps:
    - call: {call: delete, key: a}
      requests: [{is: Delete, fail: {code: NOT_FOUND, reason: KEY_NOT_FOUND}}]
      answer: {done: true}

- name: get_many retries keys with REPLY_FULL or a transient error
  steps:
    - call: {call: get_many, keys: [a, b, c, d]}
      requests:
        - is: BatchGet
          with: {requests: [{bucket: b, key: a, absent_ok: true}, {key: b}, {key: c}, {key: d}]}
          reply:
            results:
              - {response: {versions: [{value: x}], context: c1}}
              - {error: {code: 8, reason: REPLY_FULL}}
              - {response: {}}
              - {error: {code: 14, reason: QUORUM_NOT_MET}}
        - is: BatchGet
          with: {requests: [{key: b}, {key: d}]}
          reply: {results: [{response: {versions: [{value: y}], context: c2}}, {response: {}}]}
      answer: {many: {a: {values: [x]}, b: {values: [y], context: c2}, c: {values: []}, d: {values: []}}}

- name: get_many reads a key separately if it is too large for a batch
  steps:
    - call: {call: get_many, keys: [a, b, c]}
      requests:
        - is: BatchGet
          reply:
            results:
              - {response: {versions: [{value: x}], context: c1, left_out: 1}}
              - {response: {versions: [{value: y}], context: c2}}
              - {error: {code: 8, reason: VALUE_TOO_LARGE}}
        - {is: Get, with: {bucket: b, key: a}, reply: {versions: [{value: x}, {value: z}], context: c3}}
        - {is: Get, with: {key: c}, reply: {versions: [{value: w}], context: c4}}
      answer: {many: {a: {values: [x, z], context: c3}, b: {values: [y]}, c: {values: [w]}}}

- name: get_many names the key that fails
  steps:
    - call: {call: get_many, keys: [a, c]}
      requests:
        - is: BatchGet
          reply: {results: [{response: {}}, {error: {code: 7, reason: NOT_GRANTED, message: not yours}}]}
      answer: {error: {kind: denied, operation: get_many, key: c, reason: NOT_GRANTED}}

- name: an interrupted listing resumes at another node
  nodes: 2
  steps:
    - call: {call: keys, prefix: k}
      requests:
        - is: ListKeys
          with: {bucket: b, prefix: k, page_token: ""}
          at: A
          replies: [{keys: [k1, k2], next_page_token: t1}, {next_page_token: t2}]
          fail: {code: UNAVAILABLE}
        - {is: ListKeys, with: {prefix: k, page_token: t2}, not_at: A, replies: [{keys: [k3], next_page_token: t3}, {keys: [k4]}]}
      answer: {keys: [k1, k2, k3, k4]}

- name: a listing continues from the last page token
  steps:
    - call: {call: keys, prefix: k}
      requests:
        - {is: ListKeys, with: {page_token: ""}, replies: [{keys: [k1], next_page_token: t1}]}
        - {is: ListKeys, with: {prefix: k, page_token: t1}, replies: [{keys: [k2]}]}
      answer: {keys: [k1, k2]}

- name: update merges until one value is left
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: "eggs,tea"}, {value: tea}], context: c1}}
        - {is: Put, with: {value: "eggs,milk,tea", context: c1, op_id: =first}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "eggs,milk,tea"}, {value: jam}], context: c3}}
        - {is: Put, with: {value: "eggs,jam,milk,tea", context: c3, op_id: =second}, reply: {context: c4}}
        - {is: Get, reply: {versions: [{value: "eggs,jam,milk,tea"}], context: c4}}
      answer: {found: {values: ["eggs,jam,milk,tea"], context: c4}}

- name: update recovers from TOO_MANY_SIBLINGS, and merges omitted siblings
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {context: c1}}
        - {is: Put, with: {value: milk, context: c1}, fail: {code: RESOURCE_EXHAUSTED, reason: TOO_MANY_SIBLINGS, outcome: not_applied}}
        - {is: Get, reply: {versions: [{value: tea}], context: c2, left_out: 1}}
        - {is: Put, with: {value: "milk,tea", context: c2}, reply: {context: c3}}
        - {is: Get, reply: {versions: [{value: jam}], context: c4, left_out: 1}}
        - {is: Put, with: {value: "jam,milk", context: c4}, reply: {context: c5}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}], context: c6}}
      answer: {found: {values: ["jam,milk,tea"], context: c6}}

- name: create is retried with the same op_id, and conflicts with an existing value
  nodes: 2
  options: {attempt_ms: 2000}
  steps:
    - call: {call: create, key: a, value: x, ttl_ms: 9}
      requests:
        - {is: PutIf, with: {put: {bucket: b, key: a, value: x, context: "", ttl_ms: 9, op_id: =first}}, silent: true}
        - {is: PutIf, with: {put: {key: a, value: x, op_id: =first}}, reply: {written: {context: c1}}}
      answer: {found: {values: [x], context: c1}}
    - call: {call: create, key: a, value: y}
      requests: [{is: PutIf, with: {put: {value: y, context: ""}}, reply: {there: {versions: [{value: x}], context: c1}}}]
      answer: {error: {kind: conflict, operation: create, bucket: b, key: a, outcome: not_applied, there: {values: [x], context: c1}}}

- name: a conflict after a timed-out attempt has an unknown outcome
  options: {attempt_ms: 2000}
  steps:
    - call: {call: create, key: a, value: x}
      requests:
        - {is: PutIf, silent: true}
        - {is: PutIf, reply: {there: {versions: [{value: y}], context: c1}}}
      answer: {error: {kind: conflict, outcome: unknown, attempts: 2, there: {values: [y]}}}

- name: replace and touch write only if nothing has changed
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c1}}]
    - call: {call: replace, key: a, value: y}
      requests: [{is: PutIf, with: {put: {value: y, context: c1}}, reply: {written: {context: c2}}}]
      answer: {found: {values: [y], context: c2}}
    - call: {call: touch, key: a, ttl_ms: 3000}
      requests: [{is: PutIf, with: {put: {key: a, value: y, context: c2, ttl_ms: 3000}}, reply: {written: {context: c3}}}]
      answer: {found: {values: [y], context: c3}}
    - call: {call: touch, key: a, ttl_ms: 3000}
      requests: [{is: PutIf, with: {put: {context: c3}}, reply: {there: {context: c4}}}]
      answer: {error: {kind: conflict, operation: touch, there: {values: [], context: c4}}}

- name: touch of an absent result is a conflict and sends no request
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {context: c1}}]
    - call: {call: touch, key: a, ttl_ms: 3000}
      answer: &absent {error: {kind: conflict, operation: touch, outcome: not_applied, there: {values: [], context: c1}}}
    - {call: {call: touch, key: a}, answer: *absent}

- name: counter_add returns the new value, and reads it if the response lacks it
  steps:
    - call: {call: counter_add, key: a, by: 2}
      requests:
        - is: Update
          with: {bucket: b, key: a, increment: 2, return_value: true, op_id: =first}
          reply: {context: c1, typed: {counter: 5}}
      answer: {number: 5}
    - call: {call: counter_add, key: a, by: -1}
      requests:
        - {is: Update, with: {increment: -1, op_id: =second}, reply: {context: c2}}
        - {is: Get, with: {key: a, absent_ok: true}, reply: {context: c2, typed: {counter: 4}}}
      answer: {number: 4}
    - call: {call: counter_get, key: a}
      requests: [{is: Get, reply: {}}]
      answer: {number: 0}
    - call: {call: counter_add, key: a, by: 1}
      requests:
        - {is: Update, reply: {context: c3}}
        - {is: Get, fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}
      answer: {error: {kind: denied, operation: counter_add, outcome: unknown}}

- name: a removal from a set reads the context first
  steps:
    - call: {call: set_add, key: a, members: [x, y]}
      requests: [{is: Update, with: {bucket: b, key: a, set: {add: [x, y]}, op_id: =first}, reply: {context: c1}}]
      answer: {done: true}
    - call: {call: set_remove, key: a, members: [x]}
      requests:
        - {is: Get, with: {key: a}, reply: {context: c2, typed: {set: {members: [x, y]}}}}
        - {is: Update, with: {key: a, context: c2, set: {remove: [x]}, op_id: =second}, reply: {context: c3}}
      answer: {done: true}
    - call: {call: set_remove, key: a, members: [x]}
      requests: [{is: Get, reply: {}}]
      answer: {done: true}
    - call: {call: set_members, key: a}
      requests: [{is: Get, reply: {context: c3, typed: {set: {members: [y]}}}}]
      answer: {members: [y]}

- name: ensure_bucket sends the policy, and fails if the conflict rule differs
  steps:
    - call: {call: ensure_bucket, conflict: counter, ttl_ms: 60000}
      requests: [{is: EnsureBucket, with: {bucket: b, conflict: CONFLICT_COUNTER, ttl_ms: 60000}, reply: {ttl_ms: 60000}}]
      answer: {done: true}
    - call: {call: ensure_bucket, conflict: lww}
      requests: [{is: EnsureBucket, with: {conflict: CONFLICT_LWW}, fail: {code: FAILED_PRECONDITION, reason: OTHER_POLICY}}]
      answer: {error: {kind: invalid, operation: ensure_bucket, bucket: b, reason: OTHER_POLICY}}

- name: counters and sets reject a value of another kind
  steps:
    - call: {call: counter_get, key: a}
      requests: [{is: Get, reply: {versions: [{value: "5"}], context: c}}]
      answer: {error: {kind: invalid, operation: counter_get}}
    - call: {call: counter_get, key: a}
      requests: [{is: Get, reply: {typed: {set: {members: [x]}}, context: c}}]
      answer: {error: {kind: invalid, operation: counter_get}}
    - call: {call: set_members, key: a}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c}}]
      answer: {error: {kind: invalid, operation: set_members}}
    - call: {call: set_remove, key: a, members: [x]}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c}}]
      answer: {error: {kind: invalid, operation: set_remove, outcome: not_applied}}
    - call: {call: set_remove, key: a, members: [x]}
      requests: [{is: Get, reply: {typed: {counter: 1}, context: c}}]
      answer: {error: {kind: invalid, operation: set_remove, outcome: not_applied}}

- name: adding or removing no members sends nothing
  steps:
    - {call: {call: set_add, key: a, members: []}, answer: {done: true}}
    - {call: {call: set_remove, key: a, members: []}, answer: {done: true}}
