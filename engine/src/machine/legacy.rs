//! The rules of entries that earlier releases have logged.

#[cfg(test)]
mod tests;
