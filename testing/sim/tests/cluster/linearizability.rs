//! Tests the simulator's linearizability checker against an exhaustive search.

use dynamo_sim::invariants::linearizability::check;
use dynamo_sim::register::{ConditionalOutcome, RegisterHistory, RegisterValue, Tick};
use dynamo_sim::rng::Rng;

/// An operation that requires the value `before` and leaves the value `after`.
#[derive(Clone, Copy)]
struct Operation {
    began: Tick,
    /// `None` for a write that need not take effect.
    ended: Option<Tick>,
    before: RegisterValue,
    after: RegisterValue,
    /// The fencing token of a write that was acknowledged or read.
    token: Option<u64>,
}

/// Returns true if some order of `remaining` is valid, agrees with real time, and has increasing tokens.
fn search(remaining: &[Operation], value: RegisterValue, last_token: u64) -> bool {
    let Some(first_end) = remaining.iter().filter_map(|operation| operation.ended).min() else {
        return true;
    };
    remaining.iter().enumerate().any(|(index, next)| {
        let rest = [&remaining[..index], &remaining[index + 1..]].concat();
        next.began < first_end
            && next.before == value
            && next.token.is_none_or(|token| token > last_token)
            && search(&rest, next.after, next.token.unwrap_or(last_token))
    })
}

fn operations(history: &RegisterHistory) -> Vec<Operation> {
    let writes = (0..).zip(&history.writes).filter_map(|(number, write)| {
        let read = history.reads.iter().find(|read| read.value == Some(number));
        let (ended, token) = match write.outcome {
            ConditionalOutcome::Applied { ended, token } => (Some(ended), Some(token)),
            ConditionalOutcome::Unknown => (None, read.map(|read| read.token)),
            ConditionalOutcome::Rejected | ConditionalOutcome::NotApplied => return None,
        };
        Some(Operation {
            began: write.began,
            ended,
            before: write.expected,
            after: (!write.is_delete).then_some(number),
            token,
        })
    });
    let reads = history.reads.iter().map(|read| Operation {
        began: read.began,
        ended: Some(read.ended),
        before: read.value,
        after: read.value,
        token: None,
    });
    writes.chain(reads).collect()
}

/// Generates overlapping operations with arbitrary results. Each write has its own token.
fn random_history(rng: &mut Rng) -> RegisterHistory {
    let mut history = RegisterHistory::default();
    let (mut values, mut tokens) = (vec![None], Vec::new());
    let (mut open_writes, mut open_reads) = (Vec::new(), Vec::new());
    for _ in 0..rng.between(4, 18) {
        let value =
            values[rng.index(values.len()).max(rng.index(values.len()))].filter(|_| rng.per_mille(700));
        match rng.index(4) {
            0 => {
                let is_delete = value.is_some() && rng.coin();
                let number = history.begin_write(value, is_delete);
                tokens.push((u64::from(number) + rng.between(1, 3)) * 100 + u64::from(number));
                values.extend((!is_delete).then_some(Some(number)));
                open_writes.push(number);
            }
            1 if !open_writes.is_empty() => {
                let number = open_writes.swap_remove(rng.index(open_writes.len()));
                if rng.per_mille(900) {
                    history.acknowledge(number, tokens[number as usize]);
                } else {
                    history.writes[number as usize].outcome = ConditionalOutcome::Rejected;
                }
            }
            2 if !open_reads.is_empty() => {
                let began = open_reads.swap_remove(rng.index(open_reads.len()));
                history.end_read(began, value, value.map_or(0, |number| tokens[number as usize]));
            }
            _ => open_reads.push(history.tick()),
        }
    }
    history
}

#[test]
fn checker_agrees_with_an_exhaustive_search() {
    let (mut rng, mut counts) = (Rng::new(1, "histories"), [0; 2]);
    for _ in 0..200_000 {
        let history = random_history(&mut rng);
        let (result, is_valid) = (check(&history), search(&operations(&history), None, 0));
        assert_eq!(result.is_ok(), is_valid, "{result:?} for {history:?}");
        counts[usize::from(is_valid)] += 1;
    }
    assert!(counts.iter().all(|count| *count > 10_000), "{counts:?}");
}

#[test]
fn value_with_two_tokens_took_effect_twice() {
    let mut history = RegisterHistory::default();
    let create = history.begin_write(None, false);
    history.acknowledge(create, 1);
    let began = history.tick();
    history.end_read(began, Some(create), 2);
    assert_eq!(check(&history).unwrap_err().0, "I29");
}
