# Conditional deletes, linearizable reads, atomic updates and fencing tokens.

- name: conditional writes and their conflicts report the fencing token
  steps:
    - call: {call: create, key: a, value: x}
      requests: [{is: PutIf, reply: {written: {context: c1, info: {fencing_token: 7}}}}]
      answer: {found: {values: [x], context: c1, fencing_token: 7}}
    - call: {call: replace, key: a, value: y}
      requests: [{is: PutIf, reply: {written: {context: c2, info: {fencing_token: 8}}}}]
      answer: {found: {values: [y], fencing_token: 8}}
    # The largest token, 2^48 - 1.
    - call: {call: touch, key: a, ttl_ms: 3000}
      requests: [{is: PutIf, reply: {written: {context: c3, info: {fencing_token: 281474976710655}}}}]
      answer: {found: {values: [y], fencing_token: 281474976710655}}
    - call: {call: create, key: b, value: x}
      requests: [{is: PutIf, reply: {there: {versions: [{value: z}], context: c4, info: {fencing_token: 9}}}}]
      answer: {error: {kind: conflict, there: {values: [z], fencing_token: 9}}}
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: y}], context: c3}}]
      answer: {found: {values: [y], fencing_token: 0}}

- name: get_linearizable returns a result that a conditional write can use
  steps:
    - call: {call: get_linearizable, key: a}
      requests:
        - is: GetLinearizable
          with: {bucket: b, key: a, absent_ok: true}
          reply: {versions: [{value: x, expires_at_ms: 5}], context: c1, info: {fencing_token: 7}}
      answer: {found: {values: [x], context: c1, expires_at_ms: 5, fencing_token: 7}}
    - call: {call: replace, key: a, value: y}
      requests: [{is: PutIf, with: {put: {context: c1}}, reply: {written: {context: c2}}}]
    - call: {call: get_linearizable, key: b}
      requests: [{is: GetLinearizable, reply: {context: c3}}]
      answer: {found: {values: [], context: c3, fencing_token: 0}}

- name: get_linearizable is retried at another node
  nodes: 2
  steps:
    - call: {call: get_linearizable, key: a}
      requests:
        - {is: GetLinearizable, at: A, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: GetLinearizable, not_at: A, reply: {versions: [{value: x}], context: c1}}
      answer: {found: {values: [x]}}

- name: delete_if deletes only if nothing has changed
  steps:
    - call: &create {call: create, key: a, value: x}
      requests: &created [{is: PutIf, reply: {written: {context: c1}}}]
    - call: {call: delete_if, key: a}
      requests:
        - is: DeleteIf
          with: {delete: {bucket: b, key: a, context: c1, force: false, op_id: =first}}
          reply: {written: {context: c2, info: {fencing_token: 8}}}
      answer: {done: true}
    - {call: *create, requests: *created}
    - call: {call: delete_if, key: a}
      requests:
        - is: DeleteIf
          with: {delete: {context: c1, op_id: =second}}
          reply: {there: {versions: [{value: y}], context: c3, info: {fencing_token: 9}}}
      answer:
        error:
          kind: conflict
          operation: delete_if
          bucket: b
          key: a
          outcome: not_applied
          there: {values: [y], context: c3, fencing_token: 9}
    - {call: *create, requests: *created}
    - call: {call: delete_if, key: a}
      requests: [{is: DeleteIf, reply: {there: {context: c4}}}]
      answer: {error: {kind: conflict, outcome: not_applied, there: {values: [], context: c4}}}

- name: delete_if of an absent result is a conflict and sends no request
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {context: c1}}]
    - call: {call: delete_if, key: a}
      answer: {error: {kind: conflict, operation: delete_if, outcome: not_applied, there: {values: [], context: c1}}}
    - call: {call: get, key: b}
      requests: [{is: Get, reply: {}}]
    - call: {call: delete_if, key: b}
      answer: {error: {kind: conflict, operation: delete_if, outcome: not_applied, there: {values: []}}}

