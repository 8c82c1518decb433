# The `attempt` field, which marks a write as the retry of an attempt that may have been applied.

- name: the attempt field of a first attempt is empty
  steps:
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, with: &first {attempt: !exactly {}}, reply: {context: c1}}]
    - {call: {call: delete, key: a}, requests: [{is: Delete, with: *first, reply: {}}]}
    - {call: {call: set_add, key: a, members: [x]}, requests: [{is: Update, with: *first, reply: {}}]}
    - call: {call: create, key: a, value: x}
      requests: [{is: PutIf, with: {put: *first}, reply: {written: {context: c2}}}]
    - {call: {call: delete_if, key: a}, requests: [{is: DeleteIf, with: {delete: *first}, reply: {written: {}}}]}

- name: the attempt field stays empty after attempts that were not applied
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, with: *first, fail: &not_applied {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: not_applied}}
        - {is: Put, with: *first, fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED}}
        - {is: Put, with: *first, reply: {context: c1}}

- name: the attempt field stays empty after a refused connection
  down: 2
  steps:
    - call: {call: add, key: a, value: x}
      times: 4
      requests: [{is: Put, with: *first, reply: {context: c1}}]

- name: the attempt field counts from the start of the first attempt that timed out
  options: {attempt_ms: 2000}
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, with: *first, silent: true}
        - is: Put
          with: &timed_out {attempt: {retry_age_ms: !age {minimum_ms: 1950}, may_be_retry: false}}
          silent: true
        - {is: Put, with: &older {attempt: {retry_age_ms: !age {minimum_ms: 3900}}}, fail: *not_applied}
        - {is: Put, with: *older, reply: {context: c1}}
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, with: *first, reply: {context: c2}}]

- name: the attempt field does not count the time of attempts that were not applied
  steps:
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, replies: [{wait_ms: 600}], fail: *not_applied}
        - {is: Put, with: *first, fail: &partial {code: UNAVAILABLE, reason: QUORUM_NOT_MET, outcome: partial}}
        - is: Put
          with: {attempt: {retry_age_ms: !age {minimum_ms: 1, excluded_ms: 600}}}
          reply: {context: c1}

- name: the attempt field marks the retry of a delete and of a CRDT update
  steps:
    - call: {call: delete, key: a}
      requests:
        - {is: Delete, with: *first, fail: *partial}
        - {is: Delete, with: &retry {attempt: {retry_age_ms: !age {minimum_ms: 1}}}, reply: {}}
    - call: {call: counter_add, key: a, by: 1}
      requests:
        - {is: Update, with: *first, fail: {code: UNAVAILABLE}}
        - {is: Update, with: *retry, reply: {typed: {counter: 1}}}

- name: the attempt field marks the retry of a conditional write
  options: {attempt_ms: 2000}
  steps:
    - call: {call: create, key: a, value: x}
      requests:
        - {is: PutIf, with: {put: *first}, fail: *not_applied}
        - {is: PutIf, with: {put: *first}, silent: true}
        - {is: PutIf, with: {put: *timed_out}, reply: {written: {context: c1}}}
    - call: {call: delete_if, key: a}
      requests:
        - {is: DeleteIf, with: {delete: {<<: *first, op_id: =delete}}, silent: true}
        - {is: DeleteIf, with: {delete: {<<: *timed_out, op_id: =delete}}, reply: {written: {}}}
      answer: {done: true}

- name: the attempt field is empty again for each new op_id of a call
  steps:
    - call: {call: update, key: a, item: z}
      requests:
        - {is: Get, fail: {code: UNAVAILABLE}}
        - {is: Get, reply: {versions: [{value: x}], context: c1}}
        - {is: Put, with: *first, fail: *partial}
        - {is: Put, with: *retry, reply: {context: c2}}
        - {is: Get, reply: {versions: [{value: "x,z"}, {value: y}], context: c3}}
        - {is: Put, with: *first, reply: {context: c4}}
        - {is: Get, reply: {versions: [{value: "x,y,z"}], context: c4}}
    # The node has searched for the first attempt, so the conflict means that the attempt was not applied.
    - call: {call: update_atomic, key: a, item: milk}
      requests:
        - {is: GetLinearizable, reply: {versions: [{value: jam}], context: c1}}
        - {is: PutIf, with: {put: {<<: *first, op_id: =first}}, fail: {code: UNAVAILABLE}}
        - {is: PutIf, with: {put: {<<: *retry, op_id: =first}}, reply: {there: {versions: [{value: tea}], context: c2}}}
        - {is: PutIf, with: {put: {<<: *first, op_id: =second, value: "milk,tea"}}, reply: {written: {context: c3}}}
      answer: {found: {values: ["milk,tea"]}}

- name: the attempt field is set if a node reports the outcome unknown
  steps:
    # Without the trailer, both status codes would mean not_applied.
    - call: {call: add, key: a, value: x}
      requests:
        - {is: Put, fail: {code: RESOURCE_EXHAUSTED, reason: OVERLOADED, outcome: unknown}}
        - {is: Put, with: *retry, fail: {code: RESOURCE_EXHAUSTED, reason: TOO_MANY_SIBLINGS, outcome: unknown}}
      answer: {error: {kind: invalid, reason: TOO_MANY_SIBLINGS, outcome: unknown}}

- name: the attempt field of put_many is tracked for each entry
  steps:
    - call: {call: put_many, items: {a: x, b: x, c: x, d: x}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {}}, {response: {}}, {response: {}}]}}
        - is: BatchPut
          with: {requests: [*first, *first, *first, *first]}
          reply:
            results:
              - {response: {}}
              - &entry_not_applied {error: {code: 14, reason: QUORUM_NOT_MET, outcome: {state: STATE_NOT_APPLIED}}}
              - &entry_partial {error: {code: 14, reason: QUORUM_NOT_MET, outcome: {state: STATE_PARTIAL}}}
              - {error: {code: 8, reason: OVERLOADED, outcome: {state: STATE_UNKNOWN}}}
        - {is: BatchPut, with: {requests: [*first, *retry, *retry]}, fail: {code: UNAVAILABLE}}
        - is: BatchPut
          with: {requests: [*retry, *retry, *retry]}
          reply: {results: [{response: {}}, {response: {}}, {response: {}}]}
      answer: {done: true}

- name: the attempt field of delete_many is tracked for each entry
  options: {attempt_ms: 2000}
  steps:
    - call: {call: delete_many, keys: [a, b, c]}
      requests:
        - {is: Serve, with: {delete: {<<: *first, key: a}}, reply: *entry_not_applied}
        - {is: Serve, with: {delete: {<<: *first, key: b}}, reply: *entry_partial}
        - {is: Serve, with: {delete: {<<: *first, key: c}}, silent: true}
        - {is: Serve, with: {delete: {<<: *first, key: a}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {<<: *retry, key: b}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {<<: *retry, key: c}}, reply: {delete: {}}}
      answer: {done: true}
