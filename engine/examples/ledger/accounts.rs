//! Accounts, and how money moves between them: a state machine that the engine replicates.

use std::collections::BTreeMap;

use quorate_engine::ids::Slot;
use quorate_engine::machine::hosted::{Applied, StateMachine};

/// The accounts of all books. A book is a key, and money moves within one only: so each slot has its own, and can be copied alone.
#[derive(Debug, Default)]
pub(crate) struct Accounts {
    books: BTreeMap<Slot, BTreeMap<String, u64>>,
}

impl Accounts {
    /// Executes `deposit NAME AMOUNT` or `transfer FROM TO AMOUNT`; returns what there is then, or why nothing has happened.
    fn execute(accounts: &mut BTreeMap<String, u64>, input: &str) -> Result<String, String> {
        let words: Vec<&str> = input.split(' ').collect();
        let amount = |text: &str| text.parse::<u64>().map_err(|_| format!("{text} is not a valid amount"));
        match *words {
            ["deposit", name, text] => {
                let balance = accounts.get(name).copied().unwrap_or(0).checked_add(amount(text)?);
                let balance = balance.ok_or("balance overflow")?;
                accounts.insert(name.to_owned(), balance);
                Ok(format!("{name} {balance}"))
            }
            ["transfer", from, to, text] => {
                let amount = amount(text)?;
                let has = accounts.get(from).copied().unwrap_or(0);
                let left = has.checked_sub(amount).ok_or_else(|| format!("{from} has {has}"))?;
                let gets = accounts.get(to).copied().unwrap_or(0).checked_add(amount).ok_or("balance overflow")?;
                if from != to {
                    accounts.insert(from.to_owned(), left);
                    accounts.insert(to.to_owned(), gets);
                }
                Ok(format!("{from} {}", accounts.get(from).copied().unwrap_or(0)))
            }
            _ => Err(String::from("deposit NAME AMOUNT, or transfer FROM TO AMOUNT")),
        }
    }
}

impl StateMachine for Accounts {
    fn apply(&mut self, at: &Applied<'_>, input: &[u8], reply: &mut Vec<u8>) {
        let accounts = self.books.entry(at.slot).or_default();
        let told = match core::str::from_utf8(input) {
            Ok(input) => Self::execute(accounts, input).unwrap_or_else(|why| format!("refused: {why}")),
            Err(_) => String::from("refused: not UTF-8"),
        };
        reply.extend(told.into_bytes());
    }

    /// How much the account of this name has; all of them together for an empty name.
    fn ask(&self, slot: Slot, name: &[u8], reply: &mut Vec<u8>) {
        let accounts = self.books.get(&slot).into_iter().flatten();
        let asked = accounts.filter(|(account, _)| name.is_empty() || account.as_bytes() == name);
        let balance: u64 = asked.map(|(_, balance)| balance).sum();
        reply.extend(balance.to_string().into_bytes());
    }

    fn snapshot(&self, slot: Slot, out: &mut Vec<u8>) {
        for (name, balance) in self.books.get(&slot).into_iter().flatten() {
            out.extend(format!("{name} {balance}\n").into_bytes());
        }
    }

    fn restore(&mut self, slot: Slot, snapshot: &[u8]) -> bool {
        self.books.remove(&slot);
        let parse = |line: &str| {
            let (name, balance) = line.rsplit_once(' ')?;
            Some((name.to_owned(), balance.parse().ok()?))
        };
        let accounts: Option<BTreeMap<String, u64>> =
            core::str::from_utf8(snapshot).ok().and_then(|text| text.lines().map(parse).collect());
        let is_one = accounts.is_some();
        self.books.extend(accounts.filter(|accounts| !accounts.is_empty()).map(|accounts| (slot, accounts)));
        is_one
    }
}
