# Overwrite and GetAndTouch (routing.md).

- name: Overwrite is the only request of a replacing put
  steps:
    - call: {call: put, key: a, value: x, ttl_ms: 1500}
      requests:
        - is: Overwrite
          with:
            put: {bucket: b, key: a, value: x, context: "", ttl_ms: 1500, op_id: =first, attempt: &first !exactly {}, w: null}
            r: null
            pr: null
          reply: {context: c1}
      answer: {found: {values: [x], context: c1}}
    - call: {call: put, key: a, value: y, seen: true}
      requests: [{is: Put, with: {value: y, context: c1, ttl_ms: 0, op_id: =second}, reply: {context: c2}}]
      answer: {found: {values: [y], context: c2}}
    - {call: {call: add, key: a, value: z}, requests: [{is: Put, with: {context: ""}, reply: {}}]}

- name: Overwrite and GetAndTouch carry the read and write quorums
  options: {quorum: {r: 1, w: all, pr: one, pw: quorum, dw: 2}}
  steps:
    - call: {call: put, key: a, value: x}
      requests:
        - is: Overwrite
          with:
            <<: &read {r: {count: 1}, pr: {level: LEVEL_ONE}}
            put: &write {w: {level: LEVEL_ALL}, pw: {level: LEVEL_QUORUM}, dw: {count: 2}}
          reply: {}
    - call: &touch {call: get_and_touch, key: a, ttl_ms: 3000}
      requests: [{is: GetAndTouch, with: {<<: *write, get: *read}, reply: {}}]

- name: Overwrite is retried with the same op_id, and fails like a Put
  nodes: 2
  steps:
    - call: &put {call: put, key: a, value: x}
      requests:
        - is: Overwrite
          at: A
          with: {put: {op_id: =first, attempt: *first}}
          fail: &partial {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: partial}
        - is: Overwrite
          not_at: A
          with: {put: {op_id: =first, attempt: &retry {retry_age_ms: !age {minimum_ms: 1}}}}
          fail: &denied {code: PERMISSION_DENIED, reason: NOT_GRANTED}
      answer: {error: {kind: denied, operation: put, bucket: b, key: a, outcome: partial, attempts: 2}}
    - call: *put
      requests: [{is: Overwrite, fail: {code: INVALID_ARGUMENT, reason: INVALID_ARGUMENT}}]
      answer: {error: {kind: invalid, operation: put, outcome: not_applied, attempts: 1}}

- name: GetAndTouch is the only request of get_and_touch
  steps:
    - call: *touch
      requests:
        - is: GetAndTouch
          with: {get: {bucket: b, key: a, r: null}, ttl_ms: 3000, tolerance_ms: 0, w: null}
          reply: {versions: [{value: x, expires_at_ms: 7000}], context: c1}
      answer: {found: {values: [x], context: c1, expires_at_ms: 7000}}
    - call: *touch
      requests: [{is: GetAndTouch, reply: {context: c2}}]
      answer: {found: {values: [], context: c2, deleted: false}}
    - call: *touch
      requests: [{is: GetAndTouch, reply: {versions: [{value: x}], context: c3, deleted_concurrently: true}}]
      answer: {found: {values: [], deleted: true}}

- name: GetAndTouch accepts identical siblings, and rejects siblings that differ and data types
  steps:
    - call: *touch
      requests: [{is: GetAndTouch, reply: {versions: [{value: x}, {value: x}], context: c1}}]
      answer: {found: {context: c1}}
    - call: *touch
      requests: [{is: GetAndTouch, reply: {versions: [{value: x}, {value: y}], context: c2}}]
      answer: &invalid {error: {kind: invalid, operation: get_and_touch}}
    - {call: *touch, requests: [{is: GetAndTouch, reply: {typed: {counter: 1}, context: c3}}], answer: *invalid}

- name: GetAndTouch has the tolerance in milliseconds, rounded down
  steps:
    - call: {<<: *touch, ttl_ms: 1800000, tolerance: 0.01}
      requests: [{is: GetAndTouch, with: {ttl_ms: 1800000, tolerance_ms: 18000}, reply: {}}]
    - call: {<<: *touch, ttl_ms: 1001, tolerance: 0.75}
      requests: [{is: GetAndTouch, with: {ttl_ms: 1001, tolerance_ms: 750}, reply: {}}]
    - call: {<<: *touch, tolerance: 0.99999}
      requests: [{is: GetAndTouch, with: {tolerance_ms: 2999}, reply: {}}]
    - {call: {<<: *touch, tolerance: 0}, requests: [{is: GetAndTouch, with: {tolerance_ms: 0}, reply: {}}]}

- name: GetAndTouch is not sent with a tolerance outside its range
  steps:
    - {call: {<<: *touch, tolerance: 1}, answer: *invalid}
    - {call: {<<: *touch, tolerance: -0.01}, answer: *invalid}

- name: GetAndTouch is retried at another node, and an error is not an absent key
  nodes: 2
  steps:
    - call: *touch
      requests: [{is: GetAndTouch, at: A, fail: *partial}, {is: GetAndTouch, not_at: A, fail: *denied}]
      answer: {error: {kind: denied, operation: get_and_touch, key: a, attempts: 2}}
