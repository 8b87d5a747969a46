//! Numbers with a comma in them, such as `13,6`, `1.234,5` and `1,234.5`.

/// Returns `text` with a decimal point and without thousands separators, if it is a number with a decimal comma.
pub(super) fn to_point(text: &[u8]) -> Option<String> {
    let text = str::from_utf8(text).ok()?;
    let (whole, rest) = unsigned(text).split_once(',')?;
    let (fraction, exponent) = rest.split_once(['e', 'E']).unwrap_or((rest, "0"));
    let is_whole = whole.is_empty() || are_digits(whole) || is_grouped(whole);
    (is_whole && are_digits(fraction) && are_digits(unsigned(exponent)))
        .then(|| text.replace(SEPARATORS, "").replace(',', "."))
}

/// Returns `text` without its commas, if it is a number in which they separate thousands: `1,234.5`, or India's `1,17,695`.
pub(super) fn without_thousands_commas(text: &[u8]) -> Option<String> {
    let text = str::from_utf8(text).ok()?;
    let (whole, fraction) = unsigned(text).split_once('.').unwrap_or((unsigned(text), "0"));
    let (front, last) = whole.rsplit_once(',')?;
    let is_group = |(index, group): (usize, &str)| {
        are_digits(group) && group.len() <= 3 && if index == 0 { !group.starts_with('0') } else { group.len() >= 2 }
    };
    (front.split(',').enumerate().all(is_group) && last.len() == 3 && are_digits(last) && are_digits(fraction))
        .then(|| text.replace(',', ""))
}

/// Whether `text` is like `1.234`, whose point may separate thousands or be a decimal mark.
pub(super) fn is_ambiguous(text: &[u8]) -> bool {
    str::from_utf8(text).is_ok_and(|text| text.matches('.').count() == 1 && is_grouped(unsigned(text)))
}

fn is_grouped(text: &str) -> bool {
    let Some((first, rest)) = text.split_once(SEPARATORS) else { return false };
    let is_first = are_digits(first) && first.len() <= 3 && !first.starts_with('0');
    is_first && rest.split(SEPARATORS).all(|group| are_digits(group) && group.len() == 3)
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix(['+', '-']).unwrap_or(text)
}

fn are_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Of thousands. Spreadsheets write the two no-break spaces.
const SEPARATORS: [char; 5] = ['.', ' ', '\u{a0}', '\u{202f}', '\''];
