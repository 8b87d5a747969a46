//! Ordered maps and sets in one sorted vector, for keys that are few: nodes, groups, names from the configuration.
//!
//! Each pair of key and value types makes LLVM compile another B-tree, about 8,000 lines of IR. These take a fraction of
//! that. They behave, print and serialize like [`BTreeMap`](std::collections::BTreeMap) and its set.
//!
//! # Bounds
//!
//! A lookup is O(log n), but inserting or removing moves the entries after it. Use a B-tree wherever clients decide how
//! many keys there are, and in the public API.

mod map;
mod set;

pub use map::FlatMap;
pub use set::FlatSet;

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    #[test]
    fn a_map_behaves_like_a_b_tree() {
        let mut random = fastrand::Rng::with_seed(1);
        let (mut flat, mut tree) = (FlatMap::new(), BTreeMap::new());
        for value in 0..2_000_u32 {
            let key = random.u8(..24);
            match random.u8(..10) {
                0..3 => assert_eq!(flat.insert(key, value), tree.insert(key, value)),
                3..5 => assert_eq!(flat.entry(key).or_insert(value), tree.entry(key).or_insert(value)),
                5 => assert_eq!(flat.remove(&key), tree.remove(&key)),
                6 => assert_eq!(flat.get_mut(&key), tree.get_mut(&key)),
                7 => assert_eq!(
                    flat.entry(key).and_modify(|old| *old += 1).or_default(),
                    tree.entry(key).and_modify(|old| *old += 1).or_default()
                ),
                8 => {
                    let is_later = |other: &u8, _: &mut u32| *other > key;
                    assert!(flat.extract_if(is_later).take(2).eq(tree.extract_if(.., is_later).take(2)));
                }
                _ => {
                    flat.retain(|other, _| other % 12 != key);
                    tree.retain(|other, _| other % 12 != key);
                }
            }
            assert!(flat.iter().eq(&tree));
            assert!(flat.range(key..key + 5).eq(tree.range(key..key + 5)));
            assert!(flat.range(..=key).rev().eq(tree.range(..=key).rev()));
        }
    }

    #[test]
    fn both_print_and_serialize_like_b_trees() {
        let pairs = [(3_u16, 1_u8), (1, 2), (3, 4), (2, 0)];
        let flat = (FlatMap::from(pairs), FlatSet::from(pairs));
        let tree = (BTreeMap::from(pairs), BTreeSet::from(pairs));
        assert_eq!(format!("{flat:?}"), format!("{tree:?}"));

        let (json, bytes) = (serde_json::to_vec(&tree).unwrap(), postcard::to_vec(&tree).unwrap());
        assert_eq!(serde_json::to_vec(&flat).unwrap(), json);
        assert_eq!(postcard::to_vec(&flat).unwrap(), bytes);
        assert_eq!(flat, serde_json::from_slice(&json).unwrap());
        assert_eq!(flat, postcard::from_bytes(&bytes).unwrap());
    }
}
