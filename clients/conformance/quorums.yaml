# Tunable consistency: which requests carry which quorum fields.

- name: every request carries the client's quorums
  options: {quorum: {r: 1, w: all, pr: one, pw: quorum, dw: 2}}
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, with: &read {r: {count: 1}, pr: {level: LEVEL_ONE}}, reply: {}}]
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, with: &write {w: {level: LEVEL_ALL}, pw: {level: LEVEL_QUORUM}, dw: {count: 2}}, reply: {}}]
    - call: {call: get_many, keys: [a]}
      requests: [{is: BatchGet, with: {requests: [*read]}, reply: {results: [{response: {}}]}}]
    - call: {call: create, key: a, value: x}
      requests: [{is: PutIf, with: {put: *write}, reply: {written: {context: c}}}]
    - call: {call: delete, key: a}
      requests: [{is: Delete, with: *write, reply: {}}]
    - call: {call: counter_add, key: a, by: 1}
      requests: [{is: Update, with: *write, reply: {typed: {counter: 1}}}]
    - call: {call: put_many, items: {a: x}}
      requests:
        - {is: BatchGet, with: {requests: [*read]}, reply: {results: [{response: {}}]}}
        - {is: BatchPut, with: {requests: [*write]}, reply: {results: [{response: {}}]}}
    - call: {call: flag_disable, key: a}
      requests: [{is: Get, with: *read, reply: {typed: {flag: true}, context: c}}, {is: Update, with: *write, reply: {}}]
    - call: {call: ping}
      requests: [{is: Get, with: *read, reply: {}}]

- name: results report a sloppy quorum
  steps:
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: x}], context: c, info: {acks: 2, fallbacks_counted: 1}}}]
      answer: {found: {values: [x], fallbacks_counted: 1}}
    - call: {call: add, key: a, value: y}
      requests: [{is: Put, reply: {context: d, info: {acks: 2, fallbacks_counted: 2}}}]
      answer: {found: {values: [y], fallbacks_counted: 2}}
    - call: {call: get, key: a}
      requests: [{is: Get, reply: {versions: [{value: y}], context: d, info: {acks: 2}}}]
      answer: {found: {values: [y], fallbacks_counted: 0}}

- name: delete_many carries the client's quorums
  options: {quorum: {w: all, pw: quorum, dw: 2}}
  steps:
    - call: {call: delete_many, keys: [a]}
      requests: [{is: Serve, with: {delete: {<<: *write, key: a}}, reply: {delete: {}}}]

- name: a call overrides only the quorums that it sets, and does not affect later calls
  options: {quorum: {w: 3, pw: 2, dw: 1}}
  steps:
    - call: {call: add, key: a, value: x, quorum: {w: 1, pw: 0}}
      requests: [{is: Put, with: {w: {count: 1}, pw: {count: 0}, dw: {count: 1}}, reply: {}}]
    - call: {call: add, key: a, value: x}
      requests: [{is: Put, with: {w: {count: 3}, pw: {count: 2}}, reply: {}}]
    - call: {call: get, key: a, quorum: {r: all}}
      requests: [{is: Get, with: {r: {level: LEVEL_ALL}, pr: null}, reply: {}}]

- name: without quorums the bucket's settings apply
  steps:
    - {call: {call: get, key: a}, requests: [{is: Get, with: {r: null, pr: null}, reply: {}}]}
    - call: {call: put, key: a, value: x}
      requests: [{is: Overwrite, with: {r: null, pr: null, put: {w: null, pw: null, dw: null}}, reply: {}}]
