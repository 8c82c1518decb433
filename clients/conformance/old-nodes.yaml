# Nodes that are too old for the client. No call is retried, or continues with other requests.

- name: too old, UNIMPLEMENTED fails a call at once
  nodes: 2
  steps:
    - call: {call: put, key: a, value: x}
      requests: [{is: Overwrite, fail: &unimplemented {code: UNIMPLEMENTED, message: ""}}]
      answer: &not_applied
        error:
          <<: &too_old
            kind: invalid
            reason: OLDER_RELEASE
            message: !contains "the node is too old for this client and must be upgraded"
            attempts: 1
          outcome: not_applied
    - call: {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: GetAndTouch, fail: *unimplemented}]
      answer: *not_applied
    - call: {call: get_linearizable, key: a}
      requests: [{is: GetLinearizable, fail: *unimplemented}]
      answer: {error: *too_old}
    - call: {call: update_atomic, key: a, item: x}
      requests: [{is: GetLinearizable, fail: *unimplemented}]
      answer: *not_applied
    - {call: {call: create, key: a, value: x}, requests: [{is: PutIf, fail: *unimplemented}], answer: *not_applied}
    - {call: {call: get, key: a}, requests: [{is: Get, reply: {versions: [{value: x}], context: c1}}]}
    - {call: {call: delete_if, key: a}, requests: [{is: DeleteIf, fail: *unimplemented}], answer: *not_applied}
    - call: &ensure {call: ensure_bucket, conflict: lww}
      requests: [{is: EnsureBucket, fail: *unimplemented}]
      answer: *not_applied
    - call: {call: watch_prefix, prefix: p, take: 1}
      requests: [{is: Watch, fail: *unimplemented}]
      answer: {told: [], error: *too_old}

- name: too old, an earlier attempt still counts for the outcome
  nodes: 2
  steps:
    - call: {call: put, key: a, value: x}
      requests:
        - {is: Overwrite, fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: unknown}}
        - {is: Overwrite, fail: *unimplemented}
      answer: {error: {<<: *too_old, outcome: unknown, attempts: 2}}

- name: too old, EnsureBucket does not report the bucket's TTL
  nodes: 2
  steps:
    - {call: *ensure, requests: [{is: EnsureBucket, reply: {}}], answer: {error: {<<: *too_old, outcome: unknown}}}
