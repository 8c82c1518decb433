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
        - {is: PutIf, fail: {code: FAILED_PRECONDITION, reason: QUOTA_EXCEEDED, outcome: not_applied}}
      answer: {error: {kind: invalid, operation: update, reason: QUOTA_EXCEEDED, outcome: not_applied}}
