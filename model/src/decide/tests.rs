use super::*;
use crate::SortTarget;

/// A log in which all values are equal.
struct Log;

impl ValueSource for Log {
    fn value(&self, _: Position) -> Option<Bytes> {
        Some(Bytes::from_static(b"value"))
    }
}

#[test]
fn a_transaction_that_writes_may_read_one_long_range_but_not_many() {
    let mut state = State::default();
    for number in 1..=MAX_VISITS as i64 + 1 {
        let revision = Revision(number + 1);
        let version = Version {
            position: Position(number),
            mod_revision: revision,
            create_revision: revision,
            version: 1,
            lease: LeaseId::NONE,
        };
        state.apply(&Effect::Key(Event {
            key: format!("{number:06}").into(),
            value: Bytes::from_static(b"value"),
            version,
        }));
    }
    let range = |limit, count_only| {
        let all = KeyRange::From(Bytes::from_static(b"0"));
        Operation::Range(RangeQuery { limit, count_only, ..RangeQuery::new(all) })
    };
    let outcome = |state: &State, ranges: &[Operation]| {
        // The key is in the middle of the ranges.
        let put = Put { key: "050000x".into(), ..Put::default() };
        let success = [&[Operation::Put(put)], ranges].concat();
        let txn = Command::Txn(Txn { success, ..Txn::default() });
        decide(txn, state, &mut Overlay::new(state), &Log, Limits::default()).map(drop)
    };
    let short = vec![[range(10, false), range(0, true)]; 50].concat();
    assert_eq!(outcome(&state, &[&[range(0, false)], &short[..]].concat()), Ok(()));
    assert_eq!(outcome(&state, &vec![range(0, false); 127]), Err(CommandError::TooManyOperations));

    // Each value that is not in memory costs as much as many keys.
    let sorted = |limit| {
        let range = KeyRange::Between(Bytes::from_static(b"000000"), Bytes::from(format!("{limit:06}")));
        Operation::Range(RangeQuery { sort_target: SortTarget::Value, ..RangeQuery::new(range) })
    };
    assert_eq!(outcome(&state, &[sorted(1000)]), Ok(()));
    state.index_mut().evict(0, usize::MAX);
    assert_eq!(outcome(&state, &[sorted(100)]), Ok(()));
    assert_eq!(outcome(&state, &[sorted(1000)]), Err(CommandError::TooManyOperations));
    assert_eq!(outcome(&state, &vec![range(1000, false); 2]), Ok(()));
    assert_eq!(outcome(&state, &vec![range(1000, false); 3]), Err(CommandError::TooManyOperations));
}
