//! Compiles a script, and adds checkpoints so that it cannot run for long without an interrupt.
//!
//! Luau interrupts only at calls, returns and the ends of loops. But one operator can take as long as copying the whole heap, and a
//! script has room for 100,000 in a row. So wherever some path has had too many, the next one moves to the end of its function:
//!
//! ```text
//!   JUMPX ──▶ the operator
//!   next  ◀── JUMPX            and another to its target, if it branches
//! ```
//!
//! `JUMPX` interrupts. No other instruction moves, so all jumps stay right. A function without such a path is not changed.
//!
//! Refusing such paths instead would not do: an operator can take 0.1 s, so the limit would be low enough for real scripts to meet.
//!
//! # Source
//! Version 14 of Luau's bytecode: `Bytecode.h`, `BytecodeUtils.h` and `BytecodeBuilder::writeFunction`. Another version, or an
//! unknown instruction, fails to compile. The interpreter trusts its bytecode, so read those again before changing [`VERSIONS`].

use mlua::Lua;
use mlua::chunk::{Chunk, ChunkMode, Compiler};

/// The versions of the bytecode and of its types.
const VERSIONS: [u8; 2] = [14, 3];
/// The cost of the instructions between two interrupts: 8 operators, or 64 accesses to tables.
const RUN_COST_MAX: u32 = 64;
/// Longer scripts are not optimized. The optimizer hashes a constant string at each use, which is quadratic: up to a second at this
/// length, and 16 times that for the longest script.
const OPTIMIZED_BYTES_MAX: usize = 64 << 10;
const OPCODE_COUNT: u8 = 95;
const NOP: u32 = 0;
const JUMPX: u8 = 67;

/// Returns the compiled script. Loading it reports any syntax error.
pub(super) fn compile<'a>(lua: &Lua, code: &[u8]) -> Chunk<'a> {
    load(lua, compiler(code).compile(code))
}

fn load<'a>(lua: &Lua, compiled: mlua::Result<Vec<u8>>) -> Chunk<'a> {
    // A zero byte and a message is the compiler's own encoding of an error.
    let bytecode = match compiled {
        Ok(bytecode) => add_checkpoints(&bytecode)
            .unwrap_or_else(|| b"\0: this node was built with an unsupported version of Luau".to_vec()),
        Err(mlua::Error::SyntaxError { message, .. }) => format!("\0:{message}").into_bytes(),
        Err(error) => format!("\0: {error}").into_bytes(),
    };
    lua.load(bytecode).set_mode(ChunkMode::Binary)
}

/// Higher levels inline functions and assume that built-in ones are not replaced.
fn compiler(code: &[u8]) -> Compiler {
    Compiler::new().set_optimization_level(u8::from(code.len() <= OPTIMIZED_BYTES_MAX)).set_debug_level(1)
}

fn add_checkpoints(bytecode: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader(bytecode.strip_prefix(&VERSIONS)?);
    // The strings, and an empty list of userdata types.
    (0..reader.number()?).try_for_each(|_| reader.sized().map(drop))?;
    reader.byte().filter(|end| *end == 0)?;
    let function_count = reader.number()?;
    let mut out = reader.consumed(bytecode).to_vec();
    for _ in 0..function_count {
        let original = reader.sized()?;
        let rewritten = rewrite_function(original)?;
        write_number(rewritten.len(), &mut out);
        out.extend(rewritten);
    }
    out.extend(reader.0);
    Some(out)
}

