use super::*;
use crate::machine::command::push_item;
use crate::machine::keys::kv::digest_of_field;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn check(hash: &Paged, model: &Model) {
    let expected = || model.iter().map(|(name, value)| (name.as_slice(), value.as_slice()));
    assert!(hash.iter(0..=u8::MAX).eq(expected()));
    let mut size = Size::default();
    expected().for_each(|field| size.add(field));
    assert_eq!(hash.size, size);
    assert_eq!(hash.digest, expected().map(|(name, value)| digest_of_field(name, value)).fold(0, u64::wrapping_add));
    assert!(matches!(hash.verify(b"", |_, _| true), Verified::Whole));
    for (position, (key, page)) in hash.pages.iter().enumerate() {
        assert_eq!(key.as_bytes(), if position == 0 { b"" } else { page.first_name() }, "I1");
        assert!(position == 0 || page.len_bytes() > 0, "I1");
        assert!(page.len_bytes() <= PAGE_BYTES_MAX || page.checked_len() == Some(1), "I2");
        assert!(page.capacity() <= 2 * page.len_bytes() + 128, "{} for {}", page.capacity(), page.len_bytes());
    }
}

fn numbered(names: impl Iterator<Item = usize>) -> Paged {
    let mut hash = Paged::default();
    names.for_each(|number| assert!(hash.put(format!("field:{number:06}").as_bytes(), b"value")));
    hash
}

#[test]
#[ignore = "slow; `.ci/run properties` runs it"]
fn pages_hold_what_a_plain_map_does() {
    for seed in 0..20 {
        let (mut hash, mut model, mut random) = (Paged::default(), Model::new(), fastrand::Rng::with_seed(seed));
        let (names, lengths) = (random.usize(2..600), random.usize(3..=8));
        for step in 0..4000 {
            let name = match random.usize(..names) {
                0 => Vec::new(),
                number => format!("{number}{}", "n".repeat(1500 * usize::from(number % 97 == 1))).into_bytes(),
            };
            // The hash fills and empties by turns.
            if random.usize(..10) < [8, 1][step / 1000 % 2] {
                let value = vec![random.u8(..); [0, 5, 5, 20, 20, 300, 1010, 5000][random.usize(..lengths)]];
                assert_eq!(hash.put(&name, &value), model.insert(name.clone(), value).is_none());
            } else {
                assert_eq!(hash.remove(&name), model.remove(&name).is_some());
            }
            assert_eq!(hash.value(&name), model.get(&name).map(Vec::as_slice), "seed {seed}, step {step}");
            if step % 100 == 0 {
                check(&hash, &model);
                let mut bytes = Vec::new();
                hash.encode(&mut bytes);
                let (decoded, rest) = Paged::decode(&bytes, model.len()).unwrap();
                assert!(rest.is_empty());
                check(&decoded, &model);
                if step % 700 == 0 {
                    hash = decoded;
                }
            }
        }
    }
}

#[test]
fn pages_stay_dense_whatever_the_order_of_writes() {
    let is_dense = |hash: &Paged| hash.page_count() <= hash.size.fields / 10 + 3;
    let mut after_huge = Paged::default();
    after_huge.put(b"a", &[0; 5000]);
    (0..5000).rev().for_each(|number| assert!(after_huge.put(format!("field:{number:06}").as_bytes(), b"value")));
    for mut hash in [numbered(0..5000), numbered((0..5000).rev()), after_huge] {
        assert!(is_dense(&hash), "{} pages", hash.page_count());
        for number in (0..5000).filter(|number| number % 25 != 0) {
            assert!(hash.remove(format!("field:{number:06}").as_bytes()));
        }
        assert!(is_dense(&hash), "{} pages after removals", hash.page_count());
    }
}

#[test]
fn a_bucket_is_found_in_a_fraction_of_the_pages() {
    let visited = numbered(0..20_000).iter(7..=7).count();
    assert!((1..3000).contains(&visited), "{visited} fields");
}

#[test]
fn damage_is_still_found_after_splits_and_merges() {
    for damaged in (0..200).step_by(7) {
        let mut hash = numbered((0..200).map(|number| number * 10));
        hash.corrupt(format!("field:{:06}", damaged * 10).as_bytes());
        for number in (0..2000).filter(|number| number % 10 != 0) {
            hash.put(format!("field:{number:06}").as_bytes(), b"value");
        }
        for number in (0..2000).filter(|number| number % 10 != 0) {
            hash.remove(format!("field:{number:06}").as_bytes());
        }
        assert!(matches!(hash.verify(b"", |_, _| true), Verified::Damaged), "field {damaged}");
    }
}

#[test]
fn truncated_unsorted_or_repeated_fields_are_not_decoded() {
    let encoded = |names: &[&[u8]]| {
        let mut bytes = Vec::new();
        names.iter().flat_map(|name| [name, &b"value"[..]]).for_each(|item| push_item(&mut bytes, item));
        bytes
    };
    let sorted = encoded(&[b"a", b"b"]);
    assert_eq!(Paged::decode(&sorted, 1).map(|(hash, rest)| (hash.size.fields, rest.len())), Some((1, 14)));
    assert!((0..sorted.len()).all(|len| Paged::decode(&sorted[..len], 2).is_none()));
    assert!(Paged::decode(&encoded(&[b"b", b"a"]), 2).is_none());
    assert!(Paged::decode(&encoded(&[b"a", b"a"]), 2).is_none());
}

#[test]
fn a_clone_shares_the_map_of_pages_until_it_is_written() {
    let mut hash = Paged::default();
    hash.put(b"field", b"old");
    let mut clone = hash.clone();
    assert!(core::ptr::eq(hash.pages.as_ref(), clone.pages.as_ref()));
    clone.put(b"field", b"new");
    drop(hash.clone().discard());
    assert_eq!(hash.value(b"field"), Some(&b"old"[..]));
}
