# Read-modify-write calls lose no concurrent write.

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

- name: update in an lww bucket has no limit on the number of conflicts
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - !range
          from: 1
          to: 50
          each:
            - {is: PutIf, reply: {there: {versions: [{value: jam}], context: stale}}}
            - {is: Get, reply: {versions: [{value: tea}], context: "c###", info: {bucket_version: 4}}}
        - {is: PutIf, with: {put: {value: "milk,tea", context: c050}}, reply: {written: {context: last}}}
      answer: {found: {values: ["milk,tea"], context: last}}

- name: update in an lww bucket never falls back to an unconditional write
  steps:
    - call: {call: update, key: a, item: milk}
      requests:
        - {is: Get, reply: {info: {bucket_version: 4}}}
        - {is: ReplicaGet, reply: {rules: {last_write_wins: true, version: 4}}}
        - {is: PutIf, fail: {code: FAILED_PRECONDITION, reason: OLDER_RELEASE, outcome: not_applied}}
      answer: {error: {kind: invalid, operation: update, reason: OLDER_RELEASE, outcome: not_applied}}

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
