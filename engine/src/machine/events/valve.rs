//! Merges the marks of several sources into one watermark that never falls.
//!
//! An input *counts* if it is active and its mark is not below the watermark. The watermark rises to the least mark that
//! counts or, if all inputs are idle, to the greatest mark.
//!
//! # Source
//! The rule of Apache Flink's `StatusWatermarkValve`, whose test cases check it.

use crate::base::planted;

#[derive(Debug, Default)]
pub(super) struct Valve {
    watermark: u64,
    inputs: Vec<Input>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Input {
    pub(super) mark: u64,
    pub(super) is_active: bool,
    /// Whether it is out of use, and so stays idle at a restart.
    pub(super) is_retired: bool,
}

impl Valve {
    pub(super) fn new(watermark: u64, inputs: Vec<Input>) -> Self {
        Self { watermark, inputs }
    }

    /// Adds idle inputs until there are `len`.
    pub(super) fn grow_to(&mut self, len: usize) {
        self.inputs.resize(len, Input::default());
    }

    /// Raises the mark of an active input.
    pub(super) fn raise(&mut self, input: u8, mark: u64) {
        let input = &mut self.inputs[usize::from(input)];
        if input.is_active && mark > input.mark {
            input.mark = mark;
            self.settle();
        }
    }

    pub(super) fn set_active(&mut self, input: u8, is_active: bool) {
        if core::mem::replace(&mut self.inputs[usize::from(input)].is_active, is_active) != is_active {
            self.settle();
        }
    }

    /// Takes an input out of use. It goes idle first, so its mark counts once more.
    pub(super) fn retire(&mut self, input: u8) {
        self.set_active(input, false);
        self.inputs[usize::from(input)] = Input { is_retired: true, ..Input::default() };
    }

    /// Puts a retired input to use again, as a new one. Returns whether it was retired.
    pub(super) fn reuse(&mut self, input: u8) -> bool {
        core::mem::take(&mut self.inputs[usize::from(input)].is_retired)
    }

    /// Makes every input that is in use active, with its mark at the watermark.
    pub(super) fn restart(&mut self) {
        for input in self.inputs.iter_mut().filter(|input| !input.is_retired) {
            (input.mark, input.is_active) = (self.watermark, true);
        }
    }

    /// Raises the watermark regardless of the inputs.
    pub(super) fn force(&mut self, watermark: u64) {
        self.watermark = self.watermark.max(watermark);
        self.settle();
    }

    fn settle(&mut self) {
        let next = match self.is_idle() {
            true => self.inputs.iter().map(|input| input.mark).max(),
            false => self.counting().map(|(_, mark)| mark).min(),
        };
        self.watermark = self.watermark.max(next.unwrap_or(0));
    }

    /// Iterates over the inputs that count, with their marks.
    pub(super) fn counting(&self) -> impl Iterator<Item = (u8, u64)> {
        // Planted bug 30: an idle input holds the watermark back.
        let counts = |input: &Input| {
            (input.is_active || planted::is(planted::common::IDLE_SOURCE_COUNTED)) && input.mark >= self.watermark
        };
        (0..).zip(&self.inputs).filter(move |(_, input)| counts(input)).map(|(index, input)| (index, input.mark))
    }

    pub(super) fn is_idle(&self) -> bool {
        self.inputs.iter().all(|input| !input.is_active)
    }

    pub(super) fn watermark(&self) -> u64 {
        self.watermark
    }

    pub(super) fn inputs(&self) -> &[Input] {
        &self.inputs
    }
}

#[cfg(test)]
#[path = "../../../../net/tests/support/needs.rs"]
mod needs;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Feeds one input of a case and appends what it emits. Marks are shifted by one, as 0 stands for "none yet".
    fn feed(valve: &mut Valve, input: &Value, out: &mut Vec<Value>) {
        let (watermark, was_idle) = (valve.watermark(), valve.is_idle());
        let (kind, arguments) = input.as_object().unwrap().iter().next().unwrap();
        let index = u8::try_from(arguments[0].as_u64().unwrap()).unwrap();
        match kind.as_str() {
            "watermark" => valve.raise(index, arguments[1].as_u64().unwrap() + 1),
            _ => valve.set_active(index, arguments[1] == "ACTIVE"),
        }
        out.extend((valve.watermark() > watermark).then(|| json!(valve.watermark() - 1)));
        out.extend((valve.is_idle() != was_idle).then(|| json!(if was_idle { "ACTIVE" } else { "IDLE" })));
    }

    #[test]
    fn the_watermark_follows_the_cases_of_flink() {
        let Some(path) = needs::cases("watermarks/flink_status_watermark_valve.json") else { return };
        let text = std::fs::read_to_string(path).unwrap();
        let mut step_count = 0;
        for case in serde_json::from_str::<Value>(&text).unwrap()["cases"].as_array().unwrap() {
            let mut valve = Valve::default();
            valve.grow_to(usize::try_from(case["inputs"].as_u64().unwrap()).unwrap());
            valve.restart();
            for step in case["steps"].as_array().unwrap() {
                let mut out = Vec::new();
                step["in"].as_array().unwrap().iter().for_each(|input| feed(&mut valve, input, &mut out));
                assert_eq!(json!(out), step["out"], "{}: {step}", case["name"]);
                step_count += 1;
            }
        }
        assert_eq!(step_count, 70);
    }
}
