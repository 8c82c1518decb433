//! Tests of the validation, encoding and versioning of bucket policies.

use super::*;

fn policy(name: &str, version: u64) -> BucketPolicy {
    BucketPolicy {
        version,
        ..BucketPolicy::default_for(name)
    }
}

fn full() -> BucketPolicy {
    BucketPolicy {
        name: "carts-2".into(),
        version: 7,
        n: Some(5),
        r: Some(2),
        w: Some(4),
        conflict: Conflict::Map,
        ttl_ms: Some(86_400_000),
        ttl_removed_ms: 0,
        read_repair: ReadRepair::Blocking,
    }
}

#[test]
fn policy_encoding_round_trips() {
    for policy in [policy("a", 1), full()] {
        assert_eq!(BucketPolicy::decode(policy.encode()), Ok(policy));
    }
}

#[test]
fn decode_rejects_invalid_policy_fields() {
    let framed = |body: &[u8]| {
        let mut out = Vec::new();
        seal_frame(&mut out, FORMAT_VERSION, |out| out.extend_from_slice(body));
        Bytes::from(out)
    };
    let valid = [1, b'a', 1, 0, 0, 0, 0, 0, 1];
    assert!(BucketPolicy::decode(framed(&valid)).is_ok());
    let with = |index: usize, byte: u8| {
        let mut body = valid;
        body[index] = byte;
        BucketPolicy::decode(framed(&body))
    };
    let invalid = |field| Err(DecodeError::Invalid(field));
    assert_eq!(with(1, b'A'), invalid("bucket policy"));
    assert_eq!(with(1, 0xff), invalid("bucket name"));
    assert_eq!(with(2, 0), invalid("bucket policy"), "version 0 is no version");
    assert_eq!(with(3, 65), invalid("bucket policy"), "n");
    assert_eq!(with(6, 7), invalid("conflict policy"));
    assert_eq!(with(8, 3), invalid("read repair"));
}

#[test]
fn policy_check_validates_name_version_ttl_and_quorum() {
    assert_eq!(full().check(), Ok(()));
    for (name, valid) in [("", false), ("a-0", true), ("A", false), ("a.b", false)] {
        assert_eq!(policy(name, 1).check().is_ok(), valid, "{name}");
    }
    assert!(policy(&"x".repeat(64), 1).check().is_err());
    assert_eq!(policy("a", 0).check(), Err(PolicyError::Version(0)));
    for ttl_ms in [0, TTL_MS_MAX + 1] {
        let ttl = BucketPolicy {
            ttl_ms: Some(ttl_ms),
            ..full()
        };
        assert_eq!(ttl.check(), Err(PolicyError::Ttl(ttl_ms)));
    }
    let w = BucketPolicy { w: Some(6), ..full() };
    assert!(matches!(w.check(), Err(PolicyError::Quorum(error)) if error.field == "w"));
}

#[test]
fn bucket_quorum_overrides_cluster_quorum() {
    let configured = Quorum::new(3, 1, 3).unwrap();
    let effective_quorum = |policy: BucketPolicy| {
        policy
            .quorum(&configured)
            .map(|quorum| (quorum.n, quorum.r, quorum.w))
            .map_err(|error| error.field)
    };
    assert_eq!(effective_quorum(policy("a", 1)), Ok((3, 1, 3)));
    assert_eq!(effective_quorum(full()), Ok((5, 2, 4)));
    let n = |n, r| BucketPolicy {
        n: Some(n),
        r,
        ..policy("a", 1)
    };
    assert_eq!(effective_quorum(n(5, None)), Ok((5, 3, 3)));
    assert_eq!(effective_quorum(n(3, Some(2))), Ok((3, 2, 3)));
    let r = BucketPolicy {
        r: Some(4),
        ..policy("a", 1)
    };
    assert_eq!(effective_quorum(r), Err("r"));
}

