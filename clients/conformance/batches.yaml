# put_many and delete_many.

- name: put_many replaces the values that it has read
  steps:
    - call: {call: put_many, items: {a: x, b: y}, ttl_ms: 1000}
      requests:
        - is: BatchGet
          with: {requests: [{bucket: b, key: a, absent_ok: true}, {bucket: b, key: b, absent_ok: true}]}
          reply: {results: [{response: {versions: [{value: v}, {value: w}], context: c1}}, {response: {context: c2}}]}
        - is: BatchPut
          with:
            requests:
              - {bucket: b, key: a, value: x, context: c1, ttl_ms: 1000, op_id: =first}
              - {bucket: b, key: b, value: y, context: c2, ttl_ms: 1000, op_id: =second}
          reply: {results: [{response: {context: c3}}, {response: {context: c4}}]}
      answer: {done: true}

- name: put_many and delete_many send nothing for an empty input
  steps:
    - {call: {call: put_many, items: {}}, answer: {done: true}}
    - {call: {call: delete_many, keys: []}, answer: {done: true}}

- name: put_many retries only the failed entries, with the same op_id
  steps:
    - call: {call: put_many, items: {a: x, b: y, c: z}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {context: c1}}, {response: {}}]}}
        - {is: BatchPut, with: &three {requests: [{op_id: =a}, {op_id: =b}, {op_id: =c}]}, fail: {code: UNAVAILABLE}}
        - is: BatchPut
          with: *three
          reply:
            results:
              - {response: {}}
              - {error: {code: 14, reason: QUORUM_NOT_MET, outcome: {state: STATE_PARTIAL}}}
              - {error: {code: 8, reason: OVERLOADED, outcome: {state: STATE_NOT_APPLIED}}}
        - is: BatchPut
          with: {requests: [{key: b, value: y, context: c1, op_id: =b}, {key: c, value: z, op_id: =c}]}
          reply: {results: [{response: {}}, {response: {}}]}
      answer: {done: true}

- name: put_many retries a partly rejected batch without using the retry budget
  steps:
    - call: {call: put_many, items: {a: x, b: y}}
      times: 25
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {}}]}}
        - is: BatchPut
          reply: {results: [{response: {}}, {error: {code: 8, reason: OVERLOADED, outcome: {state: STATE_NOT_APPLIED}}}]}
        - {is: BatchPut, with: {requests: [{key: b}]}, reply: {results: [{response: {}}]}}
      answer: {done: true}

- name: put_many reads and writes 100 keys at a time
  steps:
    - call: {call: put_many, items: !range {from: 1, to: 101, mapping: true, each: {"k###": "v###"}}}
      requests:
        - is: BatchGet
          with: {requests: !range {from: 1, to: 100, each: {key: "k###"}}}
          reply: {results: !range {from: 1, to: 100, each: {response: {context: "c###"}}}}
        - is: BatchPut
          with: {requests: !range {from: 1, to: 100, each: {key: "k###", value: "v###", context: "c###", op_id: "=###"}}}
          reply: {results: !range {from: 1, to: 100, each: {response: {}}}}
        - {is: BatchGet, with: {requests: [{key: k101}]}, reply: {results: [{response: {context: c101}}]}}
        - {is: BatchPut, with: {requests: [{key: k101, context: c101, op_id: =last}]}, reply: {results: [{response: {}}]}}
      answer: {done: true}

- name: put_many sends at most 1 MiB in a request, but at least one entry
  steps:
    - call: {call: put_many, items: {a: !bytes 400000, b: !bytes 400000, c: !bytes 400000}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {}}, {response: {}}]}}
        - {is: BatchPut, with: {requests: [{key: a}, {key: b}]}, reply: {results: [{response: {}}, {response: {}}]}}
        - {is: BatchPut, with: {requests: [{key: c}]}, reply: {results: [{response: {}}]}}
      answer: {done: true}
    - call: {call: put_many, items: {a: !bytes 1048576}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}]}}
        - {is: BatchPut, with: {requests: [{key: a}]}, reply: {results: [{response: {}}]}}
      answer: {done: true}

- name: put_many writes a key with omitted siblings with a single put
  steps:
    - call: {call: put_many, items: {a: x, b: y}, ttl_ms: 1000}
      any_order: true
      requests:
        - is: BatchGet
          reply: {results: [{response: {versions: [{value: v}], context: c1, left_out: 1}}, {response: {context: c2}}]}
        - {is: BatchPut, with: {requests: [{key: b, context: c2}]}, reply: {results: [{response: {}}]}}
        - {is: Overwrite, with: {put: {key: a, value: x, context: "", ttl_ms: 1000}}, reply: {context: c3}}
      answer: {done: true}

