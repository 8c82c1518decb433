# Keeping, restarting and initializing an expiry. Each takes a single write.

- name: update sends the latest expiry of the siblings as the default
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}, {value: tea, expires_at_ms: 5000}], context: c1}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 7000}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea", expires_at_ms: 7000}], context: c2}}
      answer: {found: {expires_at_ms: 7000}}

- name: update sends no expiry if a sibling never expires
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}, {value: tea}], context: c1}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}], context: c2}}
      answer: {found: {expires_at_ms: 0}}

- name: update in a siblings bucket with a policy never writes again to restore the expiry
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1, info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {version: 4}}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 7000}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk"}], context: c2}}
      answer: {found: {values: ["jam,milk"], context: c2}}

- name: a later round of a siblings update uses its own expiry, or else the last one it saw
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1}}
        - {is: Put, with: {context: c1, default_expires_at_ms: 7000}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk", expires_at_ms: 7000}, {value: tea, expires_at_ms: 9000}], context: c3}}
        - {is: Put, with: {context: c3, default_expires_at_ms: 9000}, reply: {context: c4}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}, {value: eggs}], context: c5}}
        - {is: Put, with: {context: c5, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 9000}, reply: {context: c6}}
        - {is: Get, reply: {versions: [{value: "eggs,jam,milk,tea", expires_at_ms: 9000}], context: c6}}
      answer: {found: {values: ["eggs,jam,milk,tea"], expires_at_ms: 9000}}

- name: each round of an lww update uses the expiry of its own read
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1, info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - is: PutIf
          with: {put: {context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 7000}}
          reply: {there: {versions: [{value: tea}], context: c2}}
        - {is: Get, reply: {versions: [{value: tea}], context: c2, info: {bucket_version: 4}}}
        - is: PutIf
          with: {put: {context: c2, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 0}}
          reply: {there: {versions: [{value: eggs, expires_at_ms: 5000}], context: c3}}
        - {is: Get, reply: {versions: [{value: eggs, expires_at_ms: 5000}], context: c3, info: {bucket_version: 4}}}
        - is: PutIf
          with: {put: {context: c3, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 5000}}
          reply: {written: {context: c4}}
      answer: {found: {values: ["eggs,milk"], context: c4}}

- name: update with a TTL replaces the expiry
  steps:
    - call: {call: update, key: a, item: milk, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1}}
        - {is: Put, with: {ttl_ms: 3000, expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk", expires_at_ms: 9000}], context: c2}}

- name: update applies initial_ttl only if the key has no value
  steps:
    - call: {call: update, key: a, item: milk, initial_ttl_ms: 3000}
      requests:
        - {is: Get, reply: {context: c1}}
        - {is: Put, with: {ttl_ms: 3000, expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: milk, expires_at_ms: 7000}], context: c2}}
    - call: {call: update, key: a, item: tea, initial_ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: milk, expires_at_ms: 7000}], context: c2}}
        - {is: Put, with: {ttl_ms: 0, expires_at_ms: 7000}, reply: {context: c3}}
        - {is: Get, reply: {versions: [{value: "milk,tea", expires_at_ms: 7000}], context: c3}}
    - call: {call: update, key: b, item: tea, initial_ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: milk}], context: c4}}
        - {is: Put, with: {ttl_ms: 0, expires_at_ms: 18446744073709551615}, reply: {context: c5}}
        - {is: Get, reply: {versions: [{value: "milk,tea"}], context: c5}}

