# The events of a watch, and its failover.

- name: a key watch delivers the current value and each change, without duplicates
  steps:
    - call: {call: watch, key: a, take: 4}
      requests:
        - is: Watch
          with: {bucket: b, key: a}
          alive: {followed: 2, replicas: 3}
          replies:
            - changed: {key: a, digest: 1, found: {versions: [{value: x, expires_at_ms: 5000}], context: c1}}
            - ready: {}
            - {}  # an unknown kind of event, from a later release
            - changed: {key: a, digest: 1, found: {versions: [{value: x, expires_at_ms: 5000}], context: c1}}
            - changed: {key: a, digest: 2, found: {versions: [{value: y}, {value: z}], context: c2}}
            - changed: {key: a, digest: 3, found: {context: c3}}
            - changed: {key: a, digest: 4, found: {context: c4}}
            - changed: {key: a, digest: 5, found: {versions: [{value: ""}], context: c5}}
      answer:
        told:
          - {key: a, values: [x], context: c1, expires_at_ms: 5000}
          - {key: a, values: [y, z], context: c2}
          - {key: a, values: [], context: c3}
          - {key: a, values: [""], context: c5}
        followed: 2
        replicas: 3

- name: a watch reports an absent key once, and detects a delete during a reconnect
  nodes: 2
  steps:
    - call: {call: watch, key: a, take: 4}
      requests:
        - {is: Watch, at: A, replies: [{ready: {}}], fail: {code: UNAVAILABLE}}
        - is: Watch
          not_at: A
          # This stream ends without an error.
          replies: [{ready: {}}, {changed: {key: a, digest: 1, found: {versions: [{value: x}]}}}]
        - is: Watch
          alive: {followed: 3, replicas: 3}
          replies: [{ready: {}}, {changed: {key: a, digest: 2, found: {versions: [{value: y}]}}}]
      answer:
        told: [{key: a, values: []}, {key: a, values: [x]}, {key: a, values: []}, {key: a, values: [y]}]

- name: a prefix watch delivers only the differences after a failover
  nodes: 2
  steps:
    - call: {call: watch_prefix, prefix: p, take: 8}
      requests:
        - is: Watch
          with: {bucket: b, prefix: p}
          at: A
          replies:
            # This digest and p1's next one are equal when converted to a double.
            - changed: {key: p1, digest: 18446744073709551614, found: {versions: [{value: x}]}}
            - changed: {key: p2, digest: 0, found: {versions: [{value: x}]}}
            - ready: {}
            - changed: {key: never, digest: 9, found: {context: c}}
            - changed: {key: p3, digest: 3, found: {versions: [{value: x}]}}
          fail: {code: UNAVAILABLE, reason: SHUTTING_DOWN}
        - is: Watch
          with: {bucket: b, prefix: p}
          not_at: A
          # This stream fails before Ready, so the keys that it omits do not count as deleted.
          replies: [{changed: {key: p3, digest: 3, found: {versions: [{value: x}]}}}]
          fail: {code: UNAVAILABLE}
        - is: Watch
          alive: {followed: 3, replicas: 3}
          replies:
            - changed: {key: p1, digest: 18446744073709551615, found: {versions: [{value: y}]}}
            - changed: {key: p2, digest: 0, found: {versions: [{value: x}]}}
            - changed: {key: p4, digest: 4, found: {versions: [{value: x}]}}
            - ready: {}
            - changed: {key: p2, digest: 5, found: {context: c}}
      answer:
        told:
          - {key: p1, values: [x]}
          - {key: p2, values: [x]}
          - {ready: true}
          - {key: p3, values: [x]}
          - {key: p1, values: [y]}
          - {key: p4, values: [x]}
          - {key: p3, values: []}
          - {key: p2, values: []}

- name: a watch keeps retrying beyond the operation timeout
  down: 1
  options: {operation_ms: 100}
  steps:
    - call: {call: watch_prefix, prefix: "", take: 1}
      requests:
        - {is: Watch, fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED}}
        - {is: Watch, replies: [{wait_ms: 150}], fail: {code: UNAVAILABLE, reason: QUORUM_NOT_MET}}
        - {is: Watch, alive: {followed: 1, replicas: 1}, replies: [{ready: {}}]}
      answer: {told: [{ready: true}]}

- name: a watch fails over if heartbeats stop
  nodes: 2
  options: {silence_ms: 2000}
  steps:
    - call: {call: watch, key: a, take: 2}
      requests:
        - {is: Watch, at: A, replies: [{ready: {}}], silent: true}
        - is: Watch
          not_at: A
          alive: {followed: 2, replicas: 3}
          replies: [{changed: {key: a, digest: 1, found: {versions: [{value: x}]}}}, {ready: {}}]
      answer: {told: [{values: []}, {values: [x]}], followed: 2}
      # Less than the clients' default of 6 s.
      took_ms: [1950, 5900]

- name: a slow consumer does not cause a failover
  options: {silence_ms: 2000, operation_ms: 300, attempt_ms: 100}
  steps:
    - call: {call: watch, key: a, take: 2, pause_ms: 2200}
      requests:
        - is: Watch
          alive: {followed: 3, replicas: 3}
          replies:
            - ready: {}
            - wait_ms: 4400
            - changed: {key: a, digest: 1, found: {versions: [{value: x}]}}
      answer: {told: [{values: []}, {values: [x]}]}

- name: a watch reads siblings that were omitted from an event
  steps:
    - call: {call: watch, key: a, take: 1}
      requests:
        - is: Watch
          alive: {followed: 3, replicas: 3}
          replies: [{changed: {key: a, digest: 1, found: {context: c1, left_out: 2}}}, {ready: {}}]
        - {is: Get, with: {bucket: b, key: a}, reply: {versions: [{value: x}, {value: y}], context: c2}}
      answer: {told: [{key: a, values: [x, y], context: c2}]}

- name: a permanent error ends a watch
  steps:
    - call: {call: watch, key: a, take: 2}
      requests: [{is: Watch, at: A, replies: [{ready: {}}], fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer:
        told: [{values: []}]
        error: {kind: denied, operation: watch, bucket: b, key: a, reason: NOT_GRANTED, node: A}

- name: a running watch survives a node that is out of memory for watches
  steps:
    - call: {call: watch, key: a, take: 2}
      requests:
        - {is: Watch, replies: [{ready: {}}], fail: {code: RESOURCE_EXHAUSTED, reason: WATCH_TOO_LARGE}}
        - {is: Watch, fail: {code: RESOURCE_EXHAUSTED, reason: WATCH_TOO_LARGE}}
        - is: Watch
          alive: {followed: 3, replicas: 3}
          replies: [{changed: {key: a, digest: 1, found: {versions: [{value: x}]}}}, {ready: {}}]
      answer: {told: [{values: []}, {values: [x]}]}
      took_ms: [740, 5000]

- name: a watch that is too large from the start fails
  steps:
    - call: {call: watch_prefix, prefix: p, take: 1}
      requests: [{is: Watch, fail: {code: RESOURCE_EXHAUSTED, reason: WATCH_TOO_LARGE}}]
      answer: {told: [], error: {kind: unavailable, reason: WATCH_TOO_LARGE}}
