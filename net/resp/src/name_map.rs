//! A hash table of command names, which ignores case.

/// Its names are fixed when it is built, so clients cannot cause collisions and a cheap hash will do.
#[derive(Debug)]
pub(crate) struct NameMap<T> {
    /// Open addressing; at most a quarter full, and a power of two long. Each entry begins with the [`head_of`] its name.
    slots: Vec<Option<(u64, &'static str, T)>>,
}

impl<T: Copy> NameMap<T> {
    pub(crate) fn get(&self, name: &[u8]) -> Option<T> {
        self.slots[self.slot_of(name)].map(|(_, _, value)| value)
    }

    /// Returns the slot that has `name`, or the vacant one where it belongs.
    fn slot_of(&self, name: &[u8]) -> usize {
        let (head, mask) = (head_of(name), self.slots.len() - 1);
        let is_same =
            |known: &[u8]| known.len() == name.len() && (name.len() <= HEAD_LEN || known.eq_ignore_ascii_case(name));
        let mut at = ((head ^ name.len() as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 48) as usize & mask;
        while self.slots[at].is_some_and(|(known_head, known, _)| known_head != head || !is_same(known.as_bytes())) {
            at = (at + 1) & mask;
        }
        at
    }
}

impl<T: Copy> FromIterator<(&'static str, T)> for NameMap<T> {
    /// # Panics
    /// If a name is repeated.
    fn from_iter<I: IntoIterator<Item = (&'static str, T)>>(entries: I) -> Self {
        let entries: Vec<_> = entries.into_iter().collect();
        let mut map = Self { slots: vec![None; (4 * entries.len()).next_power_of_two()] };
        for (name, value) in entries {
            let at = map.slot_of(name.as_bytes());
            assert!(
                map.slots[at].replace((head_of(name.as_bytes()), name, value)).is_none(),
                "{name} is registered twice"
            );
        }
        map
    }
}

/// Packs the first bytes of a name, in lower case. For most names that is all of them.
#[inline]
fn head_of(name: &[u8]) -> u64 {
    name.iter().take(HEAD_LEN).fold(0, |head, byte| (head << 8) | u64::from(byte.to_ascii_lowercase()))
}

const HEAD_LEN: usize = 8;