- name: an lww update with initial_ttl keeps the expiry of a concurrent creation
  steps:
    - call: {call: update, key: a, item: milk, initial_ttl_ms: 3000}
      requests:
        - {is: Get, reply: {info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - is: PutIf
          with: {put: {ttl_ms: 3000, expires_at_ms: 0}}
          reply: {there: {versions: [{value: tea, expires_at_ms: 7000}], context: c1}}
        - {is: Get, reply: {versions: [{value: tea, expires_at_ms: 7000}], context: c1, info: {bucket_version: 4}}}
        - {is: PutIf, with: {put: {context: c1, ttl_ms: 0, expires_at_ms: 7000}}, reply: {written: {context: c2}}}
      answer: {found: {values: ["milk,tea"], context: c2}}

- name: touch without a TTL sends the expiry as the default
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: x, expires_at_ms: 7000}], context: c1}}]
    - call: {call: touch, key: a}
      requests:
        - is: PutIf
          with: {put: {value: x, context: c1, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 7000}}
          reply: {written: {context: c2}}
      answer: {found: {values: [x], context: c2}}
    # The result of a write does not include the expiry, so this call reads it first.
    - call: {call: touch, key: a}
      requests:
        - {is: Get, reply: {versions: [{value: x, expires_at_ms: 9000}], context: c2}}
        - is: PutIf
          with: {put: {value: x, context: c2, ttl_ms: 0, expires_at_ms: 0, default_expires_at_ms: 9000}}
          reply: {written: {context: c3}}
      answer: {found: {values: [x], context: c3}}

- name: touch without a TTL keeps the latest expiry of identical siblings
  steps:
    - call: {call: get, key: a}
      requests:
        - {is: Get, reply: &expiring {versions: [{value: x, expires_at_ms: 5000}, {value: x, expires_at_ms: 7000}], context: c1}}
    - call: {call: touch, key: a}
      requests:
        - {is: Get, optional: true, reply: *expiring}
        - {is: PutIf, with: {put: {context: c1, default_expires_at_ms: 7000}}, reply: {written: {context: c2}}}
    - call: {call: get, key: a}
      requests: [{is: Get, reply: &permanent {versions: [{value: x, expires_at_ms: 5000}, {value: x}], context: c3}}]
    - call: {call: touch, key: a}
      requests:
        - {is: Get, optional: true, reply: *permanent}
        - {is: PutIf, with: {put: {context: c3, default_expires_at_ms: 0}}, reply: {written: {context: c4}}}

- name: a CRDT write without a TTL keeps the expiry
  steps:
    - call: {call: counter_add, key: a, by: 1}
      requests:
        - {is: Update, with: &keep {keep_expiry: true, ttl_ms: 0, initial_ttl_ms: 0, expires_at_ms: 0}, reply: {typed: {counter: 1}}}
    - {call: {call: set_add, key: a, members: [x]}, requests: [{is: Update, with: *keep, reply: {}}]}
    - {call: {call: flag_enable, key: a}, requests: [{is: Update, with: *keep, reply: {}}]}
    - {call: {call: register_set, key: a, value: x}, requests: [{is: Update, with: *keep, reply: {}}]}
    - call: {call: map_update, key: a, changes: [{field: f, increment: 1}]}
      requests: [{is: Update, with: *keep, reply: {}}]

- name: a removal from a CRDT keeps the expiry
  steps:
    - call: {call: set_remove, key: a, members: [x]}
      requests: [{is: Get, reply: {typed: {set: {members: [x]}}, context: c}}, {is: Update, with: *keep, reply: {}}]
    - call: {call: flag_disable, key: a}
      requests: [{is: Get, reply: {typed: {flag: true}, context: c}}, {is: Update, with: *keep, reply: {}}]
    - call: {call: map_update, key: a, changes: [{field: f, remove: true}]}
      requests:
        - {is: Get, reply: {typed: {map: {fields: [{name: f, value: {counter: 1}}]}}, context: c}}
        - {is: Update, with: *keep, reply: {}}

