//! Archives integers as unaligned and little-endian, whatever features rkyv is built with.
//!
//! Cargo unifies features, so a format feature of rkyv would change the archives of every program that depends on this
//! crate, and such a program's choice would change ours. Each field of several bytes therefore names its format itself.

use rkyv::Place;
use rkyv::rancor::Fallible;
use rkyv::rend::unaligned::{i64_ule, u16_ule, u32_ule, u64_ule};
use rkyv::with::{ArchiveWith, SerializeWith};

/// The wrapper for an integer field: `#[rkyv(with = Unaligned)]`.
#[derive(Debug)]
pub struct Unaligned;

macro_rules! archive_as {
    ($($native:ty => $archived:ty),*) => {$(
        impl ArchiveWith<$native> for Unaligned {
            type Archived = $archived;
            type Resolver = ();

            #[inline]
            fn resolve_with(field: &$native, (): (), out: Place<$archived>) {
                out.write(<$archived>::from_native(*field));
            }
        }

        impl<S: Fallible + ?Sized> SerializeWith<$native, S> for Unaligned {
            #[inline]
            fn serialize_with(_: &$native, _: &mut S) -> Result<(), S::Error> {
                Ok(())
            }
        }
    )*};
}

archive_as!(u16 => u16_ule, u32 => u32_ule, u64 => u64_ule, i64 => i64_ule);

#[cfg(test)]
mod tests {
    use rkyv::rancor::Failure;
    use rkyv::{Archive, Serialize};

    #[test]
    fn a_host_keeps_the_default_format_for_its_own_types() {
        #[derive(Archive, Serialize)]
        struct Tick {
            qty: u32,
            price: u64,
        }
        let bytes = rkyv::to_bytes::<Failure>(&Tick { qty: 5, price: 10_025 }).unwrap();
        assert_eq!(bytes[..], [5, 0, 0, 0, 0, 0, 0, 0, 0x29, 0x27, 0, 0, 0, 0, 0, 0]);
        let tick = rkyv::access::<ArchivedTick, Failure>(&bytes).unwrap();
        assert_eq!((tick.qty.to_native(), tick.price.to_native()), (5, 10_025));
    }
}