fn rewrite_function(function: &[u8]) -> Option<Vec<u8>> {
    let mut reader = Reader(function);
    // Five counts and flags, and the types.
    reader.bytes(5)?;
    reader.sized()?;
    let mut out = reader.consumed(function).to_vec();
    let len = reader.number()?;
    let mut code = (0..len).map(|_| reader.word()).collect::<Option<Vec<u32>>>()?;
    let checkpoints = find_checkpoints(&code)?;
    if checkpoints.is_empty() {
        return Some(function.to_vec());
    }
    let after_code = reader.0;
    (0..reader.number()?).try_for_each(|_| reader.skip_constant())?;
    // The inner functions, then the line and the name of this one.
    (0..reader.number()? + 2).try_for_each(|_| reader.number().map(drop))?;
    let before_lines = reader.consumed(after_code);
    let mut lines = reader.lines(len)?;
    for at in checkpoints {
        move_to_end(&mut code, at)?;
        lines.resize(code.len(), lines[at]);
    }
    write_number(code.len(), &mut out);
    out.extend(code.iter().flat_map(|word| word.to_le_bytes()));
    out.extend(before_lines);
    // Each instruction is a span of its own, so all offsets within spans are zero.
    out.extend([1, 0]);
    out.resize(out.len() + code.len(), 0);
    let mut previous = 0;
    out.extend(lines.iter().flat_map(|line| line.wrapping_sub(std::mem::replace(&mut previous, *line)).to_le_bytes()));
    out.extend(reader.0);
    Some(out)
}

/// Returns the instructions at which some path exceeds [`RUN_COST_MAX`]. One pass is enough, since jumps back interrupt.
fn find_checkpoints(code: &[u32]) -> Option<Vec<usize>> {
    let (mut costs, mut found, mut at) = (vec![0_u32; code.len() + 1], Vec::new(), 0);
    while let Some(instruction) = code.get(at).copied().map(Instruction) {
        if instruction.opcode() >= OPCODE_COUNT {
            return None;
        }
        let mut cost = if instruction.interrupts() { 0 } else { costs[at] + instruction.cost() };
        if cost > RUN_COST_MAX {
            found.push(at);
            cost = 0;
        }
        let next = at + instruction.word_count();
        for successor in instruction.target(at).into_iter().chain([next]) {
            let known = costs.get_mut(successor)?;
            *known = cost.max(*known);
        }
        at = next;
    }
    Some(found)
}

fn move_to_end(code: &mut Vec<u32>, at: usize) -> Option<()> {
    let (instruction, end) = (Instruction(code[at]), code.len());
    let next = at + instruction.word_count();
    code.extend_from_within(at..next);
    code[at..next].fill(NOP);
    code[at] = jump(at, end)?;
    code.push(jump(code.len(), next)?);
    if let Some(target) = instruction.target(at) {
        // The branch now skips its second word, if any, and the jump back.
        code[end] = (instruction.0 & 0xFFFF) | (u32::try_from(instruction.word_count()).ok()? << 16);
        code.push(jump(code.len(), target)?);
    }
    Some(())
}

fn jump(from: usize, to: usize) -> Option<u32> {
    let offset = i32::try_from(to).ok()? - i32::try_from(from).ok()? - 1;
    let [low, middle, high, _] = offset.to_le_bytes();
    (offset.unsigned_abs() < (1 << 23)).then_some(u32::from_le_bytes([JUMPX, low, middle, high]))
}

/// The first word of an instruction.
#[derive(Clone, Copy)]
struct Instruction(u32);

impl Instruction {
    fn opcode(self) -> u8 {
        self.0.to_le_bytes()[0]
    }

    fn word_count(self) -> usize {
        let has_second = matches!(
            self.opcode(),
            7 | 8 | 12 | 15 | 16 | 20 | 27..=32 | 53 | 55 | 58 | 60 | 66 | 74 | 75 | 77..=80 | 83..=88 | 90 | 91 | 93 | 94
        );
        1 + usize::from(has_second)
    }

    /// `CALL`, `RETURN`, `JUMPBACK`, `FORNLOOP`, `FORGLOOP`, `JUMPX` and `CALLFB`. No call is skipped by a `FASTCALL`, because the
    /// environment of scripts is not marked as safe.
    fn interrupts(self) -> bool {
        matches!(self.opcode(), 21 | 22 | 24 | 57 | 58 | JUMPX | 87)
    }

    fn cost(self) -> u32 {
        match self.opcode() {
            // Ordering and `..` read whole strings. Arithmetic and `FORNPREP` convert them to numbers.
            28 | 29 | 31..=44 | 49 | 51 | 56 | 71 | 72 | 81 | 82 => 8,
            // An access to a table may rehash it, or follow a long chain of collisions.
            13..=18 => 1,
            _ => 0,
        }
    }

