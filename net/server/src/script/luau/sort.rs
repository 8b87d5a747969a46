//! Sorts a short run of numbers for `sort.lua`.

use std::ffi::c_int;

use mlua::{Lua, Result, Table};

use super::meter::Meter;
use super::raw::{Item, Stack};

/// Sorts the elements from `first` through `last`. Returns `false`, without effect, unless all are numbers that have only one order.
pub(super) fn try_sort_numbers(lua: &Lua, meter: &Meter, (list, first, last): (Table, c_int, c_int)) -> Result<bool> {
    let (is_sorted, ()) = Stack::with(lua, list, |stack| {
        let mut numbers = Vec::with_capacity((first..=last).count());
        for index in first..=last {
            stack.push_element(index);
            match stack.peek(0) {
                // -0 ties with 0, but a script can tell them apart.
                Item::Number(number) if !number.is_nan() && number.to_bits() != (-0.0_f64).to_bits() => {
                    numbers.push(number);
                }
                _ => return Ok(false),
            }
            stack.pop(1);
        }
        numbers.sort_unstable_by(f64::total_cmp);
        for (index, number) in (first..=last).zip(numbers) {
            stack.push(Item::Number(number));
            stack.set_element(index);
        }
        Ok(true)
    })?;
    meter.check()?;
    Ok(is_sorted)
}
