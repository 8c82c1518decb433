# Locks; see locks.md. With a TTL of an hour, no renewal or poll is due during a vector.

- name: a free lock takes one write, and its release another
  steps:
    - call: &lock {call: lock, key: job, ttl_ms: 3600000, wait_ms: 60000}
      times: 2
      requests:
        - &taken
          is: PutIf
          with: &create {put: {bucket: b, key: job, value: $owner, context: "", ttl_ms: 3600000}}
          reply: &written {written: {context: c1, info: {fencing_token: 7}}}
        - &released {is: DeleteIf, with: {delete: {key: job, context: c1, force: false}}, reply: {written: {}}}
      answer: &held {token: 7, signalled: false, lost: false}

- name: a lock without a timeout tries once
  steps:
    - call: {<<: *lock, wait_ms: 0}
      requests: [*taken, *released]
      answer: *held
    - call: {<<: *lock, wait_ms: 0}
      requests:
        - &rejected {is: PutIf, with: *create, reply: &foreign {there: {versions: [{value: rival}], context: c0}}}
        - {is: Watch, optional: true, silent: true}
      answer: &conflict
        error:
          kind: conflict
          operation: lock
          message: !contains "the lock is held by another owner; waited "
          there: {values: [rival]}

- name: a waiter for a held lock only watches, until its timeout
  steps:
    - call: {<<: *lock, wait_ms: 3000}
      requests:
        - *rejected
        - &watch_held
          is: Watch
          with: {key: job}
          replies: [&rival {changed: {key: job, digest: 1, found: {versions: [{value: rival}]}}}, {ready: {}}]
          silent: true
      answer: *conflict
      took_ms: [2990, 30000]

- name: a waiter takes the lock when the watch reports its release
  steps:
    - call: *lock
      requests:
        - *rejected
        - {is: Watch, replies: [*rival, {ready: {}}, {wait_ms: 300}, {changed: {key: job, found: {}}}], silent: true}
        - *taken
        - *released
      answer: *held
      took_ms: [300, 30000]

# A watch can skip a short hold entirely, so no event need follow a lost race.
- name: a waiter for a lock that loses races keeps trying while the watch shows a free lock
  steps:
    - call: *lock
      requests: [*rejected, &watch_free {is: Watch, replies: [{ready: {}}], silent: true}, *rejected, *rejected, *taken, *released]
      answer: *held

- name: a waiter for a lock backs off while its lost races are slow
  steps:
    - call: {<<: *lock, wait_ms: 3000}
      requests: [*rejected, *watch_free]
      always: {replies: [{wait_ms: 100}, *foreign]}
      at_most: 14
      answer: *conflict

# With many waiters, the watch's state is older than a short hold.
- name: a waiter for a lock that changes owners keeps trying while the watch shows a held lock
  steps:
    - call: {<<: *lock, wait_ms: 20000}
      requests:
        - *rejected
        - &watch_stale
          is: Watch
          alive: {followed: 1, replicas: 1}
          replies: [{ready: {}}, {wait_ms: 2000}, *rival]
        - &overtaken {is: PutIf, replies: [{wait_ms: 4000}, &second {there: {versions: [{value: second}]}}]}
        - *taken
        - *released
      answer: *held

- name: a waiter for a lock only watches again once the owner stays the same
  steps:
    - call: {<<: *lock, wait_ms: 9000}
      requests: [*rejected, *watch_stale, *overtaken, {is: PutIf, reply: *second}]
      answer: {error: {kind: conflict, there: {values: [second]}}}

- name: a waiter for a lock polls while its watch is silent
  steps:
    - call: {<<: *lock, ttl_ms: 30000}
      requests:
        - {is: PutIf, reply: *foreign}
        - {is: Watch, silent: true}
        - {is: PutIf, reply: *written}
        - *released
      answer: *held
      took_ms: [2990, 30000]