- name: put_many names the key that fails, and is unknown if another key was written
  steps:
    - call: {call: put_many, items: {a: x, c: y}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {}}]}}
        - is: BatchPut
          reply: {results: [{response: {}}, &too_large {error: {code: 3, reason: VALUE_TOO_LARGE, outcome: {state: STATE_NOT_APPLIED}}}]}
      answer: {error: {kind: invalid, operation: put_many, bucket: b, key: c, reason: VALUE_TOO_LARGE, outcome: unknown}}
    - call: {call: put_many, items: {a: x, c: y}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}, {response: {}}]}}
        - {is: BatchPut, reply: {results: [*too_large, {response: {}}]}}
      answer: {error: {kind: invalid, key: a, outcome: unknown}}

- name: put_many is not applied if no entry was written
  steps:
    - call: {call: put_many, items: {a: x}}
      requests: [{is: BatchGet, reply: {results: [{error: {code: 7, reason: NOT_GRANTED}}]}}]
      answer: {error: {kind: denied, operation: put_many, key: a, outcome: not_applied}}
    - call: {call: put_many, items: {a: x}}
      requests:
        - {is: BatchGet, reply: {results: [{response: {}}]}}
        - {is: BatchPut, reply: {results: [*too_large]}}
      answer: {error: {kind: invalid, operation: put_many, key: a, outcome: not_applied}}

- name: put_many is unknown if a later chunk fails
  steps:
    - call: {call: put_many, items: !range {from: 1, to: 101, mapping: true, each: {"k###": x}}}
      requests:
        - {is: BatchGet, reply: &hundred {results: !range {from: 1, to: 100, each: {response: {}}}}}
        - {is: BatchPut, reply: *hundred}
        - {is: BatchGet, reply: {results: [{error: {code: 7, reason: NOT_GRANTED}}]}}
      answer: {error: {kind: denied, operation: put_many, key: k101, outcome: unknown}}

- name: delete_many deletes each distinct key, and ignores absent keys
  steps:
    - call: {call: delete_many, keys: [a, c, a]}
      requests:
        - {is: Serve, with: {delete: {bucket: b, key: a, force: true, op_id: =a}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {bucket: b, key: c, force: true, op_id: =c}}, reply: {error: {code: 5, reason: KEY_NOT_FOUND}}}
      answer: {done: true}

- name: delete_many retries only the failed keys, with the same op_id
  steps:
    - call: {call: delete_many, keys: [a, c]}
      requests:
        - {is: Serve, with: {delete: {key: a, op_id: =a}}, reply: {error: {code: 14, reason: QUORUM_NOT_MET}}}
        - {is: Serve, with: {delete: {key: c, op_id: =c}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {key: a, op_id: =a}}, reply: {delete: {}}}
      answer: {done: true}

- name: delete_many retries a request that gets no response
  options: {attempt_ms: 2000}
  steps:
    - call: {call: delete_many, keys: [a, c]}
      requests:
        - {is: Serve, with: {delete: {key: a, op_id: =a}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {key: c, op_id: =c}}, silent: true}
        - {is: Serve, with: {delete: {key: c, op_id: =c}}, reply: {delete: {}}}
      answer: {done: true}

- name: delete_many retries at another node if the stream fails
  nodes: 2
  steps:
    - call: {call: delete_many, keys: [a]}
      requests:
        - {is: Serve, with: {delete: {key: a, op_id: =a}}, at: A, fail: {code: UNAVAILABLE}}
        - {is: Serve, with: {delete: {key: a, op_id: =a}}, not_at: A, reply: {delete: {}}}
      answer: {done: true}

- name: delete_many sends at most 100 keys in a message
  steps:
    - call: {call: delete_many, keys: !range {from: 1, to: 101, each: "k###"}}
      requests: !range {from: 1, to: 101, each: {is: Serve, with: {delete: {key: "k###", op_id: "=###"}}, reply: {delete: {}}}}
      answer: {done: true}

- name: delete_many names the key that fails, and is unknown if another key was deleted
  steps:
    - call: {call: delete_many, keys: [a]}
      requests:
        - is: Serve
          with: {delete: {key: a}}
          reply: &denied {error: {code: 7, reason: NOT_GRANTED, outcome: {state: STATE_NOT_APPLIED}}}
      answer: {error: {kind: denied, operation: delete_many, key: a, outcome: not_applied}}
    - call: {call: delete_many, keys: [a, c]}
      requests:
        - {is: Serve, with: {delete: {key: a}}, reply: {delete: {}}}
        - {is: Serve, with: {delete: {key: c}}, reply: *denied}
      answer: {error: {kind: denied, operation: delete_many, bucket: b, key: c, reason: NOT_GRANTED, outcome: unknown}}