#[test]
fn policy_update_requires_the_next_version() {
    let mut buckets = Buckets::new();
    assert_eq!(buckets.policy("a"), BucketPolicy::default_for("a"));
    assert!(matches!(
        buckets.put(policy("a", 2)),
        Err(PolicyError::Outdated {
            current_version: 0,
            ..
        })
    ));
    buckets.put(policy("a", 1)).unwrap();
    buckets.put(policy("a", 1)).unwrap();
    let changed = BucketPolicy {
        ttl_ms: Some(5),
        ..policy("a", 2)
    };
    buckets.put(changed.clone()).unwrap();
    assert!(matches!(
        buckets.put(policy("a", 2)),
        Err(PolicyError::Outdated {
            current_version: 2,
            ..
        })
    ));
    let counter = BucketPolicy {
        conflict: Conflict::Counter,
        ..policy("a", 3)
    };
    assert_eq!(buckets.get("a"), Some(&changed));
    // Stored values remain readable, so a policy set by mistake can be reverted.
    buckets.put(counter.clone()).unwrap();
    assert_eq!(buckets.get("a"), Some(&counter));
    buckets.put(policy("a", 4)).unwrap();
}

#[test]
fn new_policy_is_rejected_at_the_bucket_limit() {
    let mut buckets = Buckets::new();
    for index in 0..BUCKETS_MAX {
        buckets.put(policy(&format!("b{index}"), 1)).unwrap();
    }
    assert_eq!(buckets.put(policy("more", 1)), Err(PolicyError::TooMany));
    buckets.put(policy("b7", 2)).unwrap();
}

#[test]
fn tenant_gets_half_of_the_slots_that_others_leave() {
    let mut buckets = Buckets::new();
    for index in 0..250 {
        buckets.insert(policy(&format!("a-{index}"), 1));
        buckets.insert_tombstone(policy(&format!("b-{index}"), 1));
    }
    let both = ["a-".to_owned(), "b-".to_owned()];
    let used_up = PolicyError::ShareUsedUp { held: 500, free: 500 };
    assert_eq!(buckets.check_share("a-new", &both), Err(used_up));
    assert_eq!(buckets.check_share("a-0", &both), Ok(()));
    assert_eq!(buckets.check_share("b-0", &both), Ok(()));
    assert_eq!(buckets.check_share("a-new", &[]), Ok(()));
    for index in 0..=250 {
        let name = format!("c-{index}");
        assert_eq!(
            buckets.check_share(&name, &["c-".to_owned()]).is_ok(),
            index < 250
        );
        buckets.insert(policy(&name, 1));
    }
}

#[test]
fn policy_records_the_removal_of_its_ttl_until_it_gets_a_new_one() {
    let without_ttl = || policy("carts-2", 8);
    for (generation, first_ms, repeated_ms) in
        [(5, 3000, 501_000), (6, TTL_REMOVED_MS_MAX, TTL_REMOVED_MS_MAX)]
    {
        let formats = Formats::finished(generation);
        assert_eq!(
            without_ttl().replacing(&without_ttl(), 1500, formats),
            without_ttl()
        );
        let removed = without_ttl().replacing(&full(), 1500, formats);
        assert_eq!(removed.ttl_removed_ms, first_ms);
        assert_eq!(without_ttl().replacing(&removed, 500_000, formats), removed);
        assert_eq!(removed.clone().replacing(&removed, 500_000, formats), removed);
        let repeated = without_ttl().with_ttl_removed_at(TTL_REMOVED_MS_MAX);
        assert_eq!(
            repeated.replacing(&removed, 500_000, formats).ttl_removed_ms,
            repeated_ms
        );
        assert_eq!(full().replacing(&removed, 500_000, formats), full());
    }
}

#[test]
fn removed_ttl_is_a_valid_ttl_of_a_century_for_earlier_releases() {
    for wall_ms in [0, 1_800_000_000_000, u64::MAX] {
        let removed = policy("a", 8).replacing(&full(), wall_ms, Formats::finished(5));
        let days = encode_ttl(&removed) / 86_400_000;
        assert!((36_450..36_600).contains(&days), "{days}");
        assert_eq!(BucketPolicy::decode(removed.encode()), Ok(removed));
    }
    for (ttl_ms, decoded_ms) in [
        (1, 1),
        (TTL_MS_MAX - 2, TTL_MS_MAX - 2),
        (TTL_MS_MAX - 1, TTL_MS_MAX),
    ] {
        let policy = BucketPolicy {
            ttl_ms: Some(ttl_ms),
            ..full()
        };
        assert_eq!(
            BucketPolicy::decode(policy.encode()).unwrap().ttl_ms,
            Some(decoded_ms)
        );
    }
}