- name: a waiter recognizes a lock that its failed write has taken
  steps:
    - call: *lock
      requests:
        - &unknown {is: PutIf, with: *create, fail: {code: INTERNAL, reason: INTERNAL, outcome: unknown}}
        - *watch_free
        - {is: PutIf, with: *create, reply: &own {there: {versions: [{value: $owner}], context: c5}}}
        - {is: PutIf, with: {put: {value: $owner, context: c5, ttl_ms: 3600000}}, reply: *written}
        - *released
      answer: *held

- name: a failed acquisition releases a lock that it may have taken
  steps:
    - call: {<<: *lock, wait_ms: 3000}
      requests:
        - *unknown
        - *watch_held
        - {is: GetLinearizable, reply: {versions: [{value: $owner}], context: c1}}
        - *released
      answer: {error: {kind: unavailable, reason: INTERNAL}}

- name: a cancelled acquisition awaits its write and releases the lock
  steps:
    - call: {<<: *lock, cancel_ms: 2000}
      requests: [{is: PutIf, with: *create, replies: [{wait_ms: 4000}, *written]}, *released]
      answer: {cancelled: true}

- name: a lock renews itself, and is released after a renewal without a response
  steps:
    - call: {<<: *lock, ttl_ms: 15000, hold_ms: 8000}
      requests:
        - {is: PutIf, with: {put: {value: $owner, ttl_ms: 15000}}, reply: *written}
        - is: PutIf
          with: {put: {value: $owner, context: c1, ttl_ms: 15000}}
          reply: {written: {context: c2, info: {fencing_token: 8}}}
        - {is: PutIf, with: {put: {value: $owner, context: c2}}, silent: true}
        - {is: DeleteIf, with: {delete: {context: c2}}, reply: *own}
        - {is: DeleteIf, with: {delete: {context: c5}}, reply: {written: {}}}
      answer: *held

- name: a failed renewal that took effect is not a loss of the lock
  steps:
    - call: {<<: *lock, ttl_ms: 15000, hold_ms: 5200}
      requests:
        - &taken_briefly {is: PutIf, with: {put: {value: $owner}}, reply: *written}
        - {<<: *unknown, with: {put: {context: c1}}}
        - {is: PutIf, with: {put: {context: c1}}, reply: *own}
        - {is: PutIf, with: {put: {value: $owner, context: c5}}, reply: &renewed {written: {context: c6}}}
        - {is: PutIf, optional: true, reply: *renewed}
        - {is: DeleteIf, with: {delete: {context: c6}}, reply: {written: {}}}
      answer: *held

- name: a lock with another owner is lost at once, and is not released
  steps:
    - call: {<<: *lock, ttl_ms: 15000, hold_ms: 60000}
      requests: [*taken_briefly, {is: PutIf, with: {put: {context: c1}}, reply: *foreign}]
      answer: &lost {token: 7, signalled: true, lost: true}
      took_ms: [2990, 9000]

# The lease starts with the write, not with its late response.
- name: a lock is lost before its lease ends, although a renewal is still waiting
  steps:
    - call: {<<: *lock, ttl_ms: 9000, hold_ms: 60000}
      requests:
        - {is: PutIf, replies: [{wait_ms: 3000}, *written]}
        - {is: PutIf, silent: true}
        - {is: DeleteIf, with: {delete: {context: c1}}, reply: *foreign}
      answer: *lost
      took_ms: [5990, 8900]

- name: a lock needs a valid TTL, permission and a fencing token
  steps:
    - {call: {<<: *lock, ttl_ms: 999}, answer: {error: {kind: invalid}}}
    - call: *lock
      requests: [{is: PutIf, fail: {code: PERMISSION_DENIED, reason: NOT_GRANTED}}]
      answer: {error: {kind: denied, reason: NOT_GRANTED}}
    - call: *lock
      requests: [{is: PutIf, with: *create, reply: {written: {context: c1}}}, *released]
      answer: {error: {kind: invalid, reason: OLDER_RELEASE}}