    /// Returns where it may jump without an interrupt, if it is at `at`.
    fn target(self, at: usize) -> Option<usize> {
        let [opcode, _, low, high] = self.0.to_le_bytes();
        let offset = match opcode {
            // `LOADB`.
            3 => i16::from(high),
            // `JUMP`, the conditional jumps, and the starts of loops.
            23 | 25..=32 | 56 | 59 | 61 | 76..=80 | 88 => i16::from_le_bytes([low, high]),
            _ => return None,
        };
        (at + 1).checked_add_signed(offset.into())
    }
}

/// The bytes that are left.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Returns what has been read since `start` was left.
    fn consumed(&self, start: &'a [u8]) -> &'a [u8] {
        &start[..start.len() - self.0.len()]
    }

    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(bytes)
    }

    fn byte(&mut self) -> Option<u8> {
        self.bytes(1).map(|bytes| bytes[0])
    }

    fn word(&mut self) -> Option<u32> {
        self.bytes(4)?.try_into().ok().map(u32::from_le_bytes)
    }

    fn number(&mut self) -> Option<usize> {
        let mut number = 0;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.byte()?;
            number |= usize::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn sized(&mut self) -> Option<&'a [u8]> {
        let len = self.number()?;
        self.bytes(len)
    }

    fn skip_constant(&mut self) -> Option<()> {
        let len = match self.byte()? {
            // Nil, a boolean, a number, an import, and two kinds of vectors.
            0 => 0,
            1 => 1,
            2 => 8,
            4 => 4,
            7 => 16,
            11 => 32,
            // A string or a closure.
            3 | 6 => return self.number().map(drop),
            // The keys of a table, without or with values.
            5 => return (0..self.number()?).try_for_each(|_| self.number().map(drop)),
            8 => return (0..self.number()?).try_for_each(|_| self.number().and_then(|_| self.word()).map(drop)),
            _ => return None,
        };
        self.bytes(len).map(drop)
    }

    /// Returns the line of each of `len` instructions: the base of its span plus its own offset, both stored as differences.
    fn lines(&mut self, len: usize) -> Option<Vec<u32>> {
        self.byte().filter(|has_lines| *has_lines == 1)?;
        let span_len = 1_usize.checked_shl(self.byte()?.into())?;
        let (mut lines, mut base, mut offset) = (Vec::with_capacity(len), 0_u32, 0_u8);
        for span in self.bytes(len)?.chunks(span_len) {
            base = base.wrapping_add(self.word()?);
            for difference in span {
                offset = offset.wrapping_add(*difference);
                lines.push(base.wrapping_add(offset.into()));
            }
        }
        Some(lines)
    }
}