- name: update_atomic continues from the value of each conflict without a new read
  steps:
    - call: {call: update_atomic, key: a, item: milk}
      requests:
        - is: GetLinearizable
          with: {bucket: b, key: a, absent_ok: true}
          reply: {context: tombstone, info: {bucket_version: 4}}
        - is: PutIf
          with: {put: {bucket: b, key: a, value: milk, context: "", op_id: =first}}
          reply: {there: {versions: [{value: jam}, {value: tea}], context: c1}}
        - {is: PutIf, with: {put: {value: "jam,milk,tea", context: c1, op_id: =second}}, reply: {there: {context: c2}}}
        - is: PutIf
          with: {put: {value: milk, context: "", op_id: =third}}
          reply: {there: {versions: [{value: eggs}], context: c3}}
        - is: PutIf
          with: {put: {value: "eggs,milk", context: c3, op_id: =fourth}}
          reply: {written: {context: c4, info: {fencing_token: 7}}}
      answer: {found: {values: ["eggs,milk"], context: c4, fencing_token: 7}}
    - call: {call: delete_if, key: a}
      requests: [{is: DeleteIf, with: {delete: {context: c4}}, reply: {written: {}}}]

- name: update_atomic has no limit on the number of conflicts
  steps:
    - call: {call: update_atomic, key: a, item: milk}
      requests:
        - {is: GetLinearizable, reply: {}}
        - !range {from: 1, to: 50, each: {is: PutIf, reply: {there: {versions: [{value: tea}], context: "c###"}}}}
        - {is: PutIf, with: {put: {value: "milk,tea", context: c050}}, reply: {written: {context: last}}}
      answer: {found: {values: ["milk,tea"], context: last}}

- name: update_atomic starts no new round after an error
  steps:
    - call: {call: update_atomic, key: a, item: milk}
      requests:
        - {is: GetLinearizable, reply: {}}
        - {is: PutIf, fail: {code: INTERNAL, reason: STORAGE}}
      answer: {error: {kind: unavailable, operation: update_atomic, reason: STORAGE, outcome: unknown}}
    - call: {call: update_atomic, key: a, item: milk}
      requests: [{is: GetLinearizable, fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer: {error: {kind: denied, operation: update_atomic, reason: NOT_GRANTED, outcome: not_applied}}

- name: update_atomic rejects a CRDT and invalid TTLs
  steps:
    - call: {call: update_atomic, key: a, item: milk}
      requests: [{is: GetLinearizable, reply: {typed: {counter: 1}, context: c1}}]
      answer: &invalid {error: {kind: invalid}}
    - {call: {call: update_atomic, key: a, item: x, ttl_ms: 1000, initial_ttl_ms: 1000}, answer: *invalid}
    - {call: {call: update_atomic, key: a, item: x, ttl_ms: -1000}, answer: *invalid}

- name: each round of update_atomic keeps the expiry of its own value
  steps:
    - call: {call: update_atomic, key: a, item: milk}
      requests:
        - {is: GetLinearizable, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1}}
        - is: PutIf
          with: {put: {context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 7000}}
          reply: {there: {versions: [{value: tea}], context: c2}}
        - is: PutIf
          with: {put: {context: c2, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 0}}
          reply: {there: {versions: [{value: eggs, expires_at_ms: 9000}, {value: tea, expires_at_ms: 5000}], context: c3}}
        - is: PutIf
          with: {put: {context: c3, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 9000}}
          reply: {written: {context: c4}}
      answer: {found: {values: ["eggs,milk,tea"], context: c4}}

- name: update_atomic sends its TTL, and initial_ttl only if the key has no value
  steps:
    - call: {call: update_atomic, key: a, item: milk, ttl_ms: 3000}
      requests:
        - {is: GetLinearizable, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1}}
        - {is: PutIf, with: {put: {ttl_ms: 3000, expires_at_ms: 0}}, reply: {written: {context: c2}}}
    - call: {call: update_atomic, key: b, item: milk, initial_ttl_ms: 3000}
      requests:
        - {is: GetLinearizable, reply: {}}
        - is: PutIf
          with: {put: {ttl_ms: 3000, expires_at_ms: 0}}
          reply: {there: {versions: [{value: tea, expires_at_ms: 7000}], context: c1}}
        - {is: PutIf, with: {put: {context: c1, ttl_ms: 0, expires_at_ms: 7000}}, reply: {written: {context: c2}}}
      answer: {found: {values: ["milk,tea"], context: c2}}