- name: a CRDT write sends its TTL
  steps:
    - call: {call: counter_add, key: a, by: 1, ttl_ms: 3000}
      requests: [{is: Update, with: &ttl {<<: *keep, ttl_ms: 3000}, reply: {typed: {counter: 1}}}]
    - {call: {call: set_add, key: a, members: [x], ttl_ms: 3000}, requests: [{is: Update, with: *ttl, reply: {}}]}
    - {call: {call: flag_enable, key: a, ttl_ms: 3000}, requests: [{is: Update, with: *ttl, reply: {}}]}
    - {call: {call: register_set, key: a, value: x, ttl_ms: 3000}, requests: [{is: Update, with: *ttl, reply: {}}]}
    - call: {call: map_update, key: a, changes: [{field: f, increment: 1}], ttl_ms: 3000}
      requests: [{is: Update, with: *ttl, reply: {}}]

- name: a CRDT write sends its initial_ttl
  steps:
    - call: {call: counter_add, key: a, by: 1, initial_ttl_ms: 3000}
      requests: [{is: Update, with: &initial {<<: *keep, initial_ttl_ms: 3000}, reply: {typed: {counter: 1}}}]
    - call: {call: set_add, key: a, members: [x], initial_ttl_ms: 3000}
      requests: [{is: Update, with: *initial, reply: {}}]
    - call: {call: flag_enable, key: a, initial_ttl_ms: 3000}
      requests: [{is: Update, with: *initial, reply: {}}]
    - call: {call: register_set, key: a, value: x, initial_ttl_ms: 3000}
      requests: [{is: Update, with: *initial, reply: {}}]
    - call: {call: map_update, key: a, changes: [{field: f, increment: 1}], initial_ttl_ms: 3000}
      requests: [{is: Update, with: *initial, reply: {}}]

- name: a TTL together with an initial_ttl is rejected
  steps:
    - {call: {call: update, key: a, item: x, ttl_ms: 1000, initial_ttl_ms: 1000}, answer: &invalid {error: {kind: invalid}}}
    - {call: {call: counter_add, key: a, by: 1, ttl_ms: 1000, initial_ttl_ms: 1000}, answer: *invalid}
    - {call: {call: set_add, key: a, members: [x], ttl_ms: 1000, initial_ttl_ms: 1000}, answer: *invalid}
    - {call: {call: flag_enable, key: a, ttl_ms: 1000, initial_ttl_ms: 1000}, answer: *invalid}
    - {call: {call: register_set, key: a, value: x, ttl_ms: 1000, initial_ttl_ms: 1000}, answer: *invalid}
    - call: {call: map_update, key: a, changes: [{field: f, increment: 1}], ttl_ms: 1000, initial_ttl_ms: 1000}
      answer: *invalid

- name: a negative TTL or initial_ttl is rejected
  steps:
    - {call: {call: put, key: a, value: x, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: add, key: a, value: x, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: create, key: a, value: x, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: put_many, items: {a: x}, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: update, key: a, item: x, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: update, key: a, item: x, initial_ttl_ms: -1000}, answer: *invalid}
    - {call: {call: get_and_touch, key: a, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: counter_add, key: a, by: 1, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: counter_add, key: a, by: 1, initial_ttl_ms: -1000}, answer: *invalid}
    - {call: {call: set_add, key: a, members: [x], ttl_ms: -1000}, answer: *invalid}
    - {call: {call: flag_enable, key: a, initial_ttl_ms: -1000}, answer: *invalid}
    - {call: {call: register_set, key: a, value: x, ttl_ms: -1000}, answer: *invalid}
    - {call: {call: map_update, key: a, changes: [{field: f, increment: 1}], initial_ttl_ms: -1000}, answer: *invalid}
    - {call: {call: ensure_bucket, conflict: lww, ttl_ms: -1000}, answer: *invalid}

- name: ensure_bucket succeeds if only the TTL differs
  steps:
    - call: {call: ensure_bucket, conflict: lww, ttl_ms: 60000}
      requests: [{is: EnsureBucket, with: {conflict: CONFLICT_LWW, ttl_ms: 60000}, reply: {ttl_ms: 30000}}]
      answer: {done: true}
    - call: {call: ensure_bucket, conflict: lww, ttl_ms: 60000}
      requests: [{is: EnsureBucket, reply: {ttl_ms: 0}}]
      answer: {done: true}