fn write_number(mut number: usize, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use mlua::VmState;

    use super::*;

    /// The arguments keep the compiler from folding the operators.
    const START: &str = "local a, b, n, t, s = ... t = {x = 1, 2} local u = {y = a}\n";
    const STATEMENTS: [&str; 12] = [
        "n = n + a",
        "n = (n * 3 - b) % 1000",
        "n = 7 - n",
        "n = -n",
        "s = a .. b",
        "s = a < b",
        "if a >= b then n = 0 end",
        "if n <= 5 then n = 9 elseif a == b then n = 1 else s = n end",
        "for i = b, a do n = 0 end",
        "t.x = t[1]",
        "t[a] = n",
        "s = n > 3 and t[a] or u.y",
    ];

    fn script(body: &str) -> String {
        format!("{START}{body}\nreturn `{{n}} {{s}} {{t.x}} {{t[a]}}`")
    }

    /// Returns the result or the error, and the number of interrupts.
    fn run(source: &str, load: impl Fn(&Lua, &[u8]) -> Chunk<'static>) -> (String, usize) {
        let (lua, count) = (Lua::new(), Rc::new(Cell::new(0_usize)));
        let counter = Rc::clone(&count);
        lua.set_interrupt(move |_| {
            counter.set(counter.get() + 1);
            Ok(VmState::Continue)
        });
        let result = load(&lua, script(source).as_bytes()).set_name("=script").call::<String>(("1", "2", 3));
        (result.unwrap_or_else(|error| error.to_string().lines().take(1).collect()), count.get())
    }

    fn plain(lua: &Lua, code: &[u8]) -> Chunk<'static> {
        lua.load(code.to_vec()).set_compiler(compiler(code))
    }

    #[test]
    fn every_kind_of_operator_is_interrupted() {
        for statement in STATEMENTS {
            let source = format!("{statement} ").repeat(1_000);
            let ((expected, before), (result, after)) = (run(&source, plain), run(&source, compile));
            assert_eq!(result, expected, "{statement}");
            assert!(after >= before + 20, "{statement}: {before} and {after} interrupts");
        }
    }

    #[test]
    fn a_branch_cannot_skip_the_checkpoints() {
        let source = format!("n = n + a if a == b then {} end ", "n = n + a ".repeat(8)).repeat(900);
        assert!(run(&source, compile).1 >= 900 / 9);
    }

    #[test]
    fn results_and_errors_with_their_lines_are_unchanged() {
        for seed in 0..100 {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut lines: Vec<&str> = (0..rng.usize(1..400)).map(|_| STATEMENTS[rng.usize(..12)]).collect();
            lines.push(["", "n = n + t", "s = a < t", "n = = 1"][rng.usize(..4)]);
            let source = format!("local function f() {} end for i = 1, 3 do f() end", lines.join("\n"));
            assert_eq!(run(&source, compile).0, run(&source, plain).0, "seed {seed}");
        }
    }

    /// The last statement has a checkpoint between `...` and the call that takes its values.
    #[test]
    fn a_script_can_be_suspended_and_collected_at_every_checkpoint() {
        let variadic = format!("{}s = library.max(...)", "n = n + a ".repeat(8));
        for statement in STATEMENTS.into_iter().chain([variadic.as_str()]) {
            let body = format!("local library = {{max = math.max}} {}", format!("{statement} ").repeat(100));
            let (lua, is_due) = (Lua::new(), Cell::new(false));
            // A resumed instruction interrupts again.
            lua.set_interrupt(move |_| {
                Ok(if is_due.replace(!is_due.get()) { VmState::Yield } else { VmState::Continue })
            });
            let function = compile(&lua, script(&body).as_bytes()).into_function().unwrap();
            let coroutine = lua.create_thread(function).unwrap();
            let (mut result, mut slices) = (coroutine.resume::<Option<String>>(("1", "2", 3)).unwrap(), 1);
            while coroutine.is_resumable() {
                lua.gc_collect().unwrap();
                result = coroutine.resume(()).unwrap();
                slices += 1;
            }
            assert_eq!(result, Some(run(&body, plain).0), "{statement}");
            assert!(slices > 2, "{statement}");
        }
    }

    #[test]
    fn unknown_bytecode_is_refused() {
        let (lua, mut bytecode) = (Lua::new(), compiler(b"").compile("return 1").unwrap());
        assert!(load(&lua, Ok(bytecode.clone())).into_function().is_ok());
        bytecode[0] -= 1;
        let error = load(&lua, Ok(bytecode)).into_function().unwrap_err();
        assert!(error.to_string().contains("unsupported version of Luau"), "{error}");
        assert_eq!(find_checkpoints(&[u32::from(OPCODE_COUNT)]), None);
    }

    #[test]
    fn constants_are_propagated_only_in_a_short_script() {
        let interrupts = |count| run(&format!("local c = 1 {}", "s = c + c ".repeat(count)), compile).1;
        assert_eq!(interrupts(6_000), interrupts(1));
        assert!(interrupts(7_000) >= 7_000 / 9);
    }

    #[test]
    fn a_script_without_a_long_run_is_not_changed() {
        let code = b"local a = ... return {k = a + 1.5, j = true}, math.pi, 'text'";
        let bytecode = compiler(code).compile(code).unwrap();
        assert_eq!(add_checkpoints(&bytecode).as_ref(), Some(&bytecode));
    }
}
