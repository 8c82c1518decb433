# The session store, cart, rate limiter and readiness probe of the clients' READMEs.

- name: session store, each request finds the user and renews the session
  options: {bucket: sessions}
  steps:
    - call: &load {call: get_and_touch, key: s1, ttl_ms: 1800000}
      requests:
        - is: GetAndTouch
          with: {get: {bucket: sessions, key: s1}, ttl_ms: 1800000}
          reply: {versions: [{value: alice}], context: c1}
      answer: {found: {values: [alice]}}

- name: session store, a logout stays a logout
  options: {bucket: sessions}
  steps:
    # A logout does not depend on an earlier read, so it also deletes later renewals.
    - call: {call: delete, key: s1}
      requests: [{is: Delete, with: {bucket: sessions, key: s1, force: true, context: ""}, reply: {context: c3}}]
    - call: *load
      requests: [{is: GetAndTouch, reply: {context: c3}}]
      answer: {found: {values: []}}
    # The other side of a network partition renewed the session.
    - call: *load
      requests: [{is: GetAndTouch, reply: {versions: [{value: alice}], context: c4, deleted_concurrently: true}}]
      answer: {found: {values: [], deleted: true}}

- name: session store, a save replaces a live session
  steps:
    - call: &save {call: put_if_present, key: s1, value: new, ttl_ms: 1800000}
      requests:
        - &live {is: GetLinearizable, reply: {versions: [{value: old}], context: c1}}
        - {is: PutIf, with: {put: {value: new, context: c1}}, reply: {there: {versions: [{value: old}], context: c2}}}
        - {is: PutIf, with: {put: {value: new, context: c2, ttl_ms: 1800000}}, reply: {written: {context: c3}}}
      answer: {written: true}
    - call: {call: put_if_present, key: s1, value: new}
      requests:
        - {is: GetLinearizable, reply: {versions: [{value: old, expires_at_ms: 7000}], context: c1}}
        - {is: PutIf, with: {put: {ttl_ms: 0, default_expires_at_ms: 7000}}, reply: {written: {context: c2}}}
      answer: {written: true}

- name: session store, a save does not revive a session after a logout
  steps:
    - call: *save
      requests: [{is: GetLinearizable, reply: {context: c3}}]
      answer: &ended !exactly {written: false}
    - call: *save
      requests: [*live, {is: PutIf, reply: {there: {context: c3}}}]
      answer: *ended
    - call: *save
      requests: [{is: GetLinearizable, reply: {versions: [{value: old}], context: c4, deleted_concurrently: true}}]
      answer: *ended

- name: session store, an outage is an error and not a logout
  options: {bucket: sessions, operation_ms: 3000}
  steps:
    - call: {call: get_and_touch, key: s1, ttl_ms: 1800000}
      always: {fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
      answer: {error: {kind: unavailable, operation: get_and_touch}}

- name: cart, concurrent additions to a siblings cart are all kept
  options: {bucket: carts}
  steps:
    - call: {call: update, key: alice, item: milk}
      requests:
        - {is: Get, with: {bucket: carts, key: alice}, reply: {info: {bucket_version: 1}}}
        - {is: ReplicaGet, with: {bucket: carts}, reply: {rules: {version: 1}}}
        - {is: Put, with: {value: milk}, reply: {context: c1}}
        - {is: Get, reply: {versions: [{value: tea}, {value: milk}, {value: jam}], context: c2, info: {bucket_version: 1}}}
        - {is: Put, with: {value: "jam,milk,tea", context: c2}, reply: {context: c3}}
        - {is: Get, reply: {versions: [{value: "jam,milk,tea"}], context: c3, info: {bucket_version: 1}}}
      answer: {found: {values: ["jam,milk,tea"]}}

- name: cart, a retried addition to a map cart counts once
  nodes: 2
  options: {bucket: baskets, attempt_ms: 2000}
  steps:
    - call: {call: map_update, key: alice, changes: [{field: milk, increment: 2}]}
      requests:
        - {is: Update, with: &milk {bucket: baskets, map: {fields: [{name: milk, increment: 2}]}, op_id: =first}, at: A, silent: true}
        - {is: Update, with: *milk, not_at: A, reply: {context: c1}}
      answer: {done: true}

- name: rate limiter, each hit is one request that does not extend the window
  options: {bucket: limits, attempt_ms: 2000}
  steps:
    - call: &hit {call: counter_add, key: alice, by: 1, initial_ttl_ms: 60000}
      requests:
        - is: Update
          with: &window {bucket: limits, increment: 1, return_value: true, initial_ttl_ms: 60000, ttl_ms: 0, expires_at_ms: 0, op_id: =first}
          reply: {typed: {counter: 1}}
      answer: {number: 1}
    - call: *hit
      requests:
        - {is: Update, with: {<<: *window, op_id: =second}, silent: true}
        - {is: Update, with: {<<: *window, op_id: =second}, reply: {typed: {counter: 2}}}
      answer: {number: 2}

- name: rate limiter, a hit returns the rest of the window
  steps:
    - call: &windowed {call: counter_add_in_window, key: alice, by: 2, window_ms: 60000}
      requests:
        - is: Update
          with: {increment: 2, return_value: true, initial_ttl_ms: 60000, ttl_ms: 0, must_expire: true}
          reply: {typed: {counter: 5}, expires_in_ms: 1500}
      answer: {number: 5, remaining_ms: 1500}
    # A node of the previous release reports no expiry.
    - call: *windowed
      requests: [{is: Update, reply: {typed: {counter: 7}}}]
      answer: {number: 7, remaining_ms: 60000}

- name: ping reads one key, with the usual retries
  nodes: 2
  steps:
    - call: {call: ping}
      requests:
        - {is: Get, with: &probe {bucket: b, key: "\0", absent_ok: true}, at: A, fail: {code: UNAVAILABLE}}
        - {is: Get, with: *probe, not_at: A, reply: {}}
      answer: {done: true}

- name: ping fails without credentials or a quorum
  options: {operation_ms: 3000}
  steps:
    - call: {call: ping}
      requests: [{is: Get, fail: {code: UNAUTHENTICATED, reason: INVALID_TOKEN}}]
      answer: {error: {kind: denied, operation: ping, reason: INVALID_TOKEN}}
    - call: {call: ping}
      always: {fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
      answer: {error: {kind: unavailable, operation: ping, reason: QUORUM_NOT_MET}}
