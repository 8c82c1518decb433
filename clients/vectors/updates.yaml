# Read-modify-write calls: they lose no concurrent write and no expiry.

- name: update in an lww bucket is a compare-and-swap loop
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {context: tombstone, info: {bucket_version: 4}}}
        - {is: ReplicaGet, with: {bucket: b, bucket_version: 4}, reply: {rules: {last_write_wins: true, version: 4}}}
        - {is: PutIf, with: {put: {value: milk, context: "", op_id: =first}}, reply: {there: {versions: [{value: tea}], context: c1}}}
        - {is: Get, reply: {versions: [{value: "jam,tea"}], context: c2, info: {bucket_version: 4}}}
        - {is: PutIf, with: {put: {value: "jam,milk,tea", context: c2, op_id: =second}}, reply: {written: {context: c3}}}
      answer: {found: {values: ["jam,milk,tea"], context: c3}}

- name: update in an lww bucket never falls back to an unconditional write
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - {is: PutIf, fail: {code: FAILED_PRECONDITION, reason: OLDER_RELEASE, outcome: not_applied}}
      answer: {error: {kind: invalid, operation: update, reason: OLDER_RELEASE, outcome: not_applied}}

- name: update keeps the latest expiry in a bucket without a policy
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}, {value: tea, expires_at_ms: 5000}], context: c1}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 7000}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea", expires_at_ms: 7000}], context: c2}}
      answer: {found: {expires_at_ms: 7000}}
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}, {value: tea}], context: c1}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}], context: c2}}
      answer: {found: {expires_at_ms: 0}}

- name: update with a TTL replaces the expiry
  needs: optional-ttl
  steps:
    - call: {call: update, key: a, item: milk, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1}}
        - {is: Put, with: {ttl_ms: 3000, expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk", expires_at_ms: 9000}], context: c2}}

- name: update lets the TTL of a bucket restart
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1, info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {version: 4}}}
        - {is: Put, with: {context: c1, ttl_ms: 0, expires_at_ms: 0}, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "jam,milk", expires_at_ms: 9000}], context: c2}}
      answer: {found: {expires_at_ms: 9000}}

- name: update restores the expiry if the bucket's policy has no TTL
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {versions: [{value: jam, expires_at_ms: 7000}], context: c1, info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - {is: PutIf, with: {put: {context: c1, expires_at_ms: 0, op_id: =first}}, reply: {written: {context: c2}}}
        - {is: Get, reply: {versions: [{value: "jam,milk"}], context: c2}}
        - {is: PutIf, with: {put: {context: c2, expires_at_ms: 7000, op_id: =second}}, reply: {there: {versions: [{value: "jam,milk,tea"}], context: c3}}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}], context: c3}}
        - {is: PutIf, with: {put: {value: "jam,milk,tea", context: c3, expires_at_ms: 7000, op_id: =third}}, reply: {written: {context: c4}}}
      answer: {found: {values: ["jam,milk,tea"], context: c4}}

- name: touch without a TTL restarts the bucket's TTL, or else keeps the expiry
  needs: optional-ttl
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: x, expires_at_ms: 7000}], context: c1}}]
    - call: {call: touch, key: a}
      requests:
        - {is: PutIf, with: {put: {value: x, context: c1, ttl_ms: 0, expires_at_ms: 0}}, reply: {written: {context: c2}}}
        - {is: Get, reply: {versions: [{value: x, expires_at_ms: 9000}], context: c2}}
      answer: {found: {values: [x], context: c2}}
    # The result of a write has no expiry, so this call reads it first.
    - call: {call: touch, key: a}
      requests:
        - {is: Get, reply: {versions: [{value: x, expires_at_ms: 9000}], context: c2}}
        - {is: PutIf, with: {put: {context: c2, op_id: =first}}, reply: {written: {context: c3}}}
        - {is: Get, reply: {versions: [{value: x}], context: c3}}
        - {is: PutIf, with: {put: {value: x, context: c3, expires_at_ms: 9000, op_id: =second}}, reply: {written: {context: c4}}}
      answer: {found: {values: [x], context: c4}}

- name: get_and_touch renews a value, and accepts a concurrent renewal
  steps:
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: x}, {value: x}], context: c1}}
        - {is: PutIf, with: {put: {key: a, value: x, context: c1, ttl_ms: 3000}}, reply: {written: {context: c2}}}
      answer: {found: {values: [x], context: c2}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: x}], context: c2}}
        - {is: PutIf, reply: {there: {versions: [{value: x}], context: c3}}}
      answer: {found: {values: [x], context: c3}}

- name: get_and_touch never revives a deleted key
  steps:
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: Get, reply: {context: c1}}]
      answer: {found: {values: []}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: x}], context: c2}}
        - {is: PutIf, reply: {there: {context: c3}}}
      answer: {found: {values: []}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c4, deleted_concurrently: true}}]
      answer: {found: {values: [], deleted: true}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests:
        - {is: Get, reply: {versions: [{value: x}], context: c5}}
        - {is: PutIf, reply: {there: {versions: [{value: x}], context: c6, deleted_concurrently: true}}}
      answer: {found: {values: [], deleted: true}}

- name: get_and_touch rejects siblings that differ, and data types
  steps:
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: Get, reply: {versions: [{value: x}, {value: y}], context: c1}}]
      answer: {error: {kind: invalid}}
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: Get, reply: {typed: {counter: 1}, context: c1}}]
      answer: {error: {kind: invalid}}
