# A member's name and IP address (routing.md). Members listen on 127.0.0.1, so ::1 stands for a wrong address.

- name: addresses, a member whose name is stale is reached at its IP address
  options: &unhedged {hedging: false}
  members: &stale {A: {host: "[::1]"}}
  ring: &correct_ip {members: [A], primaries: [[A]], ip_addresses: {A: 127.0.0.1}}
  steps:
    - &reach_a {warm_up: {route: [A, E]}}

# A DNS label has at most 63 bytes, so the lookup fails without a query.
- name: addresses, a member whose name does not resolve is reached at its IP address
  options: *unhedged
  members: {A: {host: !bytes 64}}
  ring: *correct_ip
  steps: [*reach_a]

- name: addresses, a member's IP address can be an IPv6 address
  options: *unhedged
  ipv6: true
  members: {A: {host: 127.0.0.1}}
  ring: &ipv6 {members: [A], primaries: [[A]], ip_addresses: {A: "::1"}}
  steps: [*reach_a]

- name: addresses, the IP address stays in use if the name leads to another member
  options: *unhedged
  members: {A: {host: "[::1]"}, Other: {port_of: A}}
  ring: *correct_ip
  steps:
    - *reach_a
    - &end_stream
      call: {call: get, key: a}
      requests: [{is: Get, at: A, ends_stream: {code: OK}}, &at_endpoint {is: Get, at: E, reply: {}}]
    - *reach_a
    - counts: {opened: {A: 2, Other: 1}}

- name: addresses, a ring without the IP address does not erase it
  options: *unhedged
  members: *stale
  ring: *correct_ip
  steps:
    - *reach_a
    - ring: {epoch: 2, primaries: [[A]]}
    - {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 2}}}]}
    - warm_up: {rings: !at_least 2}
    - *end_stream
    - *reach_a

- name: addresses, the IP address is not used while the name works
  options: *unhedged
  members: &other_at_ip {A: {}, Other: {port_of: A}}
  ring: *ipv6
  steps:
    - *reach_a
    - *end_stream
    - *reach_a
    - counts: {opened: {A: 2, Other: 0}}

- name: addresses, a new IP address keeps a ready stream, and is tried once if it leads to another member
  options: *unhedged
  members: *other_at_ip
  ring: *correct_ip
  steps:
    - *reach_a
    - ring: *ipv6
    - {call: {call: get, key: a}, requests: [{is: Get, at: A, reply: {info: {ring_epoch: 2}}}]}
    - warm_up: {rings: !at_least 2}
    - {call: {call: get, key: a}, times: 30, requests: [{is: Get, at: A, reply: {}}]}
    - counts: {opened: {A: 1, Other: 0}, closed: {A: 0}}
    - *end_stream
    - *reach_a
    - *end_stream
    - *reach_a
    - counts: {opened: {A: 3, Other: 1}}

# After six failed handshakes at the name, the pause is 8 s.
- name: addresses, a new IP address in a ring of the same epoch ends the pause of a failed member
  options: *unhedged
  members: {A: {host: "[::1]"}, B: {}, Other: {port_of: A}}
  ring: {members: [A, B], primaries: [[A, B]]}
  steps:
    - warm_up: {opened: {Other: 4}}
    - warm_up: {opened: {Other: 6}}
    - ring: {members: [A, B], primaries: [[A, B]], ip_addresses: {A: 127.0.0.1}}
    - {warm_up: {route: [A, B, E]}, within_ms: 5000}

- name: addresses, a client that has never reached a member does not poll the ring
  members: {A: {handshake: {reply: {member_id: b}}}}
  ring: *ipv6
  steps:
    - warm_up: {opened: {A: !at_least 5}}
    - counts: {rings: !at_most 3}
    - {call: {call: get, key: a}, requests: [*at_endpoint]}
