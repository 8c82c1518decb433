# The option `background`. The runner checks the metadata `dynamo-priority` of every call, in all vectors.

- name: background, every kind of call to an endpoint declares it
  options: {background: true}
  steps:
    - {call: {call: get, key: a}, requests: [{is: Get, reply: {}}]}
    - {call: {call: get_many, keys: [a]}, requests: [{is: BatchGet, reply: {results: [{response: {}}]}}]}
    - {call: {call: keys, prefix: k}, requests: [{is: ListKeys, reply: {}}]}
    - {call: {call: watch, key: a, take: 1}, requests: [{is: Watch, replies: [{ready: {}}], silent: true}]}

- name: background, streams and large requests to a member declare it
  options: {background: true, hedging: false}
  members: {A: {}}
  ring: {primaries: [[A]]}
  steps:
    - warm_up: {route: [A, E]}
    - {call: {call: add, key: a, value: !bytes 33000}, requests: [{is: Put, at: A, unary: true, reply: {}}]}
